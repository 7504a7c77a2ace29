"""The results of pulls and pushes."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from paramserver.base import aligned, uninitialized
from paramserver.client.selection import ElementSelection
from paramserver.config import TableSpec
from paramserver.shard import ArrayPool
from paramserver.shard.messages import PushReply, Ranges, SliceVersion

MIN_REUSED_SIZE = 1 << 20
"""The size, in elements, from which a result's page faults cost enough to keep its memory for reuse."""


class PulledTable:
    """A reusable buffer for pulling a table.

    A buffer for a user's result has a ``pool``, from which a large whole table gets the memory of
    earlier weights that nobody refers to. Any other is aligned for a device.

    Attributes:
        selection: The elements to pull, or None for all.
        weights: float32 [size], or the selected elements, packed.
        versions: The update count of each slice.
        steps: The BSP step of each slice.
        committed: All BSP steps below this one were committed on every slice when it was pulled.
        not_ready: If the last pull returned no weights, the reason that a shard gave.
    """

    def __init__(
        self,
        spec: TableSpec,
        selection: ElementSelection | None = None,
        pool: ArrayPool | None = None,
    ) -> None:
        self.selection = selection
        size = spec.size if selection is None else selection.size
        if pool is None:
            self.weights = aligned(size)
        elif size >= MIN_REUSED_SIZE and selection is None:
            self.weights = pool.empty(size)
        else:
            self.weights = uninitialized(size)
        self.versions = [0] * spec.slices
        self.steps = self.versions.copy()
        self.committed = 0
        self.not_ready = ""

    def ranges(self, start: int, stop: int) -> Ranges | None:
        """Return what to ask of the slices that have the elements ``[start, stop)``."""
        return None if self.selection is None else self.selection.within(start, stop)

    def part(self, start: int, stop: int) -> memoryview:
        """Return the bytes that receive the reply of those slices."""
        if self.selection is None:
            return self.weights[start:stop].data.cast("B")
        return self.selection.part(self.weights, start, stop)

    def record_versions(self, slices: Sequence[int], versions: Sequence[SliceVersion]) -> None:
        """Record the versions of slices whose weights have arrived."""
        for index, version in zip(slices, versions, strict=True):
            self.versions[index] = version.n
            self.steps[index] = version.step

    def invalidate(self) -> None:
        """Record that no slice holds the weights of any step."""
        self.steps = [-1] * len(self.steps)

    def is_at_step(self, step: int) -> bool:
        """Return True if every slice holds the weights from the start of ``step``."""
        return set(self.steps) == {step}


class PublishedVersion(NamedTuple):
    """One version of a versioned table.

    Attributes:
        number: 0 for the table's initial weights, and one more for each version published since.
        weights: New NumPy arrays, with the structure, dtypes and bits that were published.
    """

    number: int
    weights: Any


@dataclass(slots=True)
class PushResult:
    """The outcome of one push, summed over all primaries.

    Attributes:
        applied: True if the push was applied and replicated. False if this call had no effect, because
            its BSP step was already complete, or already had this microbatch, as from an earlier call
            that timed out. If the call had to repeat its requests and cannot tell, it is True.
        slices: The number of slices that received the push for the first time.
        staleness: The number of updates that those slices applied between the pull of the weights and
            this push, summed over the slices.
        duplicates: The number of slices that already had the push, from an earlier retry.
    """

    applied: bool = True
    slices: int = 0
    staleness: int = 0
    duplicates: int = 0

    def add(self, reply: PushReply) -> None:
        """Merge one primary's reply into the combined result of the push."""
        self.slices += reply.slices
        self.staleness += reply.staleness
        self.duplicates += reply.duplicates

    @property
    def duplicate(self) -> bool:
        """True if the push changed nothing, because every slice had applied it before."""
        return self.slices == 0 and self.duplicates > 0
