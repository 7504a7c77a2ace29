"""Packing: what the successor of some slices lacks, as batches with their arrays. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from paramserver.base.arrays import Floats
from paramserver.base.clock import Clock
from paramserver.cluster.chain import Batch
from paramserver.errors import ParamserverError
from paramserver.replication.chained_slice import ChainedSlice, Change
from paramserver.shard.jobs import Job
from paramserver.shard.slice import Slice, Weights
from paramserver.shard.table import ShardTable, Work
from paramserver.shard.vectors import Vectors
from paramserver.wire.messages.replication import VECTORS, LedgerEntry, SliceBatch, VectorsCopy

LARGEST_BODY = 32 * 1024 * 1024
MAX_ENTRIES = 2048
"""Bytes of arrays, and entries of ledgers, after which a message takes no further slice."""


class OutgoingBatch(NamedTuple):
    """A batch that is ready to be sent, for which the versions in ``pinned`` keep their memory.

    These are versions of the slice that was ``served`` then, the newest first. It may have lent its
    ``state``.
    """

    copy: ChainedSlice
    batch: Batch[Change]
    message: SliceBatch
    body: Sequence[Floats]
    served: Slice | None = None
    pinned: Sequence[Weights] = ()
    state: tuple[Floats, ...] | None = None

    def end(self, *, answered: bool) -> None:
        """Note whether the successor has answered; show the version that all members hold now."""
        replica = self.copy.replica
        (replica.answered if answered else replica.failed)(self.batch)
        if self.served is None:
            return
        if answered and self.pinned and replica.settled == self.batch.number:
            self.served.show(self.pinned[0])
        for version in self.pinned:
            self.served.unpin(version)
        if self.state is not None:
            self.served.return_state(self.state)


class Room:
    """What a message has room for yet."""

    def __init__(self) -> None:
        self._bytes, self._entries = LARGEST_BODY, MAX_ENTRIES

    def __repr__(self) -> str:
        return f"<Room for {self._bytes} bytes, {self._entries} entries>"

    @property
    def is_left(self) -> bool:
        """True if a message may take one more slice."""
        return self._bytes > 0 and self._entries > 0

    def take(self, message: SliceBatch, body: Sequence[Floats]) -> None:
        """Count a slice."""
        self._bytes -= sum(array.nbytes for array in body)
        self._entries -= len(message.ledger) + len(message.changes)


class PackWork(Work):
    """Packs batches of slices that this peer serves, between two updates."""

    def __init__(self, table: ShardTable, copies: Iterable[ChainedSlice], clock: Clock) -> None:
        self.table = table
        self.notable = False
        self.parcels: list[OutgoingBatch] = []
        self._copies = copies
        self._clock = clock

    def begin(self) -> Job:
        """Pack the batches, which leaves nothing to compute."""
        room = Room()
        for copy in self._copies:
            if not room.is_left:
                break
            held = copy.served
            batch = copy.replica.next_batch(self._clock()) if held is not None else None
            if held is None or batch is None:
                continue
            pinned: list[Weights] = []
            state: tuple[Floats, ...] | None = None
            if held.current is not None and _brings_weights(batch):
                pinned = held.pin_newest(with_previous=_spans_steps(batch))
                state = held.lend_state()
            weights = [version.array for version in pinned]
            body = [*weights[:1], *(state or ()), *weights[1:]]
            ledger = self.table.ledger.entries(copy.index) if batch.after is None else []
            vectors, ranges = _vectors_of(held.vectors, batch)
            message = _message(copy, batch, ledger, len(body), held.n, held.step, vectors)
            body += ranges
            self.parcels.append(OutgoingBatch(copy, batch, message, body, held, pinned, state))
            room.take(message, body)
        return Job(())

    def finish(self, job: Job) -> None:
        """Do nothing: the parcels are ready."""

    def fail(self, error: Exception) -> ParamserverError:
        """Give the batches up: later ones bring their changes."""
        for parcel in self.parcels:
            parcel.end(answered=False)
        assert isinstance(error, ParamserverError)
        return error.copy()


def pack_backups(copies: Iterable[ChainedSlice], now: float) -> list[OutgoingBatch]:
    """Return batches of slices of which this peer is a backup."""
    parcels: list[OutgoingBatch] = []
    room = Room()
    for copy in copies:
        if not room.is_left:
            break
        backup, batch = copy.backup, copy.replica.next_batch(now)
        if batch is None:
            continue
        body = [*backup.arrays] if _brings_weights(batch) else []
        backup.shared |= bool(body)
        if body and backup.previous is not None and _spans_steps(batch):
            body.append(backup.previous)
        ledger = backup.ledger.entries(0) if batch.after is None else []
        vectors, ranges = _vectors_of(backup.vectors, batch)
        message = _message(copy, batch, ledger, len(body), backup.n, backup.step, vectors)
        body += ranges
        parcels.append(OutgoingBatch(copy, batch, message, body))
        room.take(message, body)
    return parcels


def pack_questions(copies: Iterable[ChainedSlice], now: float) -> list[OutgoingBatch]:
    """Return batches without changes, of slices whose table takes no more updates.

    Its weights can still be pulled, and for that the chain has to confirm the chain version. The changes
    that wait stay here: the error that stopped the table may have left the optimizer's state half
    changed.
    """
    return [
        OutgoingBatch(copy, batch, _message(copy, batch, [], 0, 0, 0, None), ())
        for copy in copies
        if (batch := copy.replica.next_question(now)) is not None
    ]


def _brings_weights(batch: Batch[Change]) -> bool:
    """Return True if a batch has more than evictions."""
    changed = any(entry is None or entry.sequence >= 0 for entry in batch.changes)
    return batch.after is None or changed


def _spans_steps(batch: Batch[Change]) -> bool:
    """Return True if the successor may lack the weights of the step before, too."""
    return batch.after is None or batch.changes.count(None) > 1


def _vectors_of(
    vectors: Vectors, batch: Batch[Change]
) -> tuple[VectorsCopy | None, Sequence[Floats]]:
    """Return what the successor may lack of a slice's vectors, and their ranges."""
    if batch.after is None:
        return vectors.copy(0) if vectors.change else (None, ())
    for entry in batch.changes:
        if entry is not None and entry.sequence == VECTORS:
            return vectors.copy(entry.acknowledged_below)
    return None, ()


def _message(
    copy: ChainedSlice,
    batch: Batch[Change],
    ledger: list[LedgerEntry],
    arrays: int,
    n: int,
    step: int,
    vectors: VectorsCopy | None,
) -> SliceBatch:
    numbers = copy.index, batch.chain_version, batch.after, batch.number
    return SliceBatch(*numbers, [*batch.changes], ledger, arrays, n, step, vectors)
