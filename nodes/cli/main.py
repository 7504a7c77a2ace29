"""The commands of both programs, ``paramserver`` and ``node``.

They have the same commands, so a person need not remember which program has what. Only ``start`` is
two things: ``paramserver start`` is `serve`, and ``node start`` is `worker`.
"""

from __future__ import annotations

from paramserver.cli.commands import LazyCommand, program
from paramserver.cli.console import run_app

ABOUT = "Train neural networks on this machine, or on several that share the work."
EXAMPLES = """\
{0} train digits       a first run: it takes some seconds
{0} COMMAND --help     the options of a command"""
COMMANDS = {
    "Train and use models": {
        "train": LazyCommand(
            "nodes.cli.train:train",
            "Train a recipe, or go on with a run.",
            """\
{0} train digits --epochs 20
{0} train mine.csv --label price
{0} train mine.toml --workers 3
{0} train --resume runs/NAME""",
        ),
        "evaluate": LazyCommand(
            "nodes.cli.model:evaluate",
            "Measure a trained model.",
            "{0} evaluate runs/NAME new.csv",
        ),
        "predict": LazyCommand(
            "nodes.cli.model:predict",
            "Predict with a trained model.",
            "{0} predict runs/NAME new.csv -o answers.csv",
        ),
        "summary": LazyCommand(
            "nodes.cli.summary:summary",
            "Show the layers of a model.",
            "{0} summary lenet",
        ),
        "generate": LazyCommand(
            "nodes.cli.generate:generate",
            "Write text with a model of characters.",
            '{0} generate runs/NAME --prompt "To be"',
        ),
        "recipes": LazyCommand(
            "nodes.cli.recipes:recipes",
            "List the recipes that are included, or print one.",
            "{0} recipes digits > mine.toml",
        ),
        "runs": LazyCommand("nodes.cli.runs:runs", "List the runs in ./runs, and how to go on."),
    },
    "Share the work between machines": {
        "serve": LazyCommand(
            "paramserver.cli.serve:serve",
            "Run a peer that holds weights.",
            """\
{0} serve --embedded --listen 127.0.0.1:7000
{0} serve --join 127.0.0.1:7000""",
        ),
        "worker": LazyCommand(
            "nodes.cli.worker:worker",
            "Run a peer that computes.",
            "{0} worker --join 127.0.0.1:7000",
        ),
        "status": LazyCommand(
            "nodes.cli.status:status",
            "Show the peers, what each does, and the run under way.",
            "{0} status --join 127.0.0.1:7000",
        ),
        "tables": LazyCommand(
            "paramserver.cli.tables:tables",
            "List the tables of weights, or drop some.",
            "{0} tables --join 127.0.0.1:7000",
        ),
    },
    "Steer the run under way": {
        "checkpoint": LazyCommand("paramserver.cli.operate:checkpoint", "Save it now."),
        "set": LazyCommand(
            "paramserver.cli.operate:set_value",
            "Change its minibatch.",
            "{0} set train.batch_size=64",
        ),
    },
    "Look into things": {
        "config": LazyCommand(
            "nodes.cli.config:app", "Check or show the keys of a recipe or a peer."
        ),
        "doctor": LazyCommand(
            "paramserver.cli.doctor:doctor", "Test the devices and the network of this machine."
        ),
    },
}
ALIASES = {"paramserver": {"start": "serve"}, "node": {"start": "worker"}}


def main(name: str) -> None:
    """Run the program of this name."""
    run_app(program(ABOUT, EXAMPLES.format(name), COMMANDS, ALIASES[name]), name)
