"""Combines the changes that a step's microbatches make to a model's buffers.

What a buffer is follows from how the script has registered it:

- A *counter* was passed to ``paramserver.torch.counter``. The microbatches' increments add up.
- A *cache*, such as a rotary table, is any other buffer that is not persistent. Each worker keeps its
  own changes, because the module may remember elsewhere that it has rebuilt the table.
- Any other buffer must get the same value from every microbatch, as that of spectral normalization
  does, apart from rounding. Otherwise no combination would be right, and the script is refused.

Except for caches, every microbatch starts from the buffers as they were at the start of the step. For
running statistics, see `statistics`.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Sequence
from typing import Any

import torch
import xxhash

from nodes.frameworks.loop.script import script_of
from nodes.frameworks.state import encode
from nodes.frameworks.torch import internals
from nodes.frameworks.torch.buffers.statistics import STATISTICS
from nodes.frameworks.torch.buffers.watch import BufferWatch
from nodes.frameworks.torch.state.conversion import TORCH
from paramserver.errors import UserError

log = logging.getLogger(__name__)


class Buffers:
    """Merges the changes that microbatches make to modules' buffers, except for running statistics.

    Call `begin` before a loop over microbatches, `take_changes` after each microbatch, and `apply`
    after the loop.

    Attributes:
        norms: The normalization layers.
    """

    def __init__(self) -> None:
        self._modules: dict[str, Any] = {}
        self._registered = 0  # the number of their buffers at the last search
        self.norms: list[Any] = []
        self._others: dict[str, BufferWatch] = {}
        self._watches: dict[tuple[Any, str], BufferWatch] = {}  # the same, by module and name
        self._warned: set[str] = set()

    def find(self, modules: dict[str, Any]) -> None:
        """Watch the buffers that the modules have now, and keep what is known about them."""
        self.norms = [module for module in modules.values() if internals.is_normalization(module)]
        self._modules = modules
        self._watches = {key: watch for key, watch in self._watches.items() if not watch.is_late}
        self._watch_all(is_late=False)

    def _watch_all(self, *, is_late: bool) -> None:
        earlier = self._watches
        self._watches = {}
        self._others = {}
        self._registered = self._count_registered()
        for prefix, module in self._modules.items():
            for name in internals.buffers_of(module).keys():  # noqa: SIM118 (TorchScript's is not a dict)
                if not (internals.is_normalization(module) and name in STATISTICS):
                    key = f"{prefix}.{name}"
                    watch = earlier.get((module, name))
                    if watch is None:
                        watch = BufferWatch(module, name, key, is_late=is_late)
                    self._watches[module, name] = watch
                    self._others[key] = watch

    def _count_registered(self) -> int:
        return sum(len(internals.buffers_of(module)) for module in self._modules.values())

    def counters(self) -> dict[str, Any]:
        """Return a copy of each counter."""
        return {
            key: watch.tensor.detach().clone()
            for key, watch in self._others.items()
            if watch.is_counter and watch.tensor is not None
        }

    def warn_of_partial_counts(self, keys: Sequence[str], where: str, remedy: str) -> None:
        """Warn that the counters ``keys`` cover only one worker's examples, once for each ``where``."""
        if keys and where not in self._warned:
            self._warned.add(where)
            log.warning(
                f"in {where}, the buffer {keys[0]} counts only one worker's examples: {remedy}"
            )

    def cache_checksums(self) -> dict[str, int]:
        """Hash each cache. One that changes again when a microbatch is repeated is not a cache."""
        self._watch_late()
        return {
            key: xxhash.xxh32_intdigest(encode(watch.tensor, TORCH))
            for key, watch in self._others.items()
            if watch.is_cache and TORCH.is_tensor(watch.tensor)
        }

    def declaration_advice(self, keys: Collection[str]) -> str:
        """Say how to declare the first buffer among ``keys`` a counter, if there is one."""
        for key in keys:
            if key in self._others:
                return f". If the buffer {key} is a counter, {self._others[key].declaration}"
        return ""

    def _watch_late(self) -> None:
        """Watch the buffers that were registered since the last search."""
        if self._count_registered() > self._registered:
            self._watch_all(is_late=True)

    def begin(self) -> None:
        """Remember the buffers' values at the start of a loop over microbatches."""
        self._watch_late()
        for key in _flagged({key: watch.has_changed() for key, watch in self._others.items()}):
            self._others[key].remember()

    def take_changes(self) -> Any:
        """Return a microbatch's changes to the buffers, for `apply`, and restore those at `begin`.

        A counter's change is its increment, because the workers need not have the same count: the
        main worker alone may have reset it.
        """
        shared = {key: watch for key, watch in self._others.items() if not watch.is_cache}
        written = _flagged({key: watch.has_changed() for key, watch in shared.items()})
        changed = {}
        added = {}
        for key in written:
            watch = shared[key]
            new = watch.tensor.detach()
            old = watch.values if watch.values is not None else torch.zeros_like(new)
            if watch.is_counter and new.shape == old.shape:
                added[key] = new - old.to(new.device)
            else:
                changed[key] = new.clone()
        for key in written:  # only now, because modules may share a tensor
            self._others[key].undo()
        return changed, added

    def apply(self, trees: Sequence[Any]) -> None:
        """Update the buffers from the results of `take_changes` for all microbatches, in order."""
        self._warn_of_changed_caches()
        changes, increments = zip(*trees, strict=True)
        self._apply_changes(changes)
        counts: dict[str, Any] = {}
        for added in increments:
            for key, increment in added.items():
                count = counts.get(key, self._others[key].tensor)
                counts[key] = (
                    increment if count is None else count.detach() + increment.to(count.device)
                )
        for key, count in counts.items():
            self._others[key].assign(count)

    def _warn_of_changed_caches(self) -> None:
        """Name a cache that this loop has changed, once for each class of module.

        The repeat check sees neither a counter that starts after a warm-up, nor a running maximum.
        """
        caches = {key: watch for key, watch in self._others.items() if watch.is_cache}
        for key in _flagged({key: watch.has_other_values() for key, watch in caches.items()}):
            declaration = caches[key].declaration
            if declaration not in self._warned:
                self._warned.add(declaration)
                log.warning(
                    f"the microbatches change the buffer {key}, of which each worker keeps its own. "
                    "That is right for a cache, such as a rotary table. If it is a counter, "
                    f"{declaration}; update any other state after the loop over the batch"
                )

    def _apply_changes(self, changes: Sequence[dict[str, Any]]) -> None:
        """Give each changed buffer the value on which the microbatches agree, or raise `UserError`."""
        for key in dict.fromkeys(key for changed in changes for key in changed):
            watch = self._others[key]
            old = watch.values
            values = [changed.get(key, old) for changed in changes]
            if old is not None:  # other workers may have other kinds of device
                values = [value.to(old.device) for value in values]
            remedy = (
                "update it after the loop over the batch, or pass microbatches=1. If it is a counter, "
                f"{watch.declaration}"
            )
            if any(value is None for value in values) or not (
                all(torch.equal(value, values[0].to(value.device)) for value in values[1:])
                or script_of(TORCH).drift.agree(key, values)
            ):
                raise UserError(
                    f"the microbatches give the buffer {key} different values, as the observers of "
                    "quantization-aware training and queues of examples do, and no combination of "
                    f"them is right: {remedy}. If unlike devices only round it differently, pass "
                    "--warn-only drift"
                )
            if len(values) > 1 and _is_count(old, values[0]):
                raise UserError(
                    f"every microbatch changes the buffer {key} by the same whole number, which may be "
                    f"meant once per step or once per microbatch: {remedy}"
                )
            watch.assign(values[0])


def _flagged(flags: dict[str, Any]) -> list[str]:
    """Return the keys whose flags are true.

    The caller has queued all comparisons before the first is read, so a GPU is waited for only once.
    """
    return [key for key, flag in flags.items() if flag]


def _is_count(old: Any, new: Any) -> bool:
    """Return True if a buffer has changed by whole numbers, as after ``seen += len(x)``.

    Microbatches of equal size agree on such a value, so their agreement does not show that it is right.
    """
    if old is None or old.shape != new.shape or new.dtype == torch.bool or new.is_complex():
        return False
    change = new - old
    return bool(change.any() and (change % 1 == 0).all())
