"""One replica's rows of one slice, with their recent versions. No I/O.

Rows are updated in place. Each update leaves an undo log, the records as they were before, from which
readers reconstruct an earlier version, and a redo log, which is all that backups are sent.
"""

from __future__ import annotations

import math
import weakref
from collections import deque
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from paramserver.base.arrays import Floats
from paramserver.config.spec.rows import Keys, RowBlock, RowsSpec, merge_blocks
from paramserver.config.spec.table import TableSpec
from paramserver.errors import ShardFull
from paramserver.shard.rows.index import Slots
from paramserver.shard.rows.store import Mask, RowStore, is_absent

COUNTER_WIDTH = 2
"""The columns of a candidate's record: its number of sightings, and a stamp."""
STAMP_MASK, STAMP_EXPONENT = (1 << 28) - 1, 3 << 28
"""A stamp is an update count in the low bits of a record's last column, which stays a normal float."""
MAX_BACKLOG_BYTES = 64 << 20
"""The most bytes of logs that a slice keeps only for its successor, which else gets a snapshot."""
MIN_SWEEP, SWEEP_RATE = 256, 8
"""The slots that an update examines for expired rows: a minimum, and how many per row it writes."""


def store_widths(spec: TableSpec) -> list[int]:
    """Return the columns of each store: the sparse tables, then their admission counters."""
    tables = [rows for _, rows in spec.sparse_tables]
    return [t.width for t in tables] + [COUNTER_WIDTH for t in tables if t.admit_after > 1]


def stamp(records: Floats, n: int) -> None:
    """Note in records that they were written by the update that brought the count to ``n``."""
    records.view(np.uint32)[:, -1] = n & STAMP_MASK | STAMP_EXPONENT


def ages(records: Floats, n: int) -> Slots:
    """Return the updates that have passed since stamped records were written, at count ``n``."""
    return (n - records.view(np.uint32)[:, -1].astype(np.intp)) & STAMP_MASK


def lacks_row(spec: RowsSpec, records: Floats, n: int, grace: int = 0) -> Mask:
    """Mark the records at update count ``n`` that are absent, or had expired ``grace`` updates before.

    Expiry is decided here, so it does not matter when each replica frees an expired row.
    """
    absent = is_absent(records)
    if spec.expire_after is None:
        return absent
    return absent | (ages(records, n) >= spec.expire_after + grace)


class RowMemory:
    """The memory of all rows on one shard, in primaries and backups.

    Args:
        shard: The shard's name, for errors.
        limit: ``cluster.shard_memory`` in bytes.

    Attributes:
        dense: The bytes that the shard's dense weights take of the limit.
    """

    def __init__(self, shard: str = "this shard", limit: float = math.inf) -> None:
        self.shard = shard
        self.limit = limit
        self.dense = 0
        self.partitions = weakref.WeakSet[RowPartition]()

    @property
    def used(self) -> int:
        """The bytes of the rows and of the dense weights."""
        return self.dense + sum([partition.nbytes for partition in self.partitions])

    def has_room(self, size: int, *, margin: float = 0.0) -> bool:
        """Return True if new rows of ``size`` bytes fit in the limit and this fraction more.

        Tentative replicas do not count: they are refused instead, once `used` reaches the limit.
        """
        if not size:
            return True
        held = sum([partition.nbytes for partition in self.partitions if not partition.tentative])
        return self.dense + held + size <= self.limit * (1 + margin)

    def require_room(self, table: str, size: int, *, margin: float = 0.0) -> None:
        """Raise `ShardFull` unless the shard `has_room`."""
        if not self.has_room(size, margin=margin):
            raise ShardFull(
                f"{self.shard} has no room for new rows of table {table!r}: it holds "
                f"{self.used / 2**20:,.1f} of {self.limit / 2**20:,.1f} MiB; add a shard, raise its "
                "cluster.shard_memory, or set admit_after or expire_after"
            )


class LoggedUpdate(NamedTuple):
    """The records that one update changed, as one block per store.

    Attributes:
        before: The undo log.
        after: The redo log; None if the update came with a snapshot.
        nbytes: The size of both.
    """

    before: Sequence[RowBlock]
    after: Sequence[RowBlock] | None
    nbytes: int


