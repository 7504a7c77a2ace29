"""Packing: what the successor of some slices lacks, as batches with their arrays. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from paramserver.base.arrays import Floats
from paramserver.base.clock import Clock
from paramserver.cluster.chain import Batch
from paramserver.errors import ParamserverError
from paramserver.replication.slice_replica import Change, SliceReplica
from paramserver.shard.jobs import Job
from paramserver.shard.slice import Slice, Weights
from paramserver.shard.table import ShardTable, Work
from paramserver.shard.vectors import Vectors
from paramserver.wire.messages.replication import (
    VECTORS_CHANGED,
    DedupEntry,
    SliceBatch,
    VectorsState,
)

MAX_BODY_BYTES = 32 * 1024 * 1024
MAX_ENTRIES = 2048
"""Bytes of arrays, and entries of ledgers, after which a message takes no further slice."""


class OutgoingBatch(NamedTuple):
    """A batch that is ready to be sent, for which the versions in ``pinned`` keep their memory.

    These are versions of the slice that was ``primary`` then, the newest first. It may have lent its
    ``state``.
    """

    chained: SliceReplica
    batch: Batch[Change]
    message: SliceBatch
    body: Sequence[Floats]
    primary: Slice | None = None
    pinned: Sequence[Weights] = ()
    state: tuple[Floats, ...] | None = None

    def complete(self, *, acked: bool) -> None:
        """Note whether the successor has answered; show the version that all members hold now."""
        replica = self.chained.replica
        (replica.on_ack if acked else replica.on_failure)(self.batch)
        if self.primary is None:
            return
        if acked and self.pinned and replica.commit_index == self.batch.last_index:
            self.primary.commit(self.pinned[0])
        for version in self.pinned:
            self.primary.unpin(version)
        if self.state is not None:
            self.primary.unpin_state(self.state)


class MessageBudget:
    """What a message has room for yet."""

    def __init__(self) -> None:
        self._bytes, self._entries = MAX_BODY_BYTES, MAX_ENTRIES

    def __repr__(self) -> str:
        return f"<Room for {self._bytes} bytes, {self._entries} entries>"

    @property
    def has_room(self) -> bool:
        """True if a message may take one more slice."""
        return self._bytes > 0 and self._entries > 0

    def consume(self, message: SliceBatch, body: Sequence[Floats]) -> None:
        """Count a slice."""
        self._bytes -= sum(array.nbytes for array in body)
        self._entries -= len(message.dedup) + len(message.changes)


class BuildBatchesWork(Work):
    """Packs batches of slices that this peer serves, between two updates."""

    def __init__(self, table: ShardTable, slices: Iterable[SliceReplica], clock: Clock) -> None:
        self.table = table
        self.wakes_waiters = False
        self.batches: list[OutgoingBatch] = []
        self._slices = slices
        self._clock = clock

    def prepare(self) -> Job:
        """Pack the batches, which leaves nothing to compute."""
        budget = MessageBudget()
        for chained in self._slices:
            if not budget.has_room:
                break
            slice_ = chained.primary
            batch = chained.replica.next_batch(self._clock()) if slice_ is not None else None
            if slice_ is None or batch is None:
                continue
            pinned: list[Weights] = []
            state: tuple[Floats, ...] | None = None
            if slice_.current is not None and _needs_weights(batch):
                pinned = slice_.pin_newest(with_previous=_needs_previous(batch))
                state = slice_.pin_state()
            weights = [version.array for version in pinned]
            body = [*weights[:1], *(state or ()), *weights[1:]]
            dedup = self.table.dedup.entries(chained.index) if batch.prev_index is None else []
            vectors, ranges = _vector_delta(slice_.vectors, batch)
            message = _to_message(chained, batch, dedup, len(body), slice_.n, slice_.step, vectors)
            body += ranges
            self.batches.append(OutgoingBatch(chained, batch, message, body, slice_, pinned, state))
            budget.consume(message, body)
        return Job(())

    def finish(self, job: Job) -> None:
        """Do nothing: the parcels are ready."""

    def fail(self, error: Exception) -> ParamserverError:
        """Give the batches up: later ones bring their changes."""
        for outgoing in self.batches:
            outgoing.complete(acked=False)
        assert isinstance(error, ParamserverError)
        return error.copy()


def build_backup_batches(slices: Iterable[SliceReplica], now: float) -> list[OutgoingBatch]:
    """Return batches of slices of which this peer is a backup."""
    batches: list[OutgoingBatch] = []
    budget = MessageBudget()
    for chained in slices:
        if not budget.has_room:
            break
        backup, batch = chained.backup, chained.replica.next_batch(now)
        if batch is None:
            continue
        body = [*backup.arrays] if _needs_weights(batch) else []
        backup.shared |= bool(body)
        if body and backup.previous is not None and _needs_previous(batch):
            body.append(backup.previous)
        dedup = backup.dedup.entries(0) if batch.prev_index is None else []
        vectors, ranges = _vector_delta(backup.vectors, batch)
        message = _to_message(chained, batch, dedup, len(body), backup.n, backup.step, vectors)
        body += ranges
        batches.append(OutgoingBatch(chained, batch, message, body))
        budget.consume(message, body)
    return batches


def build_heartbeats(slices: Iterable[SliceReplica], now: float) -> list[OutgoingBatch]:
    """Return batches without changes, of slices whose table takes no more updates.

    Its weights can still be pulled, and for that the chain has to confirm the chain version. The changes
    that wait stay here: the error that stopped the table may have left the optimizer's state half
    changed.
    """
    return [
        OutgoingBatch(chained, batch, _to_message(chained, batch, [], 0, 0, 0, None), ())
        for chained in slices
        if (batch := chained.replica.next_heartbeat(now)) is not None
    ]


def _needs_weights(batch: Batch[Change]) -> bool:
    """Return True if a batch has more than evictions."""
    changed = any(entry is None or entry.sequence >= 0 for entry in batch.changes)
    return batch.prev_index is None or changed


def _needs_previous(batch: Batch[Change]) -> bool:
    """Return True if the successor may lack the weights of the step before, too."""
    return batch.prev_index is None or batch.changes.count(None) > 1


def _vector_delta(
    vectors: Vectors, batch: Batch[Change]
) -> tuple[VectorsState | None, Sequence[Floats]]:
    """Return what the successor may lack of a slice's vectors, and their ranges."""
    if batch.prev_index is None:
        return vectors.export(0) if vectors.revision else (None, ())
    for entry in batch.changes:
        if entry is not None and entry.sequence == VECTORS_CHANGED:
            return vectors.export(entry.acknowledged_below)
    return None, ()


def _to_message(
    chained: SliceReplica,
    batch: Batch[Change],
    dedup: list[DedupEntry],
    arrays: int,
    n: int,
    step: int,
    vectors: VectorsState | None,
) -> SliceBatch:
    header = chained.index, batch.chain_version, batch.prev_index, batch.last_index
    return SliceBatch(*header, [*batch.changes], dedup, arrays, n, step, vectors)
