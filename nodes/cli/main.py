"""The tree of commands of ``paramserver``. The executable ``node`` is its command `worker`.

An example has at most 64 characters, so that the help shows it on one line of 80 columns.
"""

from __future__ import annotations

from paramserver.cli.commands import Command, Group, add_version_option
from paramserver.cli.console import run_app

RUNS = {
    "list": Command(
        "nodes.cli.runs.listing:list_runs",
        "List the runs in a directory or on a cluster.",
        ("runs list", "runs list --join 127.0.0.1:7000"),
    ),
    "attach": Command(
        "nodes.cli.runs.files:attach",
        "Follow a detached run, or pick up a paused one.",
        ("runs attach NAME --join 127.0.0.1:7000",),
    ),
    "logs": Command(
        "nodes.cli.runs.files:logs",
        "Print the output of a detached run.",
        ("runs logs NAME --follow --join 127.0.0.1:7000",),
    ),
    "checkpoint": Command("nodes.cli.runs.control:checkpoint", "Save a checkpoint now."),
    "set": Command(
        "nodes.cli.runs.control:set_value",
        "Change the batch size or learning rate; disable a worker.",
        ("runs set train.batch_size=64", "runs set NAME train.learning_rate=0.01"),
    ),
    "stop": Command("nodes.cli.runs.control:stop", "Stop a run, and save its model."),
    "download": Command("nodes.cli.runs.files:download", "Copy a detached run from its cluster."),
    "upload": Command(
        "nodes.cli.runs.files:upload",
        "Copy a run to an object store.",
        ("runs upload NAME s3://bucket/NAME",),
    ),
    "delete": Command(
        "nodes.cli.runs.files:delete",
        "Delete a run from a cluster's storage.",
        ("runs delete NAME --join 127.0.0.1:7000",),
    ),
}
TRAIN: dict[str, Command | Group] = {
    "train": Command(
        "nodes.cli.train:train",
        "Train a model, or resume a run.",
        (
            "train digits --epochs 20",
            "train mine.csv --label price",
            "train mine.toml --workers 3",
            "train --resume runs/NAME",
            "train mine.toml --join HOST:PORT --detach",
            "train mine.toml --set mode=diloco --set train.compression=int8",
        ),
    ),
    "run": Command(
        "nodes.cli.run:run",
        "Train with a PyTorch or JAX script.",
        (
            "run --peers 4 train.py --lr 0.01",
            "run --on slurm --peers 2:8 --gpus 1 train.py",
            "run --resume runs/NAME train.py --lr 0.01",
            "run --set mode=diloco --set train.compression=int8 train.py",
        ),
        runs_script=True,
    ),
    "search": Command(
        "nodes.cli.search:search",
        "Search for the best hyperparameters.",
        (
            "search digits --over train.learning_rate=0.1,0.01",
            "search mine.csv --over train.l1=1e-6:1e-2:log --trials 40",
            "search --resume runs/NAME",
        ),
    ),
    "runs": Group(
        "List, follow, control, copy and delete runs.",
        {"Commands": RUNS},
        ("runs", "runs stop NAME --join 127.0.0.1:7000"),
        default="list",
    ),
}
PREPARE = {
    "analyze": Command(
        "nodes.cli.analyze:analyze",
        "Describe a dataset before training on it.",
        ("analyze mine.csv --label price",),
    ),
    "recipes": Command(
        "nodes.cli.recipes:recipes",
        "List the bundled recipes, or print one.",
        ("recipes digits > mine.toml",),
    ),
    "summary": Command(
        "nodes.cli.summary:summary", "Show the layers of a model.", ("summary lenet",)
    ),
    "plan": Command(
        "nodes.cli.plan:plan",
        "Predict a run's speed on a cluster, and choose its settings.",
        (
            "plan mnist --peers 4 --bandwidth 100Mbit --latency 50ms",
            "plan mine.toml --workers 64 --shards 8 --bandwidth 10Gbit",
            "plan mine.toml --join HOST:PORT",
        ),
    ),
}
USE = {
    "evaluate": Command(
        "nodes.cli.model:evaluate", "Evaluate a trained model.", ("evaluate runs/NAME new.csv",)
    ),
    "predict": Command(
        "nodes.cli.model:predict",
        "Predict the rows of a file.",
        ("predict runs/NAME new.csv -o predictions.csv",),
    ),
    "serve": Command(
        "nodes.cli.serving:serve",
        "Serve predictions over HTTP.",
        ("serve runs/NAME", "serve runs/NAME --listen 0.0.0.0:8000"),
    ),
    "generate": Command(
        "nodes.cli.generate:generate",
        "Generate text with a character-level model.",
        ('generate runs/NAME --prompt "To be"',),
    ),
    "import": Command(
        "nodes.cli.import_model:import_model",
        "Import a Keras model.",
        ("import model.keras --output imported",),
    ),
    "export": Command(
        "nodes.cli.export:export",
        "Export a trained model to ONNX.",
        ("export runs/NAME --output model.onnx",),
    ),
}
WORKER = Command(
    "nodes.cli.worker:worker",
    "Start a worker, which computes gradients.",
    ("--join 127.0.0.1:7000", "--run NAME train.py --lr 0.01"),
    runs_script=True,
)
CLUSTER = {
    "start": Command(
        "paramserver.cli.start:start",
        "Start a shard, which stores weights.",
        ("start --embedded --listen 127.0.0.1:7000", "start --join 127.0.0.1:7000"),
    ),
    "worker": WORKER._replace(examples=tuple(f"worker {one}" for one in WORKER.examples)),
    "status": Command(
        "paramserver.cli.status:status",
        "Show the cluster's health, peers and runs.",
        ("status --join 127.0.0.1:7000",),
    ),
    "tables": Command(
        "paramserver.cli.tables:tables",
        "List or drop parameter tables.",
        ("tables --join 127.0.0.1:7000",),
    ),
    "drain": Command(
        "paramserver.cli.drain:drain",
        "Empty a peer, so that it can be stopped.",
        ("drain NAME --join 127.0.0.1:7000",),
    ),
}
CONFIG = {
    "check": Command("nodes.cli.config:check", "Validate a recipe or a peer's configuration."),
    "show": Command("nodes.cli.config:show", "Print every key with its value and source."),
    "get": Command(
        "paramserver.cli.operate:get_config", "Print the configuration of an active run."
    ),
}
DIAGNOSE: dict[str, Command | Group] = {
    "config": Group("Validate or print a configuration.", {"Commands": CONFIG}),
    "doctor": Command(
        "paramserver.cli.doctor:doctor", "Check this machine, or its links to a cluster."
    ),
}
PARAMSERVER = Group(
    "Train neural networks on one machine or on a cluster.",
    {
        "Train": TRAIN,
        "Prepare a run": PREPARE,
        "Use a model": USE,
        "Run a cluster": CLUSTER,
        "Diagnose": DIAGNOSE,
    },
    ("train digits", "COMMAND --help"),
)


def main(name: str) -> None:
    """Run the command line as the executable ``name``: "paramserver" or "node"."""
    command = WORKER.load(name, prefix=name) if name == "node" else PARAMSERVER.load(name)
    run_app(add_version_option(command), name)
