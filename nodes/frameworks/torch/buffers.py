"""Keeps a model's buffers, such as BatchNorm's running statistics, in the table.

Every microbatch starts from the buffers as they were at the start of the step. It then pushes its
change to each buffer, multiplied by a factor that depends on the kind of buffer:

- Running statistics end up as if one process had run the microbatches in order. An exponential average
  is linear, so microbatch ``i`` of ``k`` has the factor ``(1 - momentum) ** (k - 1 - i)``.
- An integer counter has the factor 1, so the changes of all microbatches add up.
- Any other buffer gets the mean of the changes, weighted by the microbatches' numbers of examples.

In DiLoCo, a worker's buffers carry over from one microbatch to the next, and each round averages them.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
import torch

from nodes.frameworks.description import Slot
from paramserver.base import Floats
from paramserver.training import MicrobatchInfo

RUNNING_STATISTICS = ("running_mean", "running_var")


class BufferRef(NamedTuple):
    """A reference to a buffer by its module and attribute name.

    The tensor itself is not stored, because a module may replace it with a new tensor.
    """

    module: Any
    name: str


class Buffers:
    """A model's buffers and counters, in table order.

    Args:
        refs: The buffers.
        slots: Their places in the table, which are contiguous.
    """

    def __init__(self, refs: Sequence[BufferRef], slots: Sequence[Slot]) -> None:
        self._refs = refs
        self._elements = slice(slots[0].start, slots[-1].stop) if slots else slice(0, 0)
        offset, self._sizes = self._elements.start, [slot.tensor.size for slot in slots]
        self._values = np.zeros(sum(self._sizes), np.float32)
        self._before = self._values.copy()
        self._saved: list[Any] = []
        self._views = [
            torch.from_numpy(self._values[slot.start - offset : slot.stop - offset]).view(
                slot.tensor.shape
            )
            for slot in slots
        ]
        self._is_counter = [slot.tensor.role == "counter" for slot in slots]
        self._counters = np.flatnonzero(np.repeat(self._is_counter, self._sizes))
        self._exact = all(s.tensor.dtype == "float32" or s.tensor.role == "counter" for s in slots)
        starts = {ref: slot.start - offset for ref, slot in zip(refs, slots, strict=True)}
        # For each running statistic, the element that counts its module's calls, or -1.
        self._calls = [
            starts.get(BufferRef(ref.module, "num_batches_tracked"), -1)
            if ref.name in RUNNING_STATISTICS and is_normalization(ref.module)
            else None
            for ref in refs
        ]

    def _tensors(self) -> list[Any]:
        return [ref.module._buffers[ref.name].detach() for ref in self._refs]

    def _gather(self) -> Floats:
        if self._refs:
            torch._foreach_copy_(self._views, self._tensors())
        return self._values

    def read(self, table: Floats) -> None:
        """Copy the model's buffers into ``table``, which is float32 [table size]."""
        table[self._elements] = self._gather()

    def load(self, table: Floats) -> None:
        """Overwrite the model's buffers with their values in ``table``."""
        if self._refs:
            self._values[:] = table[self._elements]
            self._values[self._counters] = np.rint(self._values[self._counters])
            torch._foreach_copy_(self._tensors(), self._views)
            # The rounding to a narrower type must not count as a change.
            self._before[:] = self._values if self._exact else self._gather()

    def overlaps(self, span: slice) -> bool:
        """Return True if the table elements ``span`` include any buffer."""
        return bool(self._elements.start < span.stop and span.start < self._elements.stop)

    def save(self) -> None:
        """Save a copy of the buffers on their device, for `restore`."""
        self._saved = [tensor.clone() for tensor in self._tensors()]

    def restore(self) -> None:
        """Undo the changes since `save`."""
        if self._refs:
            torch._foreach_copy_(self._tensors(), self._saved)

    def write_changes(self, out: Floats, examples: int, info: MicrobatchInfo) -> None:
        """Write a microbatch's contribution to the buffers into the push ``out``, float32 [table size].

        The contribution is the change since `load`, times the factor that the module docstring
        describes. It is negated and multiplied by the step's number of examples, because the shards
        divide the sum of the pushes by that number and subtract the result.
        """
        if not self._refs or not examples:
            out[self._elements] = 0
            return
        decrease = self._before - self._gather()
        count = min(info.microbatches, info.examples)  # further microbatches are empty
        later = count - 1 - count * info.microbatch // info.microbatches
        shares = []
        for ref, calls, is_counter in zip(self._refs, self._calls, self._is_counter, strict=True):
            if calls is None:
                shares.append(1.0 if is_counter else examples / info.examples)
                continue
            repeats = max(-float(decrease[calls]), 1.0) if calls >= 0 else 1.0
            if (momentum := ref.module.momentum) is not None:
                shares.append((1 - momentum) ** (repeats * later))
            else:  # a cumulative average
                seen = float(self._before[calls]) if calls >= 0 else 0.0
                shares.append((seen + repeats) / (seen + repeats * count))
        out[self._elements] = decrease * np.repeat(shares, self._sizes) * info.examples


def is_normalization(module: Any) -> bool:
    """Return True for PyTorch's batch and instance normalization layers."""
    return isinstance(module, torch.nn.modules.batchnorm._NormBase)
