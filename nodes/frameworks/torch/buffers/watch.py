"""Notices that a microbatch has changed a buffer, and finds out what such a buffer is.

A buffer that is not persistent may be a cache, such as a rotary table that grows with the longest
sequence. Its changes must stay, because the module remembers elsewhere that it has rebuilt the table.
It may also be state, such as the number of tokens that each expert has had. Those changes must be
undone and combined, like a persistent buffer's. Nothing declares which of the two it is, so the first
microbatch that changes such a buffer is repeated, and the last repeat decides:

- If it leaves the buffer as it is, the buffer is a *cache*.
- If it adds what the first execution has added, the buffer is a *counter*.
- Otherwise the buffer is other *state*.

Each worker finds that out for itself, so nothing about it is saved.
"""

from __future__ import annotations

import logging
from typing import Any, Literal, NamedTuple

import numpy as np
import torch

from nodes.frameworks.loop import Microbatch
from nodes.frameworks.torch import internals
from nodes.frameworks.torch.state.conversion import TORCH
from paramserver.errors import UserError

log = logging.getLogger(__name__)

MAX_CHANGING_ELEMENTS = 1 << 22
"""A larger buffer is not copied, so it must not change in the loop over microbatches."""
MAX_COUNTER_ELEMENTS = 1 << 19
"""Replaces `MAX_CHANGING_ELEMENTS` for a buffer that is not persistent.

A counter for each token of a vocabulary fits, but most causal masks do not.
"""
SMALL_ELEMENTS = 1024
"""The number of elements up to which a buffer's values are still compared after `EARLY_LOOPS`."""
EARLY_LOOPS = 4
"""The number of initial loops in which a large buffer's values are compared to detect changes."""
MAX_REWRITES = 2
"""A cache that gets other values of the same shape more often than this causes a warning."""
MAX_INCREASES = 2
"""How often all microbatches may increase a buffer alike before a warning says it may be a counter."""
NOISE = 1e-5
"""The relative difference between two repeats that a GPU's order of summation can explain."""
_INTEGERS = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


class _Known(NamedTuple):
    """A buffer's tensor at some time, its version counter, and a copy of its values if they fit."""

    tensor: Any
    version: int
    values: Any


class _FirstChange(NamedTuple):
    """The seed of the microbatch that has first changed a buffer, and the buffer before and after."""

    seed: int
    before: _Known
    after: Any


