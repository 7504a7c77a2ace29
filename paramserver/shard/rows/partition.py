"""The rows that one replica holds of one slice, with their recent versions. No I/O.

Rows are updated in place, and each update leaves two logs. The *undo log* has the changed records as
they were before, so that readers can reconstruct an earlier version. The *redo log* has the new
records, and is what the backups receive.

Writing a million rows would block the event loop for a second, and the leader would take the shard for
dead. So a large update is *deferred*: it is logged at once, and written to the stores in chunks,
between other requests. Whatever needs the stores earlier calls `RowPartition.flush`, so deferring
never changes a result. The usual readers avoid that pause by waiting for the last chunk.
"""

from __future__ import annotations

import math
import weakref
from collections import deque
from collections.abc import Iterable, Sequence
from itertools import islice
from typing import NamedTuple

import numpy as np

from paramserver.base import Floats
from paramserver.config import Keys, RowBlock, RowsSpec, TableSpec, merge_blocks
from paramserver.errors import ShardFull
from paramserver.shard.rows.changes import ChangedKeys
from paramserver.shard.rows.index import Slots
from paramserver.shard.rows.store import Mask, RowStore, is_absent

COUNTER_WIDTH = 2
"""The number of columns in an admission counter, which tracks a key that has no row yet.

The columns are the number of updates that contained the key, and the `stamp` of the last such update.
"""
STAMP_MASK = (1 << 28) - 1
"""The bits of a record's last column that hold its *stamp*: the update count of its last write."""
STAMP_EXPONENT = 3 << 28
"""The fixed high bits of a stamp, which make the column a normal float32 and never NaN."""
MAX_BACKLOG_BYTES = 64 << 20
"""The most bytes of logs that a slice keeps only because its successor lacks them.

Older redo logs are merged, so that they contain each changed row about once.
"""
MAX_BACKLOG_UPDATES = 256
"""The most unmerged logs that a slice keeps only because its successor lacks them."""
MAX_TURN_BYTES = 4 << 20
"""The most bytes of rows that an update handles in one turn of the event loop; about 50 ms if new."""
MIN_SWEEP = 256
"""The number of slots that every update examines for expired rows."""
SWEEP_RATE = 8
"""The number of further slots that an update examines for each row that it writes."""


def fits_one_turn(size: int) -> bool:
    """Return True if ``size`` bytes of rows may be updated without yielding to the event loop."""
    return size <= MAX_TURN_BYTES


def store_widths(spec: TableSpec) -> list[int]:
    """Return the number of columns in each of a slice's row stores.

    There is one store for each sparse table, followed by a store of admission counters for each
    sparse table whose ``admit_after`` is above 1.
    """
    tables = [rows for _, rows in spec.sparse_tables]
    return [t.width for t in tables] + [COUNTER_WIDTH for t in tables if t.admit_after > 1]


def counter_stores(spec: TableSpec) -> dict[str, int]:
    """Return the index of the row store with the admission counters of each table that has any."""
    names = [name for name, table in spec.sparse_tables if table.admit_after > 1]
    return {name: store for store, name in enumerate(names, len(spec.rows))}


def stamp(records: Floats, n: int | Slots) -> None:
    """Store the update count ``n`` in the last column of records, as the time of their last write."""
    records.view(np.uint32)[:, -1] = n & STAMP_MASK | STAMP_EXPONENT


def ages(records: Floats, n: int) -> Slots:
    """Return how many updates ago each record was last written, as of update count ``n``."""
    return (n - records.view(np.uint32)[:, -1].astype(np.intp)) & STAMP_MASK


def lacks_row(spec: RowsSpec, records: Floats, n: int, grace: int = 0) -> Mask:
    """Return a mask of the records that are absent or expired at update count ``n``.

    With ``grace``, a record counts as expired only that many updates later. Readers and updates
    decide expiry with this function, so results do not depend on when a replica frees an expired row.
    """
    absent = is_absent(records)
    if spec.expire_after is None:
        return absent
    return absent | (ages(records, n) >= spec.expire_after + grace)