class RowPartition:
    """One slice's rows, from all of the sparse tables in a `TableSpec`.

    Args:
        spec: The table.
        memory: The shard's memory, which counts this partition for as long as it exists.

    Attributes:
        tables: The sparse tables, in the order of `TableSpec.sparse_tables`.
        stores: The records, in the order of `store_widths`.
        n: The number of updates applied.
        log: The latest updates, oldest first; the last one brought the count to ``n``.
        tentative: True while it is a snapshot that is arriving, or belongs to a joining replica.
    """

    def __init__(self, spec: TableSpec, memory: RowMemory) -> None:
        self.tables = [rows for _, rows in spec.sparse_tables]
        self.stores = [*map(RowStore, store_widths(spec))]
        self.n = 0
        self.log: deque[LoggedUpdate] = deque()
        self.snapshots: list[RowSnapshot] = []
        self.tentative = False
        self._log_bytes = 0
        memory.partitions.add(self)

    def __repr__(self) -> str:
        return f"<RowPartition of {self.counts} rows, n={self.n}, {len(self.log)} logged>"

    @property
    def widths(self) -> list[int]:
        """The columns of each store."""
        return [store.width for store in self.stores]

    @property
    def counts(self) -> list[int]:
        """The number of rows of each sparse table, including expired ones that are not freed yet."""
        return [len(store) for store in self.stores[: len(self.tables)]]

    @property
    def nbytes(self) -> int:
        """The bytes of the keys, records and index of all rows and counters."""
        return sum([len(store) * store.row_bytes for store in self.stores])

    @property
    def table_bytes(self) -> list[int]:
        """The part of `nbytes` of each sparse table, with its counters."""
        sizes = iter([len(store) * store.row_bytes for store in self.stores])
        rows = [next(sizes) for _ in self.tables]
        pairs = zip(rows, self.tables, strict=True)
        return [size + (next(sizes) if table.admit_after > 1 else 0) for size, table in pairs]

    def read(self, store: int, keys: Keys, n: int) -> Floats:
        """Return the records of ascending keys at update count ``n``, which `log` must reach."""
        records = self.stores[store].take(self.stores[store].find(keys))
        for age in range(1, self.n - n + 1):
            _undo(keys, records, self.log[-age].before[store])
        return records

    def load(self, store: int, block: RowBlock) -> None:
        """Store records from a snapshot or a checkpoint; raises like `RowStore.reserve`."""
        self.stores[store].write(block, self.stores[store].find(block.keys))

    def restore(self, n: int, undo: Sequence[Sequence[RowBlock]] = ()) -> None:
        """Set the update count of the loaded rows, and the undo logs of the last updates."""
        self.n = n
        for before in undo:
            self._append(before, None)

    def apply(self, after: Sequence[RowBlock], found: Sequence[tuple[Slots, Floats]]) -> None:
        """Apply the next update.

        Args:
            after: The new records, one block per store.
            found: For each store, the slots of those keys and their current records.
        """
        before = []
        for store, block, (slots, records) in zip(self.stores, after, found, strict=True):
            before.append(RowBlock(block.keys, records))
            if len(slots):
                store.write(block, slots, records)
        self.n += 1
        self._append(before, after)
        if self.snapshots:
            self.snapshots[-1].record(before)
        for index, table in enumerate(self.tables):
            if table.expire_after is not None:
                self._sweep(
                    index, table.expire_after, MIN_SWEEP + SWEEP_RATE * len(after[index].keys)
                )

    def redo(self, after: Sequence[RowBlock]) -> None:
        """Apply the next update on a backup, from the primary's redo log."""
        slots = [store.find(block.keys) for store, block in zip(self.stores, after, strict=True)]
        self.apply(after, [(s, store.take(s)) for store, s in zip(self.stores, slots, strict=True)])

    def _append(self, before: Sequence[RowBlock], after: Sequence[RowBlock] | None) -> None:
        size = sum([block.nbytes for block in before]) * (1 if after is None else 2)
        self.log.append(LoggedUpdate(before, after, size))
        self._log_bytes += size

    def _sweep(self, index: int, expire_after: int, slots: int) -> None:
        """Free some rows that have expired in every version that can still be read."""
        oldest = min([self.n - len(self.log), *(one.expired_at for one in self.snapshots)])
        age = expire_after + self.n - oldest
        self.stores[index].sweep(slots, lambda records: ages(records, self.n) >= age)

    def trim(self, readable: int, unacknowledged: int) -> None:
        """Shorten the log.

        Args:
            readable: The number of latest updates that readers may have to undo.
            unacknowledged: The number of latest updates that the successor may lack.
        """
        while len(self.log) > readable and (
            len(self.log) > unacknowledged or self._log_bytes > MAX_BACKLOG_BYTES
        ):
            self._log_bytes -= self.log.popleft().nbytes

    def pin(self, undone: int = 0) -> RowSnapshot:
        """Keep the current version readable, without copying it, until the snapshot is released.

        Args:
            undone: The number of latest updates in `log` that the snapshot's reader may undo. Rows that
                have expired in those are part of the snapshot.
        """
        self.snapshots.append(RowSnapshot(self, undone))
        return self.snapshots[-1]


