"""Tells the script and the trainer whether this worker is the main one.

If the script asks before its first step, the main worker has a set-up of its own, which a successor
must repeat; see `Script.read_is_main`. The trainer asks all the time, and its questions do not count.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Any, Literal

from nodes.frameworks.loop.script import script_of
from nodes.frameworks.torch.state import TORCH

Reader = Literal["script", "library", "writer"]
"""Whose code is running. The writer of a checkpoint acts as the main worker, even if there is none."""
_reader = ContextVar[Reader]("reader", default="script")


@contextlib.contextmanager
def read_by(reader: Reader) -> Iterator[None]:
    """Say who calls `is_main` in a block. A writer stays one in the blocks that it enters."""
    token = _reader.set("writer" if _reader.get() == "writer" else reader)
    try:
        yield
    finally:
        _reader.reset(token)


def is_main(_: object = None) -> bool:
    """Return True in the main worker. This function also serves as a method and as a property."""
    script = script_of(TORCH)
    if _reader.get() == "script":
        return script.read_is_main()
    return _reader.get() == "writer" or script.is_main


def extend(value: Any, *bases: type) -> None:
    """Give an object a new class with these bases, unless it has the first one already."""
    if not isinstance(value, bases[0]):
        value.__class__ = type(type(value).__name__, bases, {})


@contextlib.contextmanager
def in_script_setup(state: Any) -> Iterator[None]:
    """Count a block's reads as the script's, also those of the fields of a ``TrainerState``."""
    original = type(state)
    extend(state, _State, original)
    try:
        with read_by("script"):
            yield
    finally:
        state.__class__ = original


class _State:
    is_world_process_zero = is_local_process_zero = property(is_main, lambda *_: None)


class Arguments:
    """Extends ``TrainingArguments``."""

    should_save = property(is_main)

    def __reduce_ex__(self, protocol: object) -> tuple[Any, ...]:
        """Keep this class out of training_args.bin, so that the file can be read without it."""
        return object.__new__, (type(self).__bases__[1],), self.__getstate__()


class AcceleratorMixin:
    """Extends the trainer's ``Accelerator``."""

    is_main_process = is_local_main_process = property(is_main)