class RowMemory:
    """Accounts for the memory of all rows on one shard, in primaries and in backups.

    Args:
        shard: The shard's name, for errors.
        limit: ``cluster.shard_memory`` in bytes.

    Attributes:
        dense: The bytes of the shard's dense weights, which count against the same limit.
    """

    def __init__(self, shard: str = "this shard", limit: float = math.inf) -> None:
        self.shard = shard
        self.limit = limit
        self.dense = 0
        self.partitions = weakref.WeakSet[RowPartition]()

    @property
    def used(self) -> int:
        """The bytes of memory that the shard's sparse table rows and dense weights occupy."""
        return self.dense + sum([partition.nbytes for partition in self.partitions])

    def has_room(self, size: int, *, margin: float = 0.0) -> bool:
        """Return True if ``size`` bytes of new rows fit in ``limit * (1 + margin)``.

        The rows of joining replicas and of arriving snapshots are not counted, so that they cannot
        make a push fail. Instead, a joining replica's snapshot is refused once `used` reaches the
        limit.
        """
        if not size:
            return True
        return self._held + size <= self.limit * (1 + margin)

    @property
    def _held(self) -> int:
        return self.dense + sum([one.nbytes for one in self.partitions if not one.tentative])

    def frozen(self) -> RowMemory:
        """Return a snapshot of the memory usage, on which another thread may call `require_room`."""
        copy = RowMemory(self.shard, self.limit)
        copy.dense = self._held
        return copy

    def require_room(self, table: str, size: int, *, margin: float = 0.0) -> None:
        """Raise `ShardFull` if ``size`` more bytes of rows would exceed the shard's memory limit."""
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
        nbytes: The total size of both logs in bytes.
    """

    before: Sequence[RowBlock]
    after: Sequence[RowBlock] | None
    nbytes: int


class _MergedLog(NamedTuple):
    """The newest records of the rows that consecutive ``updates`` changed; one block per store."""

    updates: int
    after: Sequence[RowBlock]

    @property
    def rows(self) -> int:
        return sum([len(block.keys) for block in self.after])


class _Chunk(NamedTuple):
    """A part of the large update ``n`` that has not been written to its row store yet.

    ``after`` has the new records, and ``before`` has the old ones for the undo log.
    """

    n: int
    store: int
    after: RowBlock
    before: RowBlock


class RowPartition:
    """One slice's rows, from all of the sparse tables in a `TableSpec`.

    Args:
        spec: The table.
        memory: The shard's memory, which counts this partition for as long as it exists.

    Attributes:
        tables: The sparse tables, in the order of `TableSpec.sparse_tables`.
        stores: The records, in the order of `store_widths`.
        n: The number of updates applied.
        log: The logs of the latest updates, oldest first. The last entry is update number ``n``.
        tentative: True while the partition is still being received as a snapshot, or belongs to a
            joining replica.
        unwritten: The chunks of deferred updates, oldest first. Until they are written, `stores`, the
            sizes and the undo logs are incomplete.
        changed_since: The checkpoint since which changes are tracked; see `RowSnapshot.track_changes`.
        changed: The keys that have changed since then, for each store; empty if none are tracked.
    """

    def __init__(self, spec: TableSpec, memory: RowMemory) -> None:
        self.tables = [rows for _, rows in spec.sparse_tables]
        self.stores = [*map(RowStore, store_widths(spec))]
        self.n = 0
        self.log: deque[LoggedUpdate] = deque()
        self.snapshots: list[RowSnapshot] = []
        self.tentative = False
        self.unwritten: deque[_Chunk] = deque()
        self.changed_since: str | None = None
        self.changed: list[ChangedKeys] = []
        self._log_bytes = 0
        self._merged: list[_MergedLog] = []  # of the updates just before `log`, oldest first
        self._sent = 0  # how many of them `redo_logs` has returned
        memory.partitions.add(self)

    def __repr__(self) -> str:
        return f"<RowPartition of {self.counts} rows, n={self.n}, {len(self.log)} logged>"

    @property
    def widths(self) -> list[int]:
        """The number of float32 values per record in each of the slice's row stores."""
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
        """The bytes of each sparse table, including its admission counters. They add up to `nbytes`."""
        sizes = iter([len(store) * store.row_bytes for store in self.stores])
        rows = [next(sizes) for _ in self.tables]
        pairs = zip(rows, self.tables, strict=True)
        return [size + (next(sizes) if table.admit_after > 1 else 0) for size, table in pairs]

    def read(self, store: int, keys: Keys, n: int) -> Floats:
        """Return the records of ascending ``keys`` as they were at update count ``n``.

        `log` must still contain all updates since then, or a snapshot must reach back to ``n``.
        """
        if n < self.n - len(self.log):
            return next(one for one in self.snapshots if one.expired_at == n).read_oldest(
                store, keys
            )
        self.flush()
        records = self.stores[store].take(self.stores[store].find(keys))
        for age in range(1, self.n - n + 1):
            _undo(keys, records, self.log[-age].before[store])
        return records

    def load(self, store: int, block: RowBlock) -> None:
        """Store records from a snapshot or a checkpoint, or raise `OutOfMemory`."""
        self.stores[store].write(block, self.stores[store].find(block.keys))

    def restore(self, n: int, undo: Sequence[Sequence[RowBlock]] = ()) -> None:
        """Finish loading the rows from a snapshot or checkpoint that was taken after ``n`` updates.

        ``undo`` holds the undo logs of the last updates, which keep earlier versions of the rows
        readable.
        """
        self.n = n
        for before in undo:
            self._append(before, None)

    def apply(self, after: Sequence[RowBlock], found: Sequence[tuple[Slots, Floats]]) -> None:
        """Apply the next update. No chunks may be `unwritten`.

        Args:
            after: The new records, one block per store.
            found: For each store, the slots and the current records of the keys in ``after``.
        """
        before = []
        for store, block, (slots, records) in zip(self.stores, after, found, strict=True):
            before.append(RowBlock(block.keys, records))
            if len(slots):
                store.write(block, slots, records)
        self.n += 1
        self._append(before, after)
        if self.snapshots:
            self.snapshots[-1].record(enumerate(before))
        for index, table in enumerate(self.tables):
            if table.expire_after is not None:
                self._sweep(index, table.expire_after, len(after[index].keys))

    def defer(self, after: Sequence[RowBlock]) -> None:
        """Accept an update that is too large to write at once, and queue it in `unwritten`.

        ``after`` has the new records, one block per store. The update count advances now, and the
        caller must then store the records with `write_chunk` or `flush`.
        """
        before = [RowBlock(block.keys, np.empty_like(block.values)) for block in after]
        self.n += 1
        self._append(before, after)
        for store, (new, old) in enumerate(zip(after, before, strict=True)):
            rows = max(MAX_TURN_BYTES // self.stores[store].row_bytes, 1)
            for start in range(0, len(new.keys), rows):
                parts = new.part(start, start + rows), old.part(start, start + rows)
                self.unwritten.append(_Chunk(self.n, store, *parts))

    def write_chunk(self) -> None:
        """Write the oldest `unwritten` chunk, or raise `OutOfMemory` and keep it."""
        n, index, after, before = self.unwritten[0]
        store = self.stores[index]
        slots = store.find(after.keys)
        before.values[:] = store.take(slots)
        store.write(after, slots, before.values)
        self.unwritten.popleft()
        if earlier := [snapshot for snapshot in self.snapshots if snapshot.n < n]:
            earlier[-1].record([(index, before)])
        if index < len(self.tables):
            expire_after = self.tables[index].expire_after
            if expire_after:
                self._sweep(index, expire_after, len(slots))

    def flush(self) -> None:
        """Write all `unwritten` chunks at once, or raise `OutOfMemory`."""
        while self.unwritten:
            self.write_chunk()

    def redo(self, after: Sequence[RowBlock]) -> None:
        """Apply the next update on a backup, from the primary's redo log."""
        slots = [store.find(block.keys) for store, block in zip(self.stores, after, strict=True)]
        self.apply(after, [(s, store.take(s)) for store, s in zip(self.stores, slots, strict=True)])

    def skip_to(self, n: int) -> None:
        """Advance a backup's update count to ``n`` without changing any row.

        Call this before applying merged redo logs, of which there are fewer than the updates that they
        cover.
        """
        if n > self.n:
            self.n = n
            self.trim(0, 0)

    def redo_logs(self, updates: int) -> list[Sequence[RowBlock]] | None:
        """Return the changes that the next replica in the chain lacks if it is ``updates`` behind.

        A redo log holds the rows as an update left them. To save memory, the partition merges the logs
        of old updates, so one log may cover several. Until the next call, it keeps the merged logs that
        it has returned apart from newer ones, so that the replica does not receive their rows twice.

        Returns:
            The redo logs, oldest first. None if some were discarded: the replica then needs a snapshot.
        """
        merged = self._merged
        self._merged = []
        self._sent = 0
        for log in merged:
            self._merge(log)
        self._sent = len(self._merged)
        latest = [(1, update.after) for update in islice(reversed(self.log), updates)]
        logs: list[Sequence[RowBlock]] = []
        for count, after in *latest, *reversed(self._merged):
            if updates <= 0 or after is None:
                break
            logs.append(after)
            updates -= count
        return logs[::-1] if updates <= 0 else None

    def _append(self, before: Sequence[RowBlock], after: Sequence[RowBlock] | None) -> None:
        size = sum([block.nbytes for block in before]) * (1 if after is None else 2)
        self.log.append(LoggedUpdate(before, after, size))
        self._log_bytes += size
        if self.changed:
            self._track(before)

    def _track(self, blocks: Sequence[RowBlock]) -> None:
        """Record which keys an update has changed, for the next incremental checkpoint.

        To bound the memory, tracking stops once there are more changed keys than rows.
        """
        for changed, block in zip(self.changed, blocks, strict=True):
            changed.add(block.keys)
        if sum([changed.settled for changed in self.changed]) > sum(map(len, self.stores)):
            self.changed_since = None
            self.changed = []

    def _sweep(self, index: int, expire_after: int, written: int) -> None:
        """Free some rows that have expired in every version that can still be read."""
        oldest = min([self.n - len(self.log), *(one.expired_at for one in self.snapshots)])
        age = expire_after + self.n - oldest
        slots = MIN_SWEEP + SWEEP_RATE * written
        self.stores[index].sweep(slots, lambda records: ages(records, self.n) >= age)

    def trim(self, readable: int, unacknowledged: int) -> None:
        """Drop the oldest entries of `log` that neither readers nor the successor need.

        If the successor needs too many, the oldest are merged instead. Dropping them would cost it
        another snapshot, during which as many updates would arrive again.

        Args:
            readable: The number of latest updates that readers may have to undo.
            unacknowledged: The number of latest updates that the successor may lack.
        """
        while len(self.log) > readable and (
            len(self.log) > min(unacknowledged, MAX_BACKLOG_UPDATES)
            or self._log_bytes > MAX_BACKLOG_BYTES
        ):
            _, after, size = self.log.popleft()
            self._log_bytes -= size
            if after is not None and len(self.log) < unacknowledged:
                self._merge(_MergedLog(1, after))
            else:
                self._merged = []
                self._sent = 0
        merged = self._merged
        while merged and len(self.log) + sum([log.updates for log in merged[1:]]) >= unacknowledged:
            del merged[0]
            self._sent = max(self._sent - 1, 0)

    def _merge(self, log: _MergedLog) -> None:
        """Append a redo log to the merged ones, and merge those of similar size, as in an LSM tree."""
        logs = self._merged
        logs.append(log)
        while len(logs) > self._sent + 1 and 2 * logs[-1].rows >= logs[-2].rows:
            old, new = logs[-2:]
            blocks = [merge_blocks(pair) for pair in zip(new.after, old.after, strict=True)]
            logs[-2:] = [_MergedLog(old.updates + new.updates, blocks)]

    def pin(self, undone: int = 0) -> RowSnapshot:
        """Keep the current version readable, without copying it, until the snapshot is released.

        Args:
            undone: The number of latest updates in `log` that the snapshot's reader may undo. Rows
                that expired during these updates are still part of the snapshot.
        """
        self.snapshots.append(RowSnapshot(self, undone))
        return self.snapshots[-1]

    def pin_previous(self) -> RowSnapshot:
        """Like `pin`, but for the version before the last update, which must still be in `log`."""
        self.flush()
        snapshot = RowSnapshot(self, 0)
        snapshot.n = snapshot.expired_at = self.n - 1
        snapshot.record(enumerate(self.log[-1].before))
        self.snapshots.insert(sum(one.n < self.n for one in self.snapshots), snapshot)
        return snapshot


class RowSnapshot:
    """A pinned version of a partition's rows, at update count ``n``.

    Pinning copies nothing. Instead, the newest snapshot saves the old record of each row that an
    update changes, and an older snapshot also consults the records that newer snapshots saved. So the
    many snapshots with which a checkpoint begins cost about as much as one.
    `paramserver.shard.rows.scan` reads a whole snapshot.

    Attributes:
        expired_at: The snapshot leaves out the rows that had expired by this update count.
        changed_since: The checkpoint to which `changed_keys` refers; None if they are unknown.
    """

    def __init__(self, partition: RowPartition, undone: int) -> None:
        self.partition = partition
        self.n = partition.n
        self.expired_at = self.n - undone
        self._undone = [partition.log[-age].before for age in range(1, undone + 1)]  # newest first
        self._undo: list[list[RowBlock]] = [[] for _ in partition.stores]  # oldest first
        self.changed_since = partition.changed_since
        self._changed = [changed.arrays() for changed in partition.changed]

    def track_changes(self, checkpoint: str) -> None:
        """Start recording which keys change after this snapshot, for the next incremental checkpoint.

        ``checkpoint`` is the name of the checkpoint that saves this snapshot. An increment is valid
        only on top of exactly that checkpoint. Each try of a checkpoint has another name, and the keys
        are neither replicated nor stored. After a failed try, a failover or a restore, the names
        therefore differ, and the slice is written in full.
        """
        partition = self.partition
        tracked = [ChangedKeys() for _ in partition.stores]
        for store, changed in enumerate(tracked):
            for block in self._changes(store):
                changed.add(block.keys)
        for chunk in partition.unwritten:
            if chunk.n > self.n:
                tracked[chunk.store].add(chunk.after.keys)
        partition.changed_since = checkpoint
        partition.changed = tracked

    def changed_keys(self, store: int) -> Keys:
        """Return the keys that were written or deleted since the checkpoint `changed_since`.

        They are unsorted, and may contain duplicates.
        """
        return np.concatenate([np.empty(0, np.uint64), *self._changed[store]])

    def read_changed(self, store: int, keys: Keys) -> RowBlock:
        """Return the pinned records of ``keys`` for an incremental checkpoint.

        Unlike with `read`, a key that has no row gets a record of NaN, which marks the row as deleted.
        """
        records = np.full((len(keys), self.partition.widths[store]), np.nan, np.float32)
        present = self.read(store, keys)
        records[keys.searchsorted(present.keys)] = present.values
        return RowBlock(keys, records)

    def record(self, before: Iterable[tuple[int, RowBlock]]) -> None:
        """Save (store, block) pairs from the undo log of an update that came after this snapshot.

        Blocks of similar size are merged, as in an LSM tree, so that a read has few blocks to search.
        """
        for store, block in before:
            blocks = self._undo[store]
            blocks.append(block)
            first = len(blocks) - 1
            size = len(block.keys)
            while first and 2 * size >= len(blocks[first - 1].keys):
                first -= 1
                size += len(blocks[first].keys)
            blocks[first:] = [merge_blocks(blocks[first:])]

    def _changes(self, store: int) -> list[RowBlock]:
        """Return the undo logs of all updates to a sparse table since this snapshot, oldest first."""
        snapshots = self.partition.snapshots
        return [block for one in snapshots[snapshots.index(self) :] for block in one._undo[store]]

    def keys(self, store: int) -> Keys:
        """Return a new array that contains the key of every pinned row of a store.

        The array is unsorted, and may also contain duplicates and keys that have no row in this
        snapshot.
        """
        self.partition.flush()
        changed = [block.keys for block in self._changes(store)]
        keys = self.partition.stores[store].keys()
        return np.concatenate([keys, *changed]) if changed else keys

    def read(self, store: int, keys: Keys) -> RowBlock:
        """Return the pinned records of ``keys``, leaving out the keys that have no row.

        ``keys`` must be distinct and ascending.
        """
        partition = self.partition
        records = self._records(store, keys)
        if store < len(partition.tables):
            grace = self.n - self.expired_at
            present = ~lacks_row(partition.tables[store], records, self.n, grace)
        else:
            present = ~is_absent(records)
        return (
            RowBlock(keys, records) if present.all() else RowBlock(keys[present], records[present])
        )

    def read_oldest(self, store: int, keys: Keys) -> Floats:
        """Return the records of ascending ``keys`` as they were at update count `expired_at`."""
        records = self._records(store, keys)
        for before in self._undone:
            _undo(keys, records, before[store])
        return records

    def _records(self, store: int, keys: Keys) -> Floats:
        records = self.partition.read(store, keys, self.partition.n)
        for block in reversed(self._changes(store)):
            _undo(keys, records, block)
        return records

    def release(self) -> None:
        """Unpin the version. Idempotent."""
        snapshots = self.partition.snapshots
        if self in snapshots:
            if position := snapshots.index(self):
                for earlier, own in zip(snapshots[position - 1]._undo, self._undo, strict=True):
                    earlier += own
            del snapshots[position]
            self._undo.clear()
            self._undone.clear()


def _undo(keys: Keys, records: Floats, before: RowBlock) -> None:
    """Overwrite ``records`` with their old values wherever the undo log ``before`` has their key.

    ``keys`` are the keys of ``records``, in ascending order.
    """
    if len(keys):
        start = before.keys.searchsorted(keys[0])
        stop = before.keys.searchsorted(keys[-1], "right")
        changed, values = before.part(int(start), int(stop))
        positions = keys.searchsorted(changed)
        wanted = keys.take(positions) == changed
        records[positions[wanted]] = values[wanted]
