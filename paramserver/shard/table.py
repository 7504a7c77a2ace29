"""One shard's portion of a table, and the interface of work that is executed on it."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterable, Sequence
from typing import ClassVar, Protocol

from paramserver.base import MeanAndMax
from paramserver.config import TableSpec, optimizer_spec
from paramserver.errors import Moved, NotReady, ParamserverError, Quarantined, Rejected
from paramserver.shard.compression.shadows import SliceShadows
from paramserver.shard.compression.slices import SliceCodec
from paramserver.shard.dedup import DedupLog
from paramserver.shard.dense.sums import StepSums
from paramserver.shard.jobs import Job
from paramserver.shard.memory import ArrayPool
from paramserver.shard.replication.messages import DedupEntry, EntryKind
from paramserver.shard.rows.partition import RowMemory, RowPartition
from paramserver.shard.slice import DEMOTED, Slice
from paramserver_kernels.optimizer import OptimizerSpec

log = logging.getLogger(__name__)

SUBTRACT = OptimizerSpec("sgd")
"""Plain SGD, used at learning rate 1 to subtract pushed values from non-trainable state."""


class TableReplication(Protocol):
    """The interface through which a shard replicates a table's slices."""

    transferred: int
    """Running count of the bytes that slow replication transfers have moved."""
    has_backups: bool
    """True if the table has more than one replica. Otherwise replication only serves to move slices."""

    def record(self, slices: Iterable[Slice], entry: DedupEntry | None) -> None:
        """Append a change to the slices' replication logs; ``entry`` is None for a BSP step."""

    def replays_updates(self, slice_: Slice) -> bool:
        """Return True if a slice's successor may be sent an update's input instead of its result."""

    def has_successor(self, slices: Iterable[Slice]) -> bool:
        """Return True if a slice has a backup or a joining replica; raise `Moved` if one was lost."""

    def commit_condition(self, slices: Sequence[Slice]) -> Callable[[], bool]:
        """Return a predicate that is True once the slices' current changes are committed.

        The predicate raises `Moved` if this peer is no longer a slice's primary.
        """

    def confirm_condition(self, slices: Sequence[Slice]) -> Callable[[], bool]:
        """Return a predicate that is True once the slices' current changes are committed.

        Unlike that of `commit_condition`, it also waits for proof that this peer is still the primary.
        """

    def has_read_lease(self, slices: Sequence[Slice]) -> bool:
        """Return True if this peer holds read leases for all ``slices``, and so may serve pulls."""


