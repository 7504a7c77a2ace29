"""Combines the changes that a step's microbatches make to a model's buffers.

Every microbatch starts from the buffers as they were at the start of the step, and all workers then
learn what each microbatch made of them:

- The changes of an integer scalar, which is a counter, add up.
- Any other buffer must get the same value from every microbatch, as that of spectral normalization
  does, apart from rounding. Otherwise no combination would be right, and the script is refused.

A buffer that is not persistent is left to each worker if it is a cache, and may be a counter of any
shape and type; see `buffer_watch`. For running statistics, see `statistics`.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Any

import torch

from nodes.frameworks.loop import Microbatch
from nodes.frameworks.loop.script import script_of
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
        """Return a copy of each buffer that is not persistent, and has turned out to be a counter."""
        return {
            key: watch.tensor.detach().clone()
            for key, watch in self._others.items()
            if watch.kind == "counter" and watch.tensor is not None
        }

    def warn_of_partial_counts(self, keys: Sequence[str], where: str, remedy: str) -> None:
        """Warn that the counters ``keys`` cover only one worker's examples, once for each ``where``."""
        if keys and where not in self._warned:
            self._warned.add(where)
            log.warning(
                f"in {where}, the buffer {keys[0]} counts only one worker's examples: {remedy}"
            )

    def begin(self) -> None:
        """Remember the buffers' values at the start of a loop over microbatches."""
        if self._count_registered() > self._registered:
            self._watch_all(is_late=True)
        for key in self._changed():
            self._others[key].remember()

    def _changed(self) -> list[str]:
        """Return the buffers that differ from what is known about them.

        All comparisons are queued before the first is read, so that a GPU is waited for only once.
        """
        flags = {key: watch.has_changed() for key, watch in self._others.items()}
        return [key for key, flag in flags.items() if flag]

    def take_changes(self, microbatch: Microbatch) -> Any:
        """Return a microbatch's changes to the buffers, for `apply`, and restore those at `begin`.

        A counter's change is its increment, because the workers need not have the same count: the
        main worker alone may have reset it.
        """
        written = set(self._changed())
        changed = {}
        added = {}
        observed = [key for key, watch in self._others.items() if not watch.is_combined]
        for key, watch in self._others.items():
            if not watch.is_combined:
                watch.observe(microbatch, has_changed=key in written)
            elif key in written:
                new = watch.tensor.detach()
                old = watch.values if watch.values is not None else torch.zeros_like(new)
                if watch.kind == "counter" and new.shape == old.shape:
                    added[key] = new - old.to(new.device)
                else:
                    changed[key] = new.clone()
        classified = [key for key in observed if self._others[key].is_combined]
        for key in [*classified, *changed, *added]:  # only now, because modules may share a tensor
            self._others[key].undo()
        return changed, added

    def apply(self, trees: Sequence[Any]) -> None:
        """Update the buffers from the results of `take_changes` for all microbatches, in order."""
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
        for watch in self._others.values():
            watch.end_loop()

    def _apply_changes(self, changes: Sequence[dict[str, Any]]) -> None:
        for key in dict.fromkeys(key for changed in changes for key in changed):
            old = self._others[key].values
            values = [changed.get(key, old) for changed in changes]
            if old is not None:  # other workers may have other kinds of device
                values = [value.to(old.device) for value in values]
            if old is not None and not old.dim() and old.dtype in (torch.int32, torch.int64):
                values = [old + sum(value - old for value in values)]
            if any(value is None for value in values) or not (
                all(torch.equal(value, values[0].to(value.device)) for value in values[1:])
                or script_of(TORCH).agree_on(key, values)
            ):
                raise UserError(
                    f"the microbatches give the buffer {key} different values, as the observers of "
                    "quantization-aware training and queues of examples do, and no combination of "
                    "them is right: update it after the loop over the batch, or pass microbatches=1"
                )
            if len(values) > 1:
                self._others[key].note_common_change(values[0])
            self._others[key].assign(values[0])
