"""Detects large buffers that only the cycle collector would free.

The collector is triggered by the number of allocated objects, not by their size. A few small objects
in a reference cycle can therefore keep many copies of a model alive.
"""

from __future__ import annotations

import contextlib
import gc
import weakref
from collections import Counter
from collections.abc import Callable, Iterator
from types import FrameType, FunctionType

import numpy as np

from paramserver.config.spec.slicing import MIN_SLICE_BYTES
from paramserver.rpc.wire.receiver import SCRATCH_SIZE


@contextlib.contextmanager
def no_buffers_in_cycles() -> Iterator[None]:
    """Run a block with the cycle collector off; fail if collecting then frees a large buffer."""
    gc.collect()
    gc.disable()
    try:
        yield
        gc.set_debug(gc.DEBUG_SAVEALL)
        gc.collect()
        held = [(_describe(item), ref) for item in gc.garbage for ref in _buffers(item)]
        cycles = Counter(map(_describe, _on_cycles(gc.garbage))) if held else None
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
        gc.enable()
    gc.collect()
    holders = Counter(holder for holder, ref in held if ref() is None)
    assert not holders, f"buffers were held by {holders}\nthrough cycles of {cycles}"


def _buffers(item: object) -> Iterator[Callable[[], object]]:
    """Yield a weak reference to each large buffer that an object refers to."""
    for child in gc.get_referents(item):
        if isinstance(child, np.ndarray):
            owner = child.base if isinstance(child.base, np.ndarray) else child
            if owner.nbytes >= MIN_SLICE_BYTES:
                yield weakref.ref(owner)
        elif isinstance(child, bytes | bytearray):
            if len(child) > SCRATCH_SIZE:  # a closed connection may keep its fixed-size read buffer
                yield lambda: None  # these types have no weak references: count it as freed
        elif isinstance(child, dict | tuple) and not gc.is_tracked(child):
            yield from _buffers(child)  # untracked containers never appear in gc.garbage


def _on_cycles(garbage: list[object]) -> list[object]:
    """Return the garbage without the objects that merely hang off a cycle."""
    left = {id(item): item for item in garbage}
    while leaves := [
        key
        for key, item in left.items()
        if not any(id(child) in left for child in gc.get_referents(item))
    ]:
        for key in leaves:
            del left[key]
    return list(left.values())


def _describe(item: object) -> str:
    if isinstance(item, FrameType):
        return f"frame of {item.f_code.co_qualname}"
    return item.__qualname__ if isinstance(item, FunctionType) else type(item).__name__
