"""Trains a user's PyTorch or JAX script on several workers.

Every worker executes the whole script, with its own optimizer, and the shards add the gradients.

- `loop` has the loops over epochs, steps and microbatches that a script uses. Start reading there.
- `torch` and `jax` adapt those loops to each framework. Only these two subpackages import a framework,
  and `adapters`, which drives the loops from libraries that have their own, such as Lightning.
- `data` draws and splits the batches, and `state` saves and restores what a script has changed.
- `group` is the interface between a script's loop and the other workers.
- `member` is a worker's side of the protocol that adds the gradients.
- `worker` executes the script in a worker's process, and connects it to a peer.
- `driver` starts the workers, shows the main worker's output, and keeps the state files.
- `project` sends the user's files to the workers, and returns what the main worker writes.
- `check` rehearses failures in short runs, for `paramserver check`.
- `memory` recognizes that a script has run out of memory, and keeps the sizes that fit.
- `versions` warns of a version of a library that has not been tested.
- `patching` replaces an attribute of a library's object for a while.
- `description` defines what a worker tells the driver about the script.
- `task` turns a description into a run specification.
- `settings` has the settings of `paramserver run`, and `command` finds the script's file or module.
- `messages` has the requests that workers send to the driver and to each other.
- `state_files` reads and writes the copies of a state that they exchange.
"""

from typing import TYPE_CHECKING

from paramserver.base.exports import lazy_exports

if TYPE_CHECKING:
    from nodes.frameworks.check.group import create_group
    from nodes.frameworks.check.journal import Instructions
    from nodes.frameworks.check.report import check_training
    from nodes.frameworks.check.scenarios import ScenarioResult
    from nodes.frameworks.check.session import CheckSession
    from nodes.frameworks.command import ScriptCommand
    from nodes.frameworks.driver.session import ScriptSession
    from nodes.frameworks.project.receiver import FileReceiver
    from nodes.frameworks.settings import check_same_script, load_script_config, script_hash
    from nodes.frameworks.task import export_script_model
    from nodes.frameworks.worker.membership import find_membership
    from nodes.frameworks.worker.parent import fork_worker
    from nodes.frameworks.worker.process import run_script
    from nodes.frameworks.worker.project import WorkerProject
    from nodes.frameworks.worker.restart import Restarter
else:
    __getattr__ = lazy_exports(__name__)