class ShardTable:
    """The slices of one table of which this shard is the primary.

    Attributes:
        has_steps: True for a BSP table.
        bounds: Element offsets of all slices; slice ``i`` is ``bounds[i]:bounds[i + 1]``.
        slices: This shard's slices by index.
        blocked: The slices whose complete BSP step waits for its norm, or for the commit of the
            previous step.
        staleness: The staleness of the pushes, in updates.
        applied: The number of pushes applied.
        duplicates: The number of pushes ignored as duplicates.
        rejected: The number of pushes that were non-finite or failed while being applied.
    """

    def __init__(
        self, name: str, spec: TableSpec, attempt: int, memory: RowMemory | None = None
    ) -> None:
        self.memory = memory or RowMemory()
        self.name = name
        self.label = f"table {name!r}"
        self.spec = spec
        self.attempt = attempt
        self.has_steps = spec.consistency == "bsp"
        self.has_plain_updates = not (
            self.has_steps or spec.state or spec.rows or spec.optimizer.phases
        )
        """True if each push is one call of the optimizer for a whole slice."""
        self.bounds = spec.bounds
        self.codec = SliceCodec(spec) if spec.compression is not None else None
        # A table of deltas takes a share of the memory for shadows only from its first compressed pull.
        self.has_shadows = self.codec is not None and not spec.has_compressed_deltas
        self.optimizer = optimizer_spec(spec.optimizer)
        self.optimizers: tuple[OptimizerSpec, ...] = ()
        """The optimizers that this table's jobs use; none if updates are averaged."""
        if spec.combine == "update" and spec.size:
            self.optimizers = (self.optimizer, SUBTRACT) if spec.state else (self.optimizer,)
        self.slices: dict[int, Slice] = {}
        self.blocked: dict[int, Slice] = {}
        self.buffers = ArrayPool()
        self.gradients = ArrayPool(math.inf)
        """Allocates the gradients and pushes that are kept until the backups have replayed them."""
        self.dedup = DedupLog()
        self.replication: TableReplication | None = None
        """The object that replicates the slices, or None if the shard runs without a replicator."""
        self.in_transition = False
        """True while a replica of any of the table's slices is catching up, so a handoff may follow."""
        self.replicas_here = 1
        """The number of the table's slices of which this shard is the primary or a backup."""
        self.staleness = MeanAndMax()
        self.applied = 0
        self.duplicates = 0
        self.rejected = 0
        self.stopped: Rejected | None = None
        """The error that made the table read-only, if any."""
        self.restoring = False
        """True if slices without weights get them from the storage, not from a client."""
        self.restore_error: ParamserverError | None = None
        """Why the last attempt to read slices from the storage failed."""
        self.restored_rows = 0
        """The number of rows read from the storage, which shows progress within a large slice."""
        self.awaited_updates: list[int] = []
        """The update counts at which checkpoints in progress are going to pin the slices."""
        self.update_limit: int | None = None
        """During a shutdown, the number of updates after which a slice accepts no more pushes."""

    def __repr__(self) -> str:
        return f"<ShardTable {self.name}: {len(self.slices)} of {len(self.bounds) - 1} slices>"

    @property
    def step(self) -> int:
        """The lowest BSP step among this shard's slices."""
        return min((slice_.step for slice_ in self.slices.values()), default=0)

    @property
    def serves_uncommitted(self) -> bool:
        """True if BSP workers may be given weights that are not committed yet, as in an early reply.

        This requires two retained steps, which a table with one replica does not keep. It is also
        turned off while a handoff may follow, because the workers would have to recompute the step
        that the new primary lacks.
        """
        has_backups = self.replication is None or self.replication.has_backups
        return self.has_steps and has_backups and not self.in_transition

    def transferred(self) -> int:
        """Return a running count of the bytes that slow transfers to the backups have moved.

        A request that waits for a commit watches this count, and does not time out while it grows.
        """
        return self.replication.transferred if self.replication is not None else 0

    def replays_updates(self, slice_: Slice) -> bool:
        """Return True if a slice's backup may replay updates instead of receiving their results.

        The primary must then keep each step's gradient, or each delta, in order to send it to the
        backup.
        """
        return self.replication is not None and self.replication.replays_updates(slice_)

    def shares_state(self, slice_: Slice) -> bool:
        """Return True if a backup on this host may keep a slice's optimizer state without a copy.

        Each BSP step then writes the state to new arrays, which are in shared memory.
        """
        has_backups = self.replication is not None and self.replication.has_backups
        return self.buffers.shared and has_backups and not self.replays_updates(slice_)

    def add_slice(self, index: int, chain_version: int) -> None:
        """Add an uninitialized slice, or update the chain version of an existing one."""
        slice_ = self.slices.get(index)
        if slice_ is not None:
            slice_.chain_version = chain_version
            return
        self.slices[index] = self.new_slice(index, chain_version)
        if self.spec.rows:
            self.slices[index].rows = RowPartition(self.spec, self.memory)
        if self.codec is not None:
            self.slices[index].shadows = SliceShadows(self.codec, index)

    def new_slice(self, index: int, chain_version: int) -> Slice:
        """Return an uninitialized dense slice, without adding it to the table."""
        size = self.bounds[index + 1] - self.bounds[index]
        name = f"{self.name}/{index}"
        sums = StepSums(size, self.spec.combine, clips=self.spec.optimizer.clips)
        return Slice(name, index, size, chain_version, self.buffers, sums, has_steps=self.has_steps)

    def remove_slice(self, index: int) -> None:
        """Remove a slice, its partial sums and its deduplication records."""
        slice_ = self.slices.pop(index)
        slice_.sums.reset()
        self.blocked.pop(index, None)
        self.dedup.drop(index)

    def discard_sums(self) -> None:
        """Free the gradient sums of all unfinished BSP steps, because the table has stopped."""
        self.blocked.clear()
        for slice_ in self.slices.values():
            slice_.sums.reset()

    def holds(self, slice_: Slice) -> bool:
        """Return True if ``slice_`` is still the object with which this shard serves that slice.

        The result is False if the shard has lost the slice, even if it has regained the slice since.
        """
        return self.slices.get(slice_.index) is slice_

    def raise_if_moved(self, slices: Iterable[Slice]) -> None:
        """Raise `Moved` if this shard has lost one of the slices."""
        for slice_ in slices:
            if not self.holds(slice_) or slice_.chain_version == DEMOTED:
                raise Moved(
                    f"this peer is no longer the primary of slice {slice_.name}",
                    table=self.name,
                    index=slice_.index,
                    chain_version=-1,
                )

    def trainable_size(self, index: int, size: int) -> int:
        """Return the trainable weights among ``size`` elements from the start of slice ``index``.

        They precede non-trainable state. A burst treats the whole table as its first slice.
        """
        trainable = self.spec.size - self.spec.state
        return min(max(trainable - self.bounds[index], 0), size)

    def trainable_ranges(self, slice_: Slice) -> list[tuple[int, int]]:
        """Return the ``(start, stop)`` ranges within a slice that its next update optimizes."""
        size = self.trainable_size(slice_.index, slice_.size)
        offset = self.bounds[slice_.index]
        phase = self.spec.optimizer.phase_at(slice_.n)
        if phase is None or phase.trainable is None:
            return [(0, size)] if size else []
        ranges = ((max(a - offset, 0), min(b - offset, size)) for a, b in phase.trainable)
        return [(start, stop) for start, stop in ranges if start < stop]

    @property
    def is_whole(self) -> bool:
        """True if this shard is the primary of every slice of the table."""
        return len(self.slices) == len(self.bounds) - 1

    def quarantine(self, error: Exception | None) -> ParamserverError:
        """Make the table read-only, because ``error`` may have left it partially updated.

        Returns the `Quarantined` error to report to the client.
        """
        log.error("table %r is quarantined and accepts no more updates", self.name, exc_info=error)
        self.stopped = Quarantined(
            f"table {self.name!r} is quarantined because an update raised {type(error).__name__}: "
            f"{error}; its weights can still be pulled: copy them to a new table, and check the "
            "shard's log"
        )
        return self.stopped.copy()

    def raise_if_stopped(self) -> None:
        """Raise the error that made this table stop accepting updates, if there is one."""
        if self.stopped is not None:
            raise self.stopped.copy()

    def raise_if_paused(self, updates: int) -> None:
        """Reject a push with `NotReady` if the shards are shutting down and accept no more updates.

        ``updates`` is the slice's current number of updates. A push beyond the limit for the shutdown
        would be acknowledged, but would be missing from the table's last checkpoint.
        """
        if self.update_limit is not None and updates >= self.update_limit:
            raise NotReady(f"table {self.name!r} accepts no pushes: its shards are shutting down")

    def raise_if_restoring(self, slices: Iterable[Slice]) -> None:
        """Reject a request with `NotReady` if one of its slices is still loading from a checkpoint."""
        if self.restoring and any(slice_.current is None for slice_ in slices):
            raise NotReady(f"table {self.name!r} is being restored from its checkpoint: retry")

    def raise_if_versioned(self) -> None:
        """Raise `Rejected` if the table's weights may change only by being published."""
        if self.spec.is_versioned:
            raise Rejected(f"table {self.name!r} is versioned: call publish() to change it")

    def require_steps(self) -> None:
        """Check that a request may name a step, and raise `Rejected` if the table does not use BSP."""
        if not self.has_steps:
            raise Rejected(f"table {self.name!r} is not BSP and has no steps: omit the step")


