"""What a script sees of its worker before it trains: its group, its seeds, and `host_first`.

A script that was started with plain ``python`` imports this module too, so it imports no peer.
"""

from __future__ import annotations

import contextlib
import fcntl
import functools
import importlib.util
import logging
import os
import random
import sys
import traceback
from collections import Counter
from collections.abc import Iterator
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import TYPE_CHECKING, Any

import numpy as np

from nodes.frameworks.description import ADD_PREPARE
from paramserver.errors import NotReady, UserError

if TYPE_CHECKING:
    from nodes.frameworks.worker.cluster_group import ClusterGroup

log = logging.getLogger(__name__)

_ADD_STRATEGY = (
    "import paramserver.lightning, and pass `strategy=paramserver.lightning.Strategy()` to Trainer"
)
_ADVICE = {
    "transformers.trainer": (
        "import paramserver.transformers, and add `paramserver.transformers.prepare(trainer)` "
        "before `trainer.train()`"
    ),
    "lightning.pytorch.trainer.trainer": _ADD_STRATEGY,
    "pytorch_lightning.trainer.trainer": _ADD_STRATEGY,
    "accelerate.optimizer": "write `from paramserver.accelerate import Accelerator`",
}
"""The advice for a script that has not joined, keyed by a module that calls the optimizer's step."""
_group: ClusterGroup | None = None
_blocks: Counter[str] = Counter()


def current_group() -> ClusterGroup | None:
    """Return the group of this worker, or None if the script was started with plain ``python``."""
    return _group


def set_up(group: ClusterGroup) -> None:
    """Make ``group`` the current group, and seed the global generators with its seed.

    A script that seeds nothing then still builds the same model and data in every worker. A script
    that trains without calling ``prepare`` is told so at its optimizer's first step.
    """
    global _group
    _group = group
    if group.settings.launch.gpus != 1:
        # Other workers may share the GPU, now or later, and JAX would take 75 % of it at its start.
        os.environ.setdefault("XLA_PYTHON_CLIENT_PREALLOCATE", "false")
    random.seed(group.seed)
    np.random.seed(group.seed % (1 << 32))
    sys.meta_path.insert(0, _SetUpTorch(group))


class _SetUpTorch:
    """An import hook that sets up PyTorch once the script has imported it, which it may never do."""

    def __init__(self, group: ClusterGroup) -> None:
        self._group = group
        self._searching = False
        self._has_told = False

    def _before_step(self, *_: object) -> None:
        """Tell a script that trains alone which line it lacks.

        Raises:
            UserError: It has not even imported the loops. Otherwise it may join later, as after a
                short training of its own, so it only gets a warning.
        """
        if self._group.joined or self._has_told:
            return
        modules = {
            frame.f_globals.get("__name__") for frame, _ in traceback.walk_stack(sys._getframe())
        }
        advice = next((text for name, text in _ADVICE.items() if name in modules), ADD_PREPARE)
        if "nodes.frameworks.loop" not in sys.modules:
            raise UserError(f"each worker would train alone: {advice}")
        self._has_told = True
        log.warning(f"each worker is training alone; unless that is intended, {advice}")

    def _watch_saves(self, torch: Any) -> None:
        """Tell the marker which file ``torch.save`` writes, since native code opens it."""
        original = torch.save

        @functools.wraps(original)
        def save(obj: object, f: object, *arguments: Any, **options: Any) -> Any:
            if self._group.marker is not None:
                self._group.marker.note_file(f)
            return original(obj, f, *arguments, **options)

        torch.save = save
        torch.serialization.save = save  # where pickle looks the function up

    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        if name != "torch" or self._searching:
            return None
        self._searching = True
        try:
            spec = importlib.util.find_spec(name)
        finally:
            self._searching = False
        if spec is not None and spec.loader is not None:
            loader: Any = spec.loader
            execute = loader.exec_module

            def execute_and_set_up(module: ModuleType) -> None:
                execute(module)
                if module.__name__ == name:  # a loader may serve other modules too
                    module.manual_seed(self._group.seed)
                    self._watch_saves(module)
                    self._group.configure_framework()
                    optimizers = importlib.import_module("torch.optim.optimizer")
                    optimizers.register_optimizer_step_pre_hook(self._before_step)

            loader.exec_module = execute_and_set_up
        return spec


@contextlib.contextmanager
def host_first() -> Iterator[bool]:
    """Let one worker on each machine run a block first, and the other workers there after it.

    Use it for code that downloads or prepares data, and that does nothing if the data is there. If the
    first worker fails or dies within the block, another one takes its place. With plain ``python``, the
    block simply runs. The context's value is False if another worker has completed the block.

    Example:
        ```py
        with paramserver.torch.host_first():
            data = MNIST("data", download=True)
        ```

    Raises:
        NotReady: The lock file cannot be created in the temporary directory.
    """
    group = _group
    if group is None or group.in_host_first:
        yield True
        return
    # A joining worker skips finished epochs, so a plain count of the blocks would differ from ours.
    caller = sys._getframe(2)
    place = f"{caller.f_code.co_filename}:{caller.f_lineno} {group.step}"
    _blocks[place] += 1
    entry = os.fsencode(f"<{place} {_blocks[place]}>\n")
    try:
        flags = os.O_RDWR | os.O_CREAT | os.O_APPEND | os.O_NOFOLLOW
        descriptor = os.open(group.lock_file, flags, 0o600)
    except OSError as error:
        raise NotReady(f"cannot create {group.lock_file}: {error.strerror}; set TMPDIR") from None
    if os.fstat(descriptor).st_uid != os.geteuid():  # its owner could make the workers skip a block
        os.close(descriptor)
        raise NotReady(f"{group.lock_file} belongs to another user; set TMPDIR")

    def is_done() -> bool:
        return entry in os.pread(descriptor, os.fstat(descriptor).st_size, 0)

    group.in_host_first = True
    try:
        if not is_done():
            group.watchdog.pause()
            fcntl.flock(descriptor, fcntl.LOCK_EX)  # the kernel releases it if this process dies
            group.watchdog.resume()
        if was_done := is_done():
            fcntl.flock(descriptor, fcntl.LOCK_UN)
        yield not was_done
        if not was_done:
            os.write(descriptor, entry)
    finally:
        group.in_host_first = False
        fcntl.flock(descriptor, fcntl.LOCK_UN)  # a forked child may keep the descriptor open
        os.close(descriptor)
