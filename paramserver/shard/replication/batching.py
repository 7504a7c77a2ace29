"""Builds the messages that bring the next replica in a slice's chain up to date. No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import NamedTuple

from paramserver.base import Clock, Floats
from paramserver.cluster import ChangeBatch
from paramserver.errors import ParamserverError
from paramserver.shard.dedup import DedupLog
from paramserver.shard.dense.pushes import SequencedPush
from paramserver.shard.dense.steps import StepWork
from paramserver.shard.jobs import Job
from paramserver.shard.replication.messages import (
    DedupEntry,
    EntryKind,
    SliceBatch,
    StepUpdate,
    VectorsState,
)
from paramserver.shard.replication.replay import count_updates, pushes_of
from paramserver.shard.replication.rows import OutgoingRows, export_rows
from paramserver.shard.replication.slice_replica import Change, SliceReplica
from paramserver.shard.slice import RETAINED_STEPS, LastUpdate, Slice, SliceState, Weights
from paramserver.shard.table import ShardTable, Work
from paramserver.shard.vectors.store import SliceVectors

MAX_BODY_BYTES = 8 * 1024 * 1024
"""Payload size in bytes after which no further slice is added to a message."""
STEP_CHARGE = 4
"""A step that is to be replayed counts as this many times its size toward `MAX_BODY_BYTES`.

The worker beside the backup waits for the step, and can use each slice as soon as it has arrived.
"""
MAX_ENTRIES = 2048
"""Number of deduplication entries after which no further slice is added to a message."""
MAX_CHANGES_BYTES = 768 << 10
"""The maximum estimated size, in bytes, of the list of changes in a batch.

A longer list might not fit in a message, so a snapshot is sent instead.
"""
CHANGE_BYTES = 16
"""The estimated bytes of one change in a message.