class RowSnapshot:
    """The rows of a partition at update count ``n``; see `paramserver.shard.rows.scan`.

    It keeps the old record of each row that changes until the next snapshot is taken. So it never
    outgrows the partition, and the many snapshots with which a checkpoint begins cost no more than
    one.

    Attributes:
        sizes: The number of records in each store, including expired ones that were not freed yet.
        expired_at: The update count at which the rows that it leaves out had expired.
    """

    def __init__(self, partition: RowPartition, undone: int) -> None:
        self.partition = partition
        self.n = partition.n
        self.expired_at = self.n - undone
        self.sizes = [*map(len, partition.stores)]
        self._undo: list[list[RowBlock]] = [[] for _ in partition.stores]  # oldest first

    def record(self, before: Sequence[RowBlock]) -> None:
        """Add the undo log of a later update. Blocks of similar size merge, as in an LSM tree."""
        for blocks, block in zip(self._undo, before, strict=True):
            blocks.append(block)
            first, size = len(blocks) - 1, len(block.keys)
            while first and 2 * size >= len(blocks[first - 1].keys):
                first -= 1
                size += len(blocks[first].keys)
            blocks[first:] = [merge_blocks(blocks[first:])]

    def _changes(self, store: int) -> list[RowBlock]:
        """Return the undo logs of all updates since this version, oldest first."""
        snapshots = self.partition.snapshots
        return [block for one in snapshots[snapshots.index(self) :] for block in one._undo[store]]

    def keys(self, store: int) -> Keys:
        """Return a new array with the keys of all pinned rows, and others: repeated, in no order."""
        changed = [block.keys for block in self._changes(store)]
        keys = self.partition.stores[store].keys()
        return np.concatenate([keys, *changed]) if changed else keys

    def read(self, store: int, keys: Keys) -> RowBlock:
        """Return the pinned records of those ascending distinct keys that have a row."""
        partition = self.partition
        records = partition.read(store, keys, partition.n)
        for block in reversed(self._changes(store)):
            _undo(keys, records, block)
        if store < len(partition.tables):
            grace = self.n - self.expired_at
            present = ~lacks_row(partition.tables[store], records, self.n, grace)
        else:
            present = ~is_absent(records)
        return (
            RowBlock(keys, records) if present.all() else RowBlock(keys[present], records[present])
        )

    def release(self) -> None:
        """Unpin the version. Idempotent."""
        snapshots = self.partition.snapshots
        if self in snapshots:
            if position := snapshots.index(self):
                for earlier, own in zip(snapshots[position - 1]._undo, self._undo, strict=True):
                    earlier += own
            del snapshots[position]
            self._undo.clear()


def _undo(keys: Keys, records: Floats, before: RowBlock) -> None:
    """Replace the records of those ascending keys that an undo log has."""
    if len(keys):
        start, stop = before.keys.searchsorted(keys[0]), before.keys.searchsorted(keys[-1], "right")
        changed, values = before.part(int(start), int(stop))
        positions = keys.searchsorted(changed)
        wanted = keys.take(positions) == changed
        records[positions[wanted]] = values[wanted]
