"""A shard's microbatch of a table: its slices, the pushes that they have seen, and work on them."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from typing import ClassVar, Protocol

from paramserver.base.histogram import Histogram
from paramserver.errors import ParamserverError, Rejected
from paramserver.shard.dedup import DedupLog
from paramserver.shard.jobs import Job
from paramserver.shard.memory import BufferPool
from paramserver.shard.slice import MicrobatchSum, Slice
from paramserver.spec.slicing import slice_bounds
from paramserver.spec.table import TableSpec, optimizer_spec
from paramserver.wire.messages.replication import VECTORS_CHANGED, DedupEntry
from paramserver_kernels.optimizer import OptimizerSpec

SUBTRACT = OptimizerSpec("sgd")
"""What is applied to elements that are no weights, with learning rate 1."""


class TableReplication(Protocol):
    """Copies the slices of a table to other peers, and knows what these hold."""

    def record(self, slices: Iterable[Slice], entry: DedupEntry | None) -> None:
        """Note a change of some slices: the push that made it, or None in bsp."""

    def commit_condition(self, slices: Sequence[Slice]) -> Callable[[], bool]:
        """Return what is true once all members hold what these slices hold now.

        It raises Moved if another peer serves one of them by then.
        """

    def has_read_lease(self, slices: Sequence[Slice]) -> bool:
        """Return True if no other peer can have served one of these slices for long."""


class ShardTable:
    """The microbatch of a table that this shard holds."""

    def __init__(self, name: str, spec: TableSpec, attempt: int) -> None:
        self.name = name
        self.spec = spec
        self.attempt = attempt
        self.has_steps = spec.consistency == "bsp"
        self.bounds = slice_bounds(spec.size)
        self.optimizer = optimizer_spec(spec.optimizer)
        self.optimizers: tuple[OptimizerSpec, ...] = ()
        """All that a job may need; a mean needs none."""
        if spec.combine == "update":
            self.optimizers = (self.optimizer, SUBTRACT) if spec.state else (self.optimizer,)
        self.slices: dict[int, Slice] = {}
        self.pool = BufferPool()
        self.dedup = DedupLog()
        self.replication: TableReplication | None = None
        """What copies its slices to other peers; None: there is one copy."""
        self.staleness = Histogram()
        self.applied = 0
        self.duplicates = 0
        self.rejected = 0
        self.stopped: Rejected | None = None
        """Why the table takes no more updates; its weights can still be pulled."""

    def __repr__(self) -> str:
        return f"<ShardTable {self.name}: {len(self.slices)} of {len(self.bounds) - 1} slices>"

    @property
    def step(self) -> int:
        """The smallest step of the slices held here."""
        return min((slice_.step for slice_ in self.slices.values()), default=0)

    def add_slice(self, index: int, chain_version: int) -> None:
        """Hold a slice under a chain version; it has no weights if it is new here."""
        slice_ = self.slices.get(index)
        if slice_ is not None:
            slice_.chain_version = chain_version
            return
        size = self.bounds[index + 1] - self.bounds[index]
        count = self.spec.microbatches if self.has_steps else 0
        combine = self.spec.combine
        microbatches = MicrobatchSum(
            size, count, weighted=combine == "mean", owns_total=combine == "solver"
        )
        self.slices[index] = Slice(
            f"{self.name}/{index}", index, size, chain_version, self.pool, microbatches
        )

    def remove_slice(self, index: int) -> None:
        """Hold a slice no longer."""
        del self.slices[index]
        self.dedup.drop(index)

    def trainable_size(self, slice_: Slice) -> int:
        """Return how many elements of a slice are weights; they come before the others."""
        return min(
            max(self.spec.size - self.spec.state - self.bounds[slice_.index], 0), slice_.size
        )

    def raise_if_stopped(self) -> None:
        """Raise the error for which the table takes no more updates, if there is one."""
        if self.stopped is not None:
            raise self.stopped.copy()

    def require_steps(self) -> None:
        """Raise Refused if the table has no steps."""
        if not self.has_steps:
            raise Rejected(
                f"table {self.name!r} has no steps ({self.spec.consistency}): ask for it without one"
            )


def record_vectors(table: ShardTable, slice_: Slice) -> None:
    """Tell other members that the vectors of a slice have changed."""
    if table.replication is not None:
        table.replication.record(
            [slice_], DedupEntry("", 0, VECTORS_CHANGED, slice_.vectors.revision)
        )


class Work(ABC):
    """Work on slices of a table, done in the order in which it was accepted.

    The event loop calls `prepare`, has the job run on any thread, and calls `finish` or `fail`. Work that
    is ``retry_on_oom`` waits if its job lacks memory, and with it the later work of its table. ``wakes_waiters``
    is False if nothing can have waited for the result.
    """

    retry_on_oom: ClassVar[bool] = False

    def __init__(self, table: ShardTable, slices: Iterable[Slice]) -> None:
        """Raise Refused if the table takes no more work, or a slice has no weights yet."""
        table.raise_if_stopped()
        for slice_ in slices:
            if slice_.current is None:
                raise Rejected(f"slice {slice_.name} has no weights yet")
        self.table = table
        self.wakes_waiters = True

    @abstractmethod
    def prepare(self) -> Job:
        """Return what is to be computed from the slices as they are now.

        Raises:
            OutOfMemory: nothing has changed.
        """

    @abstractmethod
    def finish(self, job: Job) -> None:
        """Publish what the job has computed."""

    def fail(self, error: Exception) -> ParamserverError:
        """Take back what was noted of the work, and return what is told of its failure."""
        assert isinstance(error, Rejected)
        return error.copy()
