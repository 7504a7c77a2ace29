"""The subcommands of the ``paramserver`` and ``node`` executables.

Both have the same subcommands. Only the ``start`` alias differs: ``paramserver start`` is `serve`,
and ``node start`` is `worker`.
"""

from __future__ import annotations

from paramserver.cli.commands import LazyCommand, program
from paramserver.cli.console import run_app

ABOUT = "Train neural networks on one machine or on a cluster."
EXAMPLES = """\
{0} train digits       train a small example in a few seconds
{0} COMMAND --help     show a command's options"""
COMMANDS = {
    "Train and use models": {
        "analyze": LazyCommand(
            "nodes.cli.analyze:analyze",
            "Describe a dataset before training on it.",
            "{0} analyze mine.csv --label price",
        ),
        "plan": LazyCommand(
            "nodes.cli.plan:plan",
            "Predict a run's speed on a cluster, and choose its settings.",
            """\
{0} plan mnist --peers 4 --bandwidth 100Mbit --latency 50ms
{0} plan mine.toml --workers 64 --shards 8 --bandwidth 10Gbit
{0} plan mine.toml --join HOST:PORT""",
        ),
        "train": LazyCommand(
            "nodes.cli.train:train",
            "Train a model, or resume a run.",
            """\
{0} train digits --epochs 20
{0} train mine.csv --label price
{0} train mine.toml --workers 3
{0} train --resume runs/NAME
{0} train mine.toml --join HOST:PORT --detach
{0} train mine.toml --set mode=diloco --set train.compression=int8""",
        ),
        "run": LazyCommand(
            "nodes.cli.run:run",
            "Train with a PyTorch or JAX script.",
            """\
{0} run --peers 4 train.py --lr 0.01
{0} run --on slurm --peers 2:8 --gpus 1 train.py
{0} run --resume runs/NAME train.py --lr 0.01
{0} run --set mode=diloco --set train.compression=int8 train.py""",
            runs_script=True,
        ),
        "search": LazyCommand(
            "nodes.cli.search:search",
            "Search for the best hyperparameters.",
            """\
{0} search digits --over train.learning_rate=0.1,0.01 --over train.batch_size=16,64
{0} search mine.csv --over train.l1=1e-6:1e-2:log --trials 40 --parallel 4
{0} search --resume runs/NAME""",
        ),
        "evaluate": LazyCommand(
            "nodes.cli.model:evaluate",
            "Evaluate a trained model.",
            "{0} evaluate runs/NAME new.csv",
        ),
        "predict": LazyCommand(
            "nodes.cli.model:predict",
            "Predict with a trained model.",
            """\
{0} predict runs/NAME new.csv -o predictions.csv
{0} predict runs/NAME --listen 8000""",
        ),
        "import": LazyCommand(
            "nodes.cli.import_model:import_model",
            "Import a Keras model.",
            "{0} import model.keras --output imported",
        ),
        "export": LazyCommand(
            "nodes.cli.export:export",
            "Export a trained model to ONNX.",
            "{0} export runs/NAME --output model.onnx",
        ),
        "summary": LazyCommand(
            "nodes.cli.summary:summary", "Show the layers of a model.", "{0} summary lenet"
        ),
        "generate": LazyCommand(
            "nodes.cli.generate:generate",
            "Generate text with a character-level model.",
            '{0} generate runs/NAME --prompt "To be"',
        ),
        "recipes": LazyCommand(
            "nodes.cli.recipes:recipes",
            "List the bundled recipes, or print one.",
            "{0} recipes digits > mine.toml",
        ),
        "runs": LazyCommand("nodes.cli.runs:runs", "List runs and how to resume them."),
        "upload": LazyCommand(
            "nodes.cli.upload:upload",
            "Copy a run to an object store.",
            "{0} upload runs/NAME s3://bucket/NAME",
        ),
    },
    "Run a cluster": {
        "serve": LazyCommand(
            "paramserver.cli.serve:serve",
            "Start a shard, which stores weights.",
            """\
{0} serve --embedded --listen 127.0.0.1:7000
{0} serve --join 127.0.0.1:7000""",
        ),
        "worker": LazyCommand(
            "nodes.cli.worker:worker",
            "Start a worker, which computes gradients.",
            """\
{0} worker --join 127.0.0.1:7000
{0} worker --run NAME train.py --lr 0.01""",
            runs_script=True,
        ),
        "status": LazyCommand(
            "nodes.cli.status:status",
            "Show the cluster's health, peers and runs.",
            "{0} status --join 127.0.0.1:7000",
        ),
        "tables": LazyCommand(
            "paramserver.cli.tables:tables",
            "List or drop parameter tables.",
            "{0} tables --join 127.0.0.1:7000",
        ),
        "drain": LazyCommand(
            "paramserver.cli.drain:drain",
            "Empty a peer, so that it can be stopped.",
            "{0} drain NAME --join 127.0.0.1:7000",
        ),
    },
    "Control a run": {
        "attach": LazyCommand(
            "nodes.cli.detached:attach",
            "Follow a detached run, or pick up a paused one.",
            "{0} attach NAME --join 127.0.0.1:7000",
        ),
        "logs": LazyCommand(
            "nodes.cli.detached:logs",
            "Print the output of a detached run.",
            "{0} logs NAME --follow --join 127.0.0.1:7000",
        ),
        "download": LazyCommand(
            "nodes.cli.detached:download",
            "Copy a detached run's model and checkpoint.",
            "{0} download NAME --join 127.0.0.1:7000",
        ),
        "stop": LazyCommand(
            "nodes.cli.detached:stop",
            "Stop a run on a cluster.",
            "{0} stop NAME --join 127.0.0.1:7000",
        ),
        "delete": LazyCommand(
            "nodes.cli.detached:delete",
            "Delete a run from a cluster's storage.",
            "{0} delete NAME --join 127.0.0.1:7000",
        ),
        "checkpoint": LazyCommand("paramserver.cli.operate:checkpoint", "Save a checkpoint now."),
        "set": LazyCommand(
            "paramserver.cli.operate:set_value",
            "Change the batch size or learning rate; disable a worker.",
            "{0} set train.batch_size=64",
        ),
    },
    "Diagnostics": {
        "config": LazyCommand("nodes.cli.config:app", "Validate or print a configuration."),
        "doctor": LazyCommand(
            "paramserver.cli.doctor:doctor", "Check this machine, or its links to a cluster."
        ),
    },
}
ALIASES = {"paramserver": {"start": "serve"}, "node": {"start": "worker"}}


def main(name: str) -> None:
    """Run the command line as the executable ``name``: "paramserver" or "node"."""
    run_app(program(ABOUT, EXAMPLES.format(name), COMMANDS, ALIASES[name]), name)