def require_writable(table: ShardTable, slices: Iterable[Slice]) -> None:
    """Check that the ``slices`` of a table can be updated, and raise an error if they cannot.

    They cannot if an earlier error has stopped the table, or if a slice has no weights yet.
    """
    table.raise_if_stopped()
    for slice_ in slices:
        if slice_.current is None:
            table.raise_if_restoring([slice_])
            raise Rejected(f"slice {slice_.name} is not initialized yet")


def record_vectors(table: ShardTable, slice_: Slice) -> None:
    """Append a change of a slice's solver vectors to its replication log."""
    if table.replication is not None:
        table.replication.record(
            [slice_], DedupEntry("", 0, slice_.vectors.revision, kind=EntryKind.VECTORS_CHANGED)
        )


class Work:
    """A unit of work on a table's slices, executed in submission order; see `may_overtake`.

    The event loop calls `prepare`, the returned job runs on any thread, and the event loop then
    calls `finish` or `fail`. By default the job is empty, so the work only waits for its turn.

    Attributes:
        retry_on_oom: True if the job is retried when memory runs out, blocking later work on its
            table.
        wakes_waiters: False if no request can be waiting for the result.
    """

    retry_on_oom: ClassVar[bool] = False

    def __init__(self, table: ShardTable, slices: Iterable[Slice]) -> None:
        """Create work that changes ``slices``, after checking that they can be updated."""
        require_writable(table, slices)
        self.table = table
        self.wakes_waiters = True

    def may_overtake(self, earlier: Work) -> bool:
        """Return True if this work may run before ``earlier``, which is queued for the same table.

        The applier asks this only about work that has not started.
        """
        return False

    def prepare(self) -> Job:
        """Return the job to run, based on the slices' current state.

        Raises:
            OutOfMemory: An allocation failed; nothing was changed.
        """
        return Job(())

    def finish(self, job: Job) -> None:
        """Publish the job's results."""

    def fail(self, error: Exception) -> ParamserverError:
        """Roll the work back, and return the error to report to the client."""
        assert isinstance(error, Rejected)
        return error.copy()