A change that has a `DedupEntry` takes twice as much, plus the length of its worker's name.
"""


class OutgoingBatch(NamedTuple):
    """A batch for one slice, ready to send.

    The transport reads the arrays without copying them, while the slice goes on being updated. As long
    as ``body`` refers to the optimizer state, an update copies that state before it writes. The
    successor therefore never receives a mixture of two versions.

    Attributes:
        local: The sending replica.
        batch: The batch as the chain state machine issued it.
        message: The batch in wire format.
        body: The payload arrays, until `complete` is called.
        primary: The slice, if this peer was its primary when the batch was built.
        weights: The weights that the successor has once it has the batch, if the batch changes them.
        rows: The rows, if ``message`` has any.
        decoded: The number of elements that the successor has to decode.
    """

    local: SliceReplica
    batch: ChangeBatch[Change]
    message: SliceBatch
    body: list[Floats]
    primary: Slice | None = None
    weights: Weights | None = None
    rows: OutgoingRows | None = None
    decoded: int = 0

    def complete(self, *, acked: bool) -> None:
        """Finish sending the batch: record whether the successor acknowledged it, and drop its data.

        If the batch was acknowledged, a primary also commits the weights that the batch carried.
        """
        replica = self.local.replica
        self.body.clear()
        if acked:
            replica.on_ack(self.batch)
        else:
            replica.on_failure(self.batch)
        if self.rows is not None and self.rows.pinned is not None:
            self.rows.pinned.release()
        if self.message.update is not None and not acked:
            self.local.discard_update()  # the successor may be unable to reproduce its result
        if self.primary is None:
            self.local.trim()
            return
        if acked and self.weights is not None and replica.commit_index == self.batch.last_index:
            self.primary.committed = self.weights
            self.local.trim()
        elif acked:
            self.local.commit()  # a new primary's first batch need not contain weights

    def charge(self) -> tuple[int, int]:
        """Return the batch's cost in bytes and in log entries, which limits the batches per message.

        The limits are `MAX_BODY_BYTES` and `MAX_ENTRIES`.
        """
        # The successor reports no progress while it decodes, and top-k data can grow a thousandfold.
        # So each element to decode is charged at least 4 bits.
        size = max(sum([array.nbytes for array in self.body]), self.decoded // 2)
        entries = len(self.message.dedup) + len(self.message.changes) + len(self.message.skips)
        step = self.message.update
        if isinstance(step, StepUpdate):
            size = size * STEP_CHARGE
            entries = entries + len(step.encoded) + len(step.used or ())
        if self.rows is not None:
            size = size + self.rows.nbytes
            entries = entries + len(self.rows.inline)
        return size, entries


class BuildBatchesWork(Work):
    """Work that builds the next batches for slices of which this peer is the primary.

    It goes through the applier's queue like an update, so it never sees a slice in the middle of one.
    """

    def __init__(self, table: ShardTable, slices: Sequence[SliceReplica], clock: Clock) -> None:
        self.table = table
        self.wakes_waiters = False
        self.batches: list[OutgoingBatch] = []
        self._slices = slices
        self._clock = clock

    def may_overtake(self, earlier: Work) -> bool:
        """Return True if ``earlier`` is a push or a step that updates none of this work's slices.

        A large push arrives as many requests, each for different slices. If this work waited for all
        of them, the first slices would be replicated and acknowledged long after their update. It
        does wait for pushes to its own slices, so that a single batch covers them all.
        """
        if isinstance(earlier, StepWork):
            return not any(earlier.closes(local.primary) for local in self._slices)
        if not isinstance(earlier, SequencedPush):
            return False
        updated = set(earlier.new)
        return not any(local.primary in updated for local in self._slices)

    def prepare(self) -> Job:
        """Build the batches and return an empty job."""
        primaries = [local for local in self._slices if local.primary is not None]
        self.batches = build_batches(primaries, self._clock(), self.table.dedup)
        return Job(())

    def fail(self, error: Exception) -> ParamserverError:
        """Discard the batches; later batches will resend their changes."""
        for outgoing in self.batches:
            outgoing.complete(acked=False)
        assert isinstance(error, ParamserverError)
        return error.copy()


def build_batches(
    slices: Iterable[SliceReplica], now: float, dedup: DedupLog | None = None
) -> list[OutgoingBatch]:
    """Return the next batches of as many of ``slices`` as fit in one message.

    For primaries, ``dedup`` is their table's log, and no update of theirs may be running.
    """
    batches: list[OutgoingBatch] = []
    size = entries = 0
    for local in slices:
        if size >= MAX_BODY_BYTES or entries >= MAX_ENTRIES:
            break
        if (issued := local.replica.next_batch(now)) is not None:
            batches.append(_build(local, issued, dedup if local.primary is not None else None))
            more_bytes, more_entries = batches[-1].charge()
            size = size + more_bytes
            entries = entries + more_entries
    return batches


def _build(
    local: SliceReplica, issued: ChangeBatch[Change], dedup: DedupLog | None
) -> OutgoingBatch:
    """Return the message and the payload with which the batch ``issued`` is sent to the successor.

    If the successor can replay the batch's updates, the payload is their input.
    Otherwise it consists of the weights, optimizer state, rows and vectors that have changed.
    """
    source = local.state
    batch = _sendable(issued)
    if (last := _only_update(source, batch)) is not None:
        message = _to_message(local, batch, [], 0, source, None)._replace(update=last.update)
        decoded = source.weights.array.size * len(last.update.encoded)
        body = [*last.payload]
        return OutgoingBatch(
            local, issued, message, body, local.primary, source.current, None, decoded
        )
    body = []
    entries = []
    weights = source.current if _needs_weights(batch) else None
    is_idle = batch.prev_index is not None and 0 < count_updates(batch.changes) <= source.idle
    if weights is not None and not is_idle:
        previous = source.previous[: _previous_needed(batch)]
        body = [weights.array, *source.share_state(), *(version.array for version in previous)]
    if batch.prev_index is None:
        entries = local.dedup.entries(0) if dedup is None else dedup.entries(local.index)
    vectors, ranges = _vector_delta(source.vectors, batch)
    rows = _row_delta(source, issued) if body else None
    message = _to_message(local, batch, entries, len(body), source, vectors, rows)
    if is_idle:
        message = message._replace(is_idle=True)
    return OutgoingBatch(local, issued, message, [*body, *ranges], local.primary, weights, rows)


def build_heartbeats(slices: Iterable[SliceReplica], now: float) -> list[OutgoingBatch]:
    """Return empty batches that renew the read leases of a stopped table.

    A stopped table still serves pulls, which requires the lease. Pending changes are not sent,
    because the error that stopped the table may have left the optimizer state partially updated.
    """
    heartbeats = []
    for local in slices:
        batch = local.replica.next_heartbeat(now)
        if batch is not None:
            message = _to_message(local, batch, [], 0, local.backup, None)
            heartbeats.append(OutgoingBatch(local, batch, message, []))
    return heartbeats


def _sendable(batch: ChangeBatch[Change]) -> ChangeBatch[Change]:
    """Return a batch of changes to replicate, or a full snapshot if they exceed one message.

    That many changes can accumulate while a slow first snapshot is being sent. Such a snapshot still
    carries only the rows that have changed, because all rows might take as long again.
    """
    size = sum([2 * CHANGE_BYTES + len(c.worker) if c else CHANGE_BYTES for c in batch.changes])
    return batch if size <= MAX_CHANGES_BYTES else replace(batch, prev_index=None, changes=())


def _only_update(source: SliceState, batch: ChangeBatch[Change]) -> LastUpdate | None:
    """Return the slice's latest step or deltas if ``batch`` has no other updates, else None.

    The batch may also contain evictions, which do not change the weights.
    """
    applied = source.last_update
    if applied is None or any(
        c is not None and c.kind is EntryKind.VECTORS_CHANGED for c in batch.changes
    ):
        return None
    count = count_updates(batch.changes)
    return applied.newest(count) if 0 < count <= pushes_of(applied.update) else None


def _needs_weights(batch: ChangeBatch[Change]) -> bool:
    """Return True if a batch is a snapshot or contains a weight update."""
    return batch.prev_index is None or count_updates(batch.changes) > 0


def _previous_needed(batch: ChangeBatch[Change]) -> int:
    """Return the number of previous BSP steps whose weights the successor may also lack."""
    return RETAINED_STEPS if batch.prev_index is None else max(batch.changes.count(None) - 1, 0)


def _row_delta(source: SliceState, batch: ChangeBatch[Change]) -> OutgoingRows | None:
    """Return the sparse table rows to send to the next replica with ``batch``, or None if dense."""
    if source.rows is None:
        return None
    lacks = None if batch.prev_index is None else count_updates(batch.changes)
    return export_rows(source.rows, lacks, has_steps=source.step > 0)


def _vector_delta(
    vectors: SliceVectors, batch: ChangeBatch[Change]
) -> tuple[VectorsState | None, Sequence[Floats]]:
    """Return the solver vectors to send to the next replica with ``batch``, with their metadata."""
    if batch.prev_index is None:
        return vectors.export(0) if vectors.revision else (None, ())
    for entry in batch.changes:
        if entry is not None and entry.kind is EntryKind.VECTORS_CHANGED:
            return vectors.export(entry.sequence)
    return None, ()


def _to_message(
    local: SliceReplica,
    batch: ChangeBatch[Change],
    dedup: list[DedupEntry],
    arrays: int,
    source: SliceState,
    vectors: VectorsState | None,
    rows: OutgoingRows | None = None,
) -> SliceBatch:
    header = local.index, batch.chain_version, batch.prev_index, batch.last_index
    return SliceBatch(
        *header,
        [*batch.changes],
        dedup,
        arrays,
        source.n,
        source.step,
        vectors,
        source.squares,
        None if rows is None else rows.describe(),
        skips=source.skips if _needs_weights(batch) else (),
    )