class BufferWatch:
    """Watches the buffer ``name`` of a module, which messages call ``label``.

    A buffer that ``is_late`` was registered within the loop. Its initial values are unknown, and other
    workers may not have it, so it is treated as a cache.

    Attributes:
        kind: What the buffer is. A persistent one is state, and any other is unknown until it changes.
    """

    def __init__(self, module: Any, name: str, label: str, *, is_late: bool = False) -> None:
        self._module = module
        self._name = name
        self._label = label
        is_persistent = internals.is_persistent(module, name)
        self.kind: Literal["unknown", "cache", "counter", "state"] = "unknown"
        self._max_elements = MAX_COUNTER_ELEMENTS
        self.is_late = is_late
        if is_late:
            self.kind = "cache"
        elif is_persistent:
            self.kind = "state"
            self._max_elements = MAX_CHANGING_ELEMENTS
        self._known = _Known(None, 0, None)
        self._first: _FirstChange | None = None
        self._loops = 0
        self._rewrites = 0
        self._increases = 0
        self._may_count = True

    @property
    def tensor(self) -> Any:
        """The buffer's current tensor, or None if the module has cleared or deleted it."""
        try:
            return internals.buffers_of(self._module)[self._name]
        except KeyError:
            return None

    @property
    def values(self) -> Any:
        """The buffer's values at the last `remember`, or None if it had none or too many."""
        return self._known.values

    @property
    def is_combined(self) -> bool:
        """True if each microbatch's changes are undone, and combined after the loop."""
        return self.kind in ("counter", "state")

    def remember(self) -> None:
        """Copy the buffer, for `has_changed` and `undo`."""
        tensor = self.tensor
        fits = (
            tensor is not None
            and not torch.nn.parameter.is_lazy(tensor)
            and (tensor.numel() <= self._max_elements or self._first is not None)
        )
        self._known = _Known(tensor, _version(tensor), tensor.detach().clone() if fits else None)

    def has_changed(self) -> Any:
        """Tell whether the buffer was written since `remember`. On a GPU, the result may be a tensor.

        No version counter notices a write through ``.data``, so the values are compared too.
        """
        tensor = self.tensor
        if tensor is not self._known.tensor or _version(tensor) != self._known.version:
            return True
        if self.values is None:
            return False
        is_watched = self.is_combined or self._first is not None or self._loops < EARLY_LOOPS
        return (is_watched or tensor.numel() <= SMALL_ELEMENTS) and _differ(tensor, self.values)

    def undo(self) -> None:
        """Give the buffer the tensor and the values that it had at `remember`."""
        tensor, _, values = self._known
        if tensor is not None and values is None:
            raise UserError(
                f"the microbatches change the buffer {self._label}, which is too large for that"
            )
        if tensor is not None and not tensor.is_inference():  # which can only have been replaced
            if tensor.shape != values.shape:
                tensor.data = torch.empty_like(values)
            tensor.detach().copy_(values)
        internals.buffers_of(self._module)[self._name] = tensor
        self._known = _Known(tensor, _version(tensor), values)

    def assign(self, values: Any) -> None:
        """Give the buffer new values, in place if they fit."""
        tensor = self.tensor
        if tensor is not None and tensor.shape == values.shape and not tensor.is_inference():
            tensor.detach().copy_(values)
        else:
            internals.buffers_of(self._module)[self._name] = values

    def note_common_change(self, values: Any) -> None:
        """Warn if the ``values`` on which several microbatches agree look like those of a counter.

        Adding up such changes would be right for ``seen += len(x)``, but wrong for ``seen.fill_(n)``.
        """
        if not (
            self._may_count and _is_alike(values, self.values) and _differ(values, self.values)
        ):
            return
        self._may_count = bool(np.all(TORCH.to_numpy(values) >= TORCH.to_numpy(self.values)))
        self._increases += 1
        if self._may_count and self._increases > MAX_INCREASES:
            self._may_count = False
            log.warning(
                f"every microbatch increases the buffer {self._label} alike, which counts only once "
                "per step: if it should add up, make it an integer scalar, register it with "
                "persistent=False, or update it after the loop over the batch"
            )

    def end_loop(self) -> None:
        """Note the end of a loop over microbatches. A change that was not repeated by now stays."""
        self._first = None
        self._loops += 1

    def observe(self, microbatch: Microbatch, *, has_changed: bool) -> None:
        """After a microbatch, work out whether this buffer is a cache, a counter or other state.

        The first change requests repeats of the microbatch, and the last repeat decides.

        If the buffer is combined from now on, `undo` takes it back to before its first change.
        """
        if self._first and self._first.seed == microbatch.seed and microbatch.is_last_repeat:
            self._classify(self._first)
            return
        if not has_changed:
            return
        is_copied = self.values is not None
        if TORCH.is_tensor(self.tensor) and (not is_copied or _differ(self.tensor, self.values)):
            if self.kind == "cache":
                self._count_rewrite()
            elif self._first is None:
                self._first = _FirstChange(
                    microbatch.seed, self._known, self.tensor.detach().clone()
                )
                microbatch.needs_repeats = True
        self.remember()

    def _classify(self, first: _FirstChange) -> None:
        self._first = None
        self.kind = self._kind_after_repeat(first)
        if self.is_combined:
            self._known = first.before
        else:
            self.remember()

    def _kind_after_repeat(self, first: _FirstChange) -> Literal["cache", "counter", "state"]:
        now = self.tensor
        if now is None or (self.values is not None and not _differ(now, self.values)):
            return "cache"
        start = first.before.values
        if start is None:  # the module may create a counter when it first needs it
            start = torch.zeros_like(now)
        tensors = [start, first.after, self.values, now]
        if now.dtype == torch.bool or any(one is None or one.shape != now.shape for one in tensors):
            return "state"
        precision = torch.finfo(now.dtype).eps if now.is_floating_point() else 0.0
        start, once, before, after = (TORCH.to_numpy(one).astype(complex) for one in tensors)
        with np.errstate(all="ignore"):
            noise = NOISE * np.abs(once - start).max()
            if np.abs(after - before).max() <= noise < np.inf:
                return "cache"
            error = np.abs((after - before) - (once - start)).max()
            return (
                "counter"
                if error <= noise + 2 * precision * np.abs(after).max() < np.inf
                else "state"
            )

    def _count_rewrite(self) -> None:
        """Count a change to a buffer that was classified as a cache, and warn after `MAX_REWRITES`.

        Such a buffer may really be a running maximum or a latest value, which repeats cannot reveal.
        """
        if not _is_alike(self.tensor, self.values):
            return
        self._rewrites += 1
        if self._rewrites != MAX_REWRITES + 1:
            return
        self._max_elements = SMALL_ELEMENTS  # larger copies were needed only for this warning
        if self.is_late:
            log.warning(
                f"the microbatches keep changing the buffer {self._label}, which was registered within "
                "the loop, so their changes are not combined: unless it is a cache, register it "
                "before the loop, if only as None"
            )
        else:
            log.warning(
                f"the microbatches keep rewriting the buffer {self._label}, which will reflect only "
                "one worker's microbatches: unless it is a cache, pass its values to run.output(), "
                "and update it after the loop over the batch"
            )


def _is_alike(first: Any, second: Any) -> bool:
    """Return True for two tensors of the same shape and type."""
    if first is None or second is None:
        return False
    return bool(first.shape == second.shape and first.dtype == second.dtype)


def _version(tensor: Any) -> int:
    """Return the number of writes to a tensor. One that was created in inference mode has no count."""
    if tensor is None or torch.nn.parameter.is_lazy(tensor) or tensor.is_inference():
        return -1
    return internals.version_of(tensor)


def _differ(now: Any, before: Any) -> Any:
    """Tell whether a buffer has other bits than its copy. Unlike numbers, bits make NaN equal NaN."""
    if not TORCH.is_tensor(before) or before.itemsize not in _INTEGERS:
        return False
    if not _is_alike(now, before) or now.device != before.device:
        return True
    now = now.detach().resolve_conj().view(_INTEGERS[now.itemsize])
    before = before.view(now.dtype)
    return not np.array_equal(now.numpy(), before.numpy()) if now.is_cpu else (now != before).any()
