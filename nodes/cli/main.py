"""The tree of commands of ``paramserver``. The executable ``node`` is its command `worker`."""

from __future__ import annotations

from paramserver.cli import Command, CommandGroup, add_version_option, run_app

RUNS = {
    "list": Command("nodes.cli.runs.listing:list_runs", "List your runs, or those of a cluster."),
    "attach": Command("nodes.cli.runs.files:attach", "Follow a detached run, and download it."),
    "logs": Command("nodes.cli.runs.files:logs", "Print the output of a detached run."),
    "checkpoint": Command("nodes.cli.runs.control:checkpoint", "Save a checkpoint now."),
    "set": Command("nodes.cli.runs.control:set_value", "Change a setting of a run in progress."),
    "stop": Command("nodes.cli.runs.control:stop", "Stop a run, and save its model."),
    "add-host": Command("nodes.cli.runs.hosts:add", "Add a machine to a run over SSH."),
    "remove-host": Command("nodes.cli.runs.hosts:remove", "Take a machine out of a run over SSH."),
    "export": Command("nodes.cli.runs.files:export", "Write the model of a checkpoint."),
    "download": Command("nodes.cli.runs.files:download", "Copy a detached run to this machine."),
    "upload": Command("nodes.cli.runs.files:upload", "Copy a run to an object store."),
    "delete": Command("nodes.cli.runs.files:delete", "Delete a run from its cluster or hosts."),
}
CONFIG = {
    "check": Command("nodes.cli.config:check", "Validate a recipe or a peer's configuration."),
    "show": Command("nodes.cli.config:show", "Print every key with its value and source."),
    "get": Command("paramserver.cli.operate:get_config", "Print an active run's configuration."),
}
STORAGE = {
    "init": Command("paramserver.cli.storage:init", "Initialize a new storage, once."),
    "rollback": Command(
        "paramserver.cli.storage:rollback", "Give up a damaged checkpoint of a table."
    ),
}
COMMANDS: dict[str, dict[str, Command | CommandGroup]] = {
    "Train": {
        "train": Command("nodes.cli.train:train", "Train a model, or resume a run."),
        "run": Command(
            "nodes.cli.run:run", "Train with a PyTorch or JAX script.", takes_script=True
        ),
        "search": Command("nodes.cli.search:search", "Search for the best hyperparameters."),
        "runs": CommandGroup(
            "List, follow, control, copy and delete runs.", {"Commands": RUNS}, default="list"
        ),
    },
    "Prepare a run": {
        "analyze": Command("nodes.cli.describe:analyze", "Describe a dataset."),
        "recipes": Command("nodes.cli.config:recipes", "List the bundled recipes, or print one."),
        "summary": Command("nodes.cli.describe:summary", "Show the layers of a model."),
        "check": Command(
            "nodes.cli.check:check", "Rehearse failures with a script.", takes_script=True
        ),
    },
    "Use a model": {
        "evaluate": Command("nodes.cli.model:evaluate", "Evaluate a trained model."),
        "predict": Command("nodes.cli.model:predict", "Predict the rows of a file."),
        "serve": Command("nodes.cli.model:serve", "Serve predictions over HTTP."),
        "generate": Command("nodes.cli.model:generate", "Generate text with a language model."),
        "import": Command("nodes.cli.convert:import_model", "Import a Keras model."),
        "export": Command("nodes.cli.convert:export", "Export a trained model to ONNX."),
    },
    "Run a cluster": {
        "start": Command("paramserver.cli.start:start", "Start a shard, which stores weights."),
        "worker": Command(
            "nodes.cli.worker:worker",
            "Start a worker, which computes gradients.",
            takes_script=True,
        ),
        "status": Command(
            "paramserver.cli.status:status", "Show the cluster's health, peers and runs."
        ),
        "tables": Command("paramserver.cli.tables:tables", "List or drop parameter tables."),
        "storage": CommandGroup("Manage the storage of checkpoints.", {"Commands": STORAGE}),
        "credential": Command(
            "paramserver.cli.credential:credential", "Issue a credential for readers or writers."
        ),
        "drain": Command("paramserver.cli.drain:drain", "Empty a peer, so that it can be stopped."),
    },
    "Diagnose": {
        "config": CommandGroup("Validate or print a configuration.", {"Commands": CONFIG}),
        "doctor": Command(
            "nodes.cli.doctor:doctor", "Check this machine, or its links to a cluster."
        ),
    },
}
PARAMSERVER = CommandGroup(
    "A parameter server that trains neural networks on one machine or on a cluster.\n\n"
    "To train a small example in a few seconds, run `paramserver train digits`.",
    COMMANDS,
)


def main(name: str) -> None:
    """Run the command line as the executable ``name``: "paramserver" or "node"."""
    root = PARAMSERVER.commands["worker"] if name == "node" else PARAMSERVER
    run_app(add_version_option(root.load(name)), name)
