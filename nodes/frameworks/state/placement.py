"""Chooses the device for the tensors that a worker with an accelerator gets from one without.

In a worker that trains on its CPU, ``logits`` and ``logits.cpu()`` are the same tensor, so that worker
cannot say which of them the script means. The receiver runs the same script, though, and so its own
values show where the script expects such a tensor.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

import msgpack

from nodes.frameworks.state.framework import ACCELERATOR, CPU, HOST, Framework, TensorLayout
from nodes.frameworks.state.trees import Packer, Unpacker
from nodes.frameworks.state.variables import MAX_ELEMENTS

MAX_NAMES = 200_000
"""A `Placement` starts anew beyond this many names, as with outputs whose keys are examples' ids."""
_NAME = "the value"


class Placement:
    """Remembers the devices of this worker's own values, and puts the tensors of others beside them.

    A tensor named "history.7.loss" goes to the device of the first of these that is known:

    1. This worker's own "history.7.loss".
    2. Its counterpart at another index, such as "history.0.loss".
    3. The tensors in "history.7", or else in "history". If they differ, the accelerator wins.

    Otherwise its type decides. Integers are mostly indices or a generator's state, and float64 mostly
    comes from NumPy or ``batch.loss``, so those stay on the CPU. The rest goes to the accelerator.

    Attributes:
        has_guessed: True once the type of a tensor has had to decide.
    """

    def __init__(self, framework: Framework) -> None:
        self._framework = framework
        self._devices: dict[str, str] = {}
        self.has_guessed = False

    def observe(self, value: Any, name: str = _NAME) -> None:
        """Remember the device of each tensor in one of this worker's own values."""
        if not self._framework.uses_accelerator():
            return
        found: dict[str, str] = {}

        def note(tensor: Any, path: str) -> None:
            device = self._framework.layout(tensor).device
            for key in _related(path):
                if device != "numpy" and key.startswith(name) and found.get(key, HOST) == HOST:
                    found[key] = device

        with contextlib.suppress(Exception):  # a value that is about to be replaced may be anything
            Packer(self._framework, note, limit=MAX_ELEMENTS).pack(value, name)
        if len(self._devices) > MAX_NAMES:
            self._devices.clear()
        self._devices.update(found)

    def place(self, layout: TensorLayout, name: str, alias: Any) -> TensorLayout:
        """Return the layout with which this worker creates the tensor ``name`` of another worker.

        ``alias`` is the same tensor if it has been loaded under another name, or else None. The
        sender's ``x`` and ``x.cpu()`` may become two tensors here, but never on a mere guess.
        """
        if not self._framework.uses_accelerator():
            return layout
        for key in _related(name):
            if layout.device == CPU and key in self._devices:
                return layout._replace(device=self._devices[key])
        if alias is not None:
            return layout._replace(device=self._framework.layout(alias).device)
        if layout.device != CPU:
            return layout
        self.has_guessed = True
        if layout.dtype.startswith(("int", "uint", "float64")):
            return layout
        return layout._replace(device=ACCELERATOR)

    def decode(self, data: bytes) -> Any:
        """Return the tree that `encode` serialized, on the devices of the observed values."""
        unpacker = Unpacker(self._framework, place=self.place)
        return unpacker.unpack(msgpack.unpackb(data), None, _NAME)


def _related(name: str) -> Iterator[str]:
    """Yield a name, its variants with a wildcard for one index, and the names of its containers."""
    yield name
    parts = name.split(".")
    for index, part in enumerate(parts):
        if part.isdecimal():
            yield ".".join([*parts[:index], "*", *parts[index + 1 :]])
    for length in reversed(range(1, len(parts))):
        yield ".".join(parts[:length])
