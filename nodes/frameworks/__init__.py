"""Trains a user's PyTorch or JAX script, by making its training loop a worker of a run.

Every worker process executes the whole script. The script's loop iterates over `run.batches()`, which
yields the microbatches that the run assigns to that worker. This package does not schedule work, move
weights or recover from failures: `paramserver.training` does that, as it does for the built-in models.

- `worker` executes the script and connects its loop to a peer. Start reading at `worker.loop`.
- `torch` and `jax` adapt that loop to each framework. Only these two subpackages import a framework.
- `driver` starts the workers, shows their output, and picks the worker that finishes the script.
- `description` defines what a worker tells the driver about the script's model, optimizer and data.
- `task` turns a description into a run specification, and reads and writes the model file.
- `settings` has the settings of `paramserver run`.
- `messages` has the requests that workers send to the driver.
- `step_counts` keeps Adam's step count for parameters that some steps do not use.
"""

from typing import TYPE_CHECKING

from paramserver.base.exports import lazy_exports

if TYPE_CHECKING:
    from nodes.frameworks.driver.session import ScriptSession
    from nodes.frameworks.settings import check_same_script, load_script_config, script_hash
    from nodes.frameworks.task import export_script_model
    from nodes.frameworks.worker.membership import find_membership
    from nodes.frameworks.worker.process import run_script
    from nodes.frameworks.worker.restart import Restarter
else:
    __getattr__ = lazy_exports(__name__)
