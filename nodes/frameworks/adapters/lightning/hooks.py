"""Imports Lightning, and finds the hooks that the script defines."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, ExitStack
from functools import wraps
from importlib.util import find_spec
from typing import Any

from nodes.frameworks.patching import replaced
from nodes.frameworks.state.trees import is_kind, package_of
from paramserver.base import import_optional

NEW = "lightning.pytorch"
"""Lightning's current package name."""
OLD = "pytorch_lightning"
"""Lightning's original package name. Its classes are unrelated to those under `NEW`."""
pl = import_optional(
    OLD if find_spec(OLD) and not find_spec("lightning") else NEW,
    "paramserver.lightning",
    "lightning",
)
SETUP_HOOKS = ("on_fit_start", "on_train_start")
BATCH_HOOKS = (
    "on_before_batch_transfer",
    "transfer_batch_to_device",
    "on_after_batch_transfer",
    "on_train_batch_start",
    "on_train_batch_end",
)
BACKWARD_HOOKS = ("on_before_zero_grad", "on_before_backward", "on_after_backward")


def is_from_lightning(definition: Any) -> bool:
    """Return True for a class or function of Lightning itself."""
    return package_of(definition) in ("lightning", "lightning_fabric", OLD)


def owners_of(trainer: Any) -> list[Any]:
    """Return the objects that have hooks, with the module first."""
    datamodules = [] if trainer.datamodule is None else [trainer.datamodule]
    return [trainer.lightning_module, *trainer.callbacks, *datamodules]


def defined_by_script(trainer: Any, names: Iterable[str]) -> list[tuple[Any, str]]:
    """Return the owner and name of each hook with one of these names that is not Lightning's own."""
    return [
        (owner, name)
        for name in names
        for owner in owners_of(trainer)
        if hasattr(owner, name) and not is_from_lightning(getattr(owner, name))
    ]


def receive_batches(trainer: Any) -> bool:
    """Return True if a hook may use a training batch, or its outputs."""
    measures_batches = any(is_kind(callback, "ThroughputMonitor") for callback in trainer.callbacks)
    return measures_batches or bool(defined_by_script(trainer, BATCH_HOOKS))


def run_between_batches(trainer: Any) -> bool:
    """Return True if a hook may act between two batches whose gradients are accumulated."""
    return receive_batches(trainer) or bool(defined_by_script(trainer, BACKWARD_HOOKS))


def surround_next_call(
    owner: Any, name: str, context: Callable[[], AbstractContextManager[None]]
) -> Callable[[], None]:
    """Wrap the next call of the hook ``name`` of ``owner`` in ``with context():``.

    The result is a function that removes the wrapper, in case the hook is never called.
    """
    hook = getattr(owner, name)
    wrapping = ExitStack()

    @wraps(hook)
    def call(*arguments: Any, **options: Any) -> Any:
        wrapping.close()
        with context():
            return hook(*arguments, **options)

    wrapping.enter_context(replaced(owner, name, call))
    return wrapping.close
