"""Reads and updates the rows of several slices at once. No I/O.

Only the index lookups are done slice by slice. The arithmetic runs on the rows of all slices
together, because NumPy's overhead per call would otherwise dominate.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate, islice, pairwise
from typing import NamedTuple

import numpy as np

from paramserver.base import Floats
from paramserver.config import (
    Keys,
    RowBlock,
    Rows,
    RowsSpec,
    add_blocks,
    initial_rows,
    put_rows,
    rate_at,
    slice_offsets,
)
from paramserver.errors import BadMessage
from paramserver.shard.rows.changes import sort_distinct
from paramserver.shard.rows.index import MISSING, Slots
from paramserver.shard.rows.optimizers import new_records, optimize, warm_records
from paramserver.shard.rows.partition import RowPartition, ages, fits_one_turn, lacks_row, stamp
from paramserver.shard.rows.store import Mask, RowStore, is_absent
from paramserver_kernels.engine.magnitude import is_finite
from paramserver_kernels.errors import NotFinite


def split_rows(rows: Sequence[RowBlock], indices: Sequence[int], slices: int) -> list[Rows]:
    """Divide a request's blocks among its slices.

    Args:
        rows: The blocks.
        indices: The request's slices.
        slices: The table's number of slices.

    Returns:
        For each of ``indices``, its part of each block.

    Raises:
        BadMessage: A key belongs to another slice, or the slices do not ascend.
    """
    parts = []
    for block in rows:
        offsets = slice_offsets(block.keys, slices)
        parts.append([block.part(offsets[index], offsets[index + 1]) for index in indices])
        if sum([offsets[index + 1] - offsets[index] for index in indices]) != len(block.keys):
            raise BadMessage("the request has a row of a slice that it does not list")
    if any(first >= second for first, second in pairwise(indices)):
        raise BadMessage("a request with rows must list its slices in ascending order")
    return [*zip(*parts, strict=True)]


def read_rows(
    table: int, parts: Sequence[tuple[RowPartition, Keys, int]], *, zeros: bool
) -> tuple[Floats, int]:
    """Read the weights of rows in one sparse table. Reading a key that has no row does not create one.

    Args:
        table: The position of the sparse table in `TableSpec.sparse_tables`.
        parts: For each slice, its partition, the keys to read in ascending order, and the update count
            of the version to read.
        zeros: True to read a key without a row as zeros. Otherwise it reads as its initial value,
            unless the table has admission counters.

    Returns:
        The weights of all keys in turn, float32 [n, dim], and the number of bytes that creating the
        missing rows would take.
    """
    spec = parts[0][0].tables[table]
    store = parts[0][0].stores[table]
    records = [partition.read(table, keys, n) for partition, keys, n in parts]
    weights = np.concatenate([part[:, : spec.dim] for part in records])
    if spec.expire_after is None:
        missing = is_absent(weights)
    else:
        masks = [lacks_row(spec, part, n) for part, (_, _, n) in zip(records, parts, strict=True)]
        missing = np.concatenate(masks)
    new = np.flatnonzero(missing)
    if zeros or spec.admit_after > 1:
        weights[new] = 0
    elif len(new):
        keys = np.concatenate([own for _, own, _ in parts]).take(new)
        put_rows(weights, new, initial_rows(spec, keys))
    return weights, len(new) * store.row_bytes


def read_page(
    partition: RowPartition, table: int, n: int, start: int, limit: int
) -> tuple[RowBlock, int | None]:
    """Read one page of a scan of a sparse table, at update count ``n``.

    The page covers the lowest ``limit`` stored keys from ``start`` on.

    Returns:
        The keys that have a row with their weights, and the next key to examine if there is one.
    """
    partition.flush()
    candidates = [partition.stores[table].lowest_keys(start, limit + 1)]
    # A row that a later update has deleted is only in that update's undo log.
    for update in islice(reversed(partition.log), partition.n - n):
        changed = update.before[table].keys
        first = int(changed.searchsorted(np.uint64(start)))
        candidates.append(changed[first : first + limit + 1])
    keys = sort_distinct(np.concatenate(candidates))
    following = int(keys[limit]) if len(keys) > limit else None
    keys = keys[:limit]
    spec = partition.tables[table]
    records = partition.read(table, keys, n)
    present = ~lacks_row(spec, records, n)
    return RowBlock(keys[present], records[present, : spec.dim]), following


def missing_bytes(partition: RowPartition, rows: Rows) -> int:
    """Return the bytes of memory needed for those of a gradient's ``rows`` that do not exist yet."""
    size = 0
    partition.flush()
    for store, block in zip(partition.stores, rows, strict=False):
        size += store.row_bytes * int(is_absent(store.take(store.find(block.keys))).sum())
    return size


