"""Tells the script and the trainer whether this worker is the main one.

If the script asks before its first step, the main worker has a set-up of its own, which a new main
worker must repeat; see `MainWorker`. The trainer asks all the time, and its questions do not
count.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Any, Literal

from nodes.frameworks.loop.script import script_of
from nodes.frameworks.torch.state.conversion import TORCH

Reader = Literal["script", "library", "writer"]
"""Who calls `is_main`: the user's script, the library, or the code that writes a checkpoint.

The writer of a checkpoint acts as the main worker, even while the run has none.
"""
_reader = ContextVar[Reader]("reader", default="script")


@contextlib.contextmanager
def read_by(reader: Reader) -> Iterator[None]:
    """Tell `is_main` whether the script, the library or a checkpoint's writer runs in this block.

    Within a block for "writer", nested blocks have no effect.
    """
    token = _reader.set("writer" if _reader.get() == "writer" else reader)
    try:
        yield
    finally:
        _reader.reset(token)


def is_main(_: object = None) -> bool:
    """Return True in the main worker. This function also serves as a method and as a property."""
    script = script_of(TORCH)
    if _reader.get() == "script":
        return script.main.read_is_main()
    return _reader.get() == "writer" or script.is_main


def extend(value: Any, *bases: type) -> None:
    """Add a mixin to an existing object, by changing its class to a new subclass of ``bases``.

    Nothing happens if the object already is an instance of the first base.
    """
    if not isinstance(value, bases[0]):
        value.__class__ = type(type(value).__name__, bases, {})


@contextlib.contextmanager
def in_script_setup(state: Any) -> Iterator[None]:
    """Treat each check for the main worker in this block as one by the user's script.

    That includes checks through the fields of ``state``, a ``TrainerState``. After such a check, the
    next main worker must repeat the set-up; see `MainWorker`.
    """
    original = type(state)
    extend(state, _State, original)
    try:
        with read_by("script"):
            yield
    finally:
        state.__class__ = original


class _State:
    is_world_process_zero = property(is_main, lambda *_: None)
    is_local_process_zero = is_world_process_zero


class Arguments:
    """A mixin that makes ``TrainingArguments.should_save`` true only in the main worker."""

    should_save = property(is_main)

    def __reduce_ex__(self, protocol: object) -> tuple[Any, ...]:
        """Keep this class out of training_args.bin, so that the file can be read without it."""
        return object.__new__, (type(self).__bases__[1],), self.__getstate__()


class AcceleratorMixin:
    """A mixin that makes the trainer's ``Accelerator`` treat the main worker as the main process."""

    is_main_process = property(is_main)
    is_local_main_process = is_main_process

    def wait_for_everyone(self) -> None:
        """If the script calls this, wait until all workers see the main worker's closed files."""
        script = script_of(TORCH)
        if _reader.get() == "script" and script.has_joined:
            script.share_files("accelerator.wait_for_everyone()")