class BlockSum(NamedTuple):
    """A postponed addition of two blocks of row gradients that are too large for the event loop."""

    left: RowBlock | BlockSum
    right: RowBlock | BlockSum
    nbytes: int


RowSums = tuple[RowBlock | BlockSum, ...]
"""`Rows` whose largest additions are left to `RowUpdate.compute`."""


def add_lazily(left: RowBlock | BlockSum, right: RowBlock | BlockSum) -> RowBlock | BlockSum:
    """Return the sum of two blocks, which is computed now only if they are small."""
    total = BlockSum(left, right, left.nbytes + right.nbytes)
    return _total(total) if fits_one_turn(8 * total.nbytes) else total  # a push has many slices


def _total(rows: RowBlock | BlockSum) -> RowBlock:
    return rows if isinstance(rows, RowBlock) else add_blocks(_total(rows.left), _total(rows.right))


class RowGradients(NamedTuple):
    """The gradients for the rows of one slice, and the factor ``scale`` to multiply them by."""

    partition: RowPartition
    rows: RowSums
    scale: float


class _Write(NamedTuple):
    """A planned write to a row store: the new records, their slots, and the records they replace."""

    after: RowBlock
    slots: Slots
    before: Floats


class RowUpdate:
    """The next update of the rows of several slices. Call `compute`, `reserve` and `apply` in turn.

    No row changes until `apply` is called.

    Args:
        gradients: One entry per slice. No other update of these slices may come before `apply`.
        slices: The table's number of slices.
        learning_rate: If given, it replaces the scheduled rates.

    Attributes:
        is_large: True if the update is too large for one turn of the event loop. It should then be
            computed on a thread, and `apply` defers its writes.
        new_bytes: The memory that the new rows will take.

    Raises:
        OutOfMemory: An earlier, deferred update could not be written.
    """

    def __init__(
        self, gradients: Sequence[RowGradients], slices: int, learning_rate: float | None = None
    ) -> None:
        self.new_bytes = 0
        self._slices = slices
        self._learning_rate = learning_rate
        self._gradients = gradients
        self._writes: dict[RowPartition, dict[int, _Write]] = {}
        self.is_large = not fits_one_turn(sum([b.nbytes for one in gradients for b in one.rows]))
        for entry in gradients:
            entry.partition.flush()

    def compute(self) -> None:
        """Compute the new records, on any thread. The event loop may read the rows meanwhile.

        Raises:
            NotFinite: A row would contain NaN or infinity.
        """
        self.new_bytes = 0
        alike: dict[tuple[int, float], list[RowGradients]] = {}
        for entry in self._gradients:
            self._writes[entry.partition] = {}
            alike.setdefault((entry.partition.n, entry.scale), []).append(entry)
        for (n, scale), entries in alike.items():
            tables = entries[0].partition.tables
            counters = len(tables)
            for index, spec in enumerate(tables):
                blocks = [(entry.partition, _total(entry.rows[index])) for entry in entries]
                self._plan(spec, index, counters, blocks, n, scale)
                if spec.admit_after > 1:
                    counters += 1

    def _plan(
        self,
        spec: RowsSpec,
        index: int,
        counters: int,
        blocks: Sequence[tuple[RowPartition, RowBlock]],
        n: int,
        scale: float,
    ) -> None:
        """Compute the new records of one sparse table, in slices that are all at update count ``n``."""
        found = []
        for partition, block in blocks:
            slots = partition.stores[index].find(block.keys)
            write = _Write(block, slots, partition.stores[index].take(slots))
            if spec.admit_after > 1:
                write = self._admit(spec, partition, counters, write)
            found.append(write)
        records = np.concatenate([write.before for write in found])
        new = np.flatnonzero(lacks_row(spec, records, n))
        if len(new):
            absent = int(np.count_nonzero(is_absent(records)))
            self.new_bytes += absent * blocks[0][0].stores[index].row_bytes
            keys = np.concatenate([write.after.keys for write in found]).take(new)
            put_rows(records, new, new_records(spec, keys))
        gradient = np.concatenate([write.after.values for write in found])
        if scale != 1 and spec.gradient_reduction == "mean":
            with np.errstate(all="ignore"):
                gradient *= np.float32(scale)
        rate = self._learning_rate
        if rate is None:
            rate = rate_at(spec.optimizer.learning_rate, n, spec.optimizer.warmup)
        optimize(spec, records, gradient, rate, spec.initial_step + n + 1)
        if spec.expire_after is not None:
            stamp(records, n + 1)
        if not is_finite(records.reshape(-1)):
            raise NotFinite(
                f"the {spec.optimizer.name} update of a row would write NaN or infinity"
            )
        spans = pairwise(accumulate([len(write.slots) for write in found], initial=0))
        for (partition, _), (block, slots, before), (a, b) in zip(
            blocks, found, spans, strict=True
        ):
            self._writes[partition][index] = _Write(
                RowBlock(block.keys, records[a:b]), slots, before
            )

    def _admit(
        self, spec: RowsSpec, partition: RowPartition, counters: int, write: _Write
    ) -> _Write:
        """Increment the admission counter of each key in ``write`` that has no row.

        Returns ``write`` without the keys whose counter is still below ``admit_after``.
        """
        store = partition.stores[counters]
        n = partition.n
        waiting = lacks_row(spec, write.before, n)
        keys = write.after.keys[waiting]
        slots = store.find(keys)
        before = store.take(slots)
        after = np.empty_like(before)
        after[:, 0] = np.where(is_absent(before), 1, before[:, 0] + 1)
        stamp(after, n + 1)
        admitted = after[:, 0] >= spec.admit_after
        after[admitted, 0] = np.nan
        counted = _Write(RowBlock(keys, after), slots, before)
        if len(store) + int(is_absent(before).sum()) > max(spec.max_candidates // self._slices, 1):
            counted = _forgetting_older_half(store, counted, n)
        self._writes[partition][counters] = counted
        kept = ~waiting
        kept[waiting] = admitted
        return _select(write, kept)

    def reserve(self) -> None:
        """Allocate memory for the new rows so that `apply` cannot fail, or raise `OutOfMemory`.

        A large update needs no reservation, because its chunks wait until there is memory for them.
        """
        for partition, writes in self._writes.items():
            for index, write in writes.items():
                partition.stores[index].reserve(int(np.count_nonzero(write.slots == MISSING)))

    def apply(self) -> None:
        """Write the new records, and advance each partition's update count."""
        for partition, writes in self._writes.items():
            ordered = [writes[index] for index in range(len(writes))]
            after = [write.after for write in ordered]
            if self.is_large:
                partition.defer(after)
            else:
                partition.apply(after, [(write.slots, write.before) for write in ordered])


class RowAssignment(RowUpdate):
    """An update that sets or deletes rows, instead of applying gradients to them.

    Its blocks hold the new weights, and weights of NaN delete their row. A row that is set gets the
    optimizer state and the age of a new row, and its admission counter is deleted.
    """

    def _plan(
        self,
        spec: RowsSpec,
        index: int,
        counters: int,
        blocks: Sequence[tuple[RowPartition, RowBlock]],
        n: int,
        scale: float,
    ) -> None:
        for partition, block in blocks:
            store = partition.stores[index]
            deleted = is_absent(block.values)
            with np.errstate(all="ignore"):
                records = warm_records(spec, block, update=n + 1)
            if spec.expire_after is not None:
                stamp(records, n + 1)
            if not is_finite(records[~deleted].reshape(-1)):
                raise NotFinite(f"the {spec.optimizer.name} state of a row would be infinite")
            records[deleted] = np.nan
            write = self._writes[partition][index] = _replacing(store, block.keys, records)
            self.new_bytes += store.row_bytes * int(np.count_nonzero(is_absent(write.before)))
            if spec.admit_after > 1:
                store = partition.stores[counters]
                cleared = np.full((len(block.keys), store.width), np.nan, np.float32)
                self._writes[partition][counters] = _replacing(store, block.keys, cleared)


def _replacing(store: RowStore, keys: Keys, records: Floats) -> _Write:
    """Plan a write that sets the rows of ``keys`` to ``records``.

    A record that would delete a nonexistent row is left out.
    """
    slots = store.find(keys)
    write = _Write(RowBlock(keys, records), slots, store.take(slots))
    needless = is_absent(records) & is_absent(write.before)
    return _select(write, ~needless) if needless.any() else write


def _select(write: _Write, which: Mask | Slots) -> _Write:
    (keys, values), slots, before = write
    return _Write(RowBlock(keys[which], values[which]), slots[which], before[which])


def _forgetting_older_half(store: RowStore, counted: _Write, n: int) -> _Write:
    """Extend the write ``counted`` so that it also deletes the older half of the admission counters.

    Among the counters that ``counted`` does not update, those of at least the median age are deleted.
    """
    keys = store.keys()
    slots = np.arange(MISSING + 1, MISSING + 1 + len(keys))
    records = store.take(slots)
    others = ~is_absent(records)
    others[counted.slots[counted.slots != MISSING] - 1] = False
    if not others.any():
        return counted
    age = ages(records, n)
    old = others & (age >= np.median(age[others]))
    both = _Write(
        RowBlock(
            np.concatenate((counted.after.keys, keys[old])),
            np.concatenate((counted.after.values, np.full_like(records[old], np.nan))),
        ),
        np.concatenate((counted.slots, slots[old])),
        np.concatenate((counted.before, records[old])),
    )
    return _select(both, both.after.keys.argsort())
