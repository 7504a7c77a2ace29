"""Validates the rows in pulls and pushes, and answers pulls. No I/O."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from paramserver.config import KEY_BYTES, RowBlock, Rows, read_blocks
from paramserver.errors import BadMessage, NonFinite, Rejected, StepNotOpen
from paramserver.shard.messages import (
    MAX_PULL_BYTES,
    ListedRows,
    ListRows,
    PullRows,
    SliceVersion,
    max_listed_rows,
)
from paramserver.shard.rows.update import read_page, read_rows, split_rows
from paramserver.shard.slice import Slice
from paramserver.shard.table import ShardTable
from paramserver_kernels.engine.magnitude import is_finite


def _dims(table: ShardTable, counts: Sequence[int]) -> list[int]:
    if len(counts) != len(table.spec.rows) or not counts:
        raise Rejected(
            f"table {table.name!r} has {len(table.spec.rows)} sparse tables, the request {len(counts)}"
        )
    return [rows.dim for _, rows in table.spec.sparse_tables]


def parse_push(
    table: ShardTable,
    slices: Sequence[Slice],
    counts: Sequence[Sequence[int]],
    body: memoryview,
    *,
    sets_rows: bool = False,
) -> list[list[Rows]]:
    """Return a copy of the rows of each gradient in a push, divided among the slices.

    Args:
        table: The table.
        slices: The request's slices.
        counts: For each gradient in the push, its number of rows in each sparse table.
        body: The part of the request's body that follows the dense gradients.
        sets_rows: See `Push`.

    Raises:
        BadMessage, Rejected: The body or ``counts`` do not match the table and the slices.
        NonFinite: The gradient of a row contains NaN or infinity.
    """
    shapes = [shape for own in counts for shape in zip(own, _dims(table, own), strict=True)]
    blocks = read_blocks(body, shapes)
    tables = len(table.spec.rows)
    checked = [block.values for block in blocks]
    if sets_rows:
        checked = [values[~np.isnan(values).all(axis=1)] for values in checked]
    if not all(is_finite(values.reshape(-1)) for values in checked):
        table.rejected += 1
        raise NonFinite(f"a row pushed to table {table.name!r} contains NaN or infinity")
    indices = [slice_.index for slice_ in slices]
    total = len(table.bounds) - 1
    return [
        split_rows(blocks[at : at + tables], indices, total) for at in range(0, len(blocks), tables)
    ]


def pull_size(table: ShardTable, message: PullRows) -> int:
    """Return the bytes of the keys and the weights of a pull."""
    counts = zip(message.counts, _dims(table, message.counts), strict=True)
    return sum([count * (KEY_BYTES + 4 * dim) for count, dim in counts])


def parse_pull(
    table: ShardTable, message: PullRows, slices: Sequence[Slice], body: memoryview
) -> list[Rows]:
    """Return the keys that a pull requests from each slice, as row blocks that have no values.

    Raises:
        BadMessage, Rejected: The request does not match the table, or its reply would be too large.
        StepNotOpen: A slice has not reached the worker's step, because a failover has undone a step.
    """
    if pull_size(table, message) > MAX_PULL_BYTES:
        raise BadMessage(f"a pull of rows may take at most {MAX_PULL_BYTES} bytes")
    blocks = read_blocks(body, [(count, 0) for count in message.counts])
    behind = min(slices, key=lambda slice_: slice_.step)
    if message.in_step and behind.step < (message.step or 0):
        raise StepNotOpen(
            f"cannot pull the rows of step {message.step} from slice {behind.name}, which is at step "
            f"{behind.step}",
            step=behind.step,
        )
    return split_rows(blocks, [slice_.index for slice_ in slices], len(table.bounds) - 1)


def pull(
    table: ShardTable,
    message: PullRows,
    slices: Sequence[Slice],
    keys: Sequence[Rows],
    uncommitted: bool,
) -> tuple[list[SliceVersion], list[memoryview]]:
    """Answer a `PullRows`: return the slices' versions and the requested weights.

    The weights are one buffer for each sparse table of which the request has keys.

    Raises:
        ShardFull: A worker's open step would add rows that do not fit.
    """
    versions = [slice_.version(message.step, uncommitted=uncommitted) for slice_ in slices]
    body = []
    new_bytes = 0
    for index in [index for index, count in enumerate(message.counts) if count]:
        parts = [
            (slice_.rows, own[index].keys, version.n)
            for slice_, own, version in zip(slices, keys, versions, strict=True)
            if slice_.rows is not None and len(own[index].keys)
        ]
        weights, size = read_rows(index, parts, zeros=message.zeros)
        body.append(weights.data.cast("B"))
        new_bytes += size
    # A step that some slice has closed must be completed, or the run could not be checkpointed.
    if message.in_step and all(slice_.closed_steps == message.step for slice_ in slices):
        table.memory.require_room(table.name, new_bytes)
    pairs = zip(slices, versions, strict=True)
    return [SliceVersion(slice_.chain_version, v.n, v.step) for slice_, v in pairs], body


def page_size(message: ListRows, slice_: Slice) -> int:
    """Return the bytes of the reply to a `ListRows`, or 0 if `list_rows` will not find its table."""
    if slice_.rows is None or message.store >= len(slice_.rows.tables):
        return 0
    return message.limit * (KEY_BYTES + 4 * slice_.rows.tables[message.store].dim)


def list_rows(message: ListRows, slice_: Slice) -> tuple[ListedRows, list[memoryview]]:
    """Answer a `ListRows`, or raise `Rejected` if it does not match the table."""
    rows = slice_.rows
    if rows is None or message.store >= len(rows.tables):
        raise Rejected(f"table {message.table!r} has no sparse table number {message.store}")
    version = slice_.version(message.step, uncommitted=False)
    most = max_listed_rows(rows.tables[message.store])
    if message.limit > most:
        raise Rejected(f"table {message.table!r} lists at most {most} rows at a time")
    (keys, weights), following = read_page(
        rows, message.store, version.n, message.start, message.limit
    )
    found = SliceVersion(slice_.chain_version, version.n, version.step)
    # The transport needs to know the size of a reply in advance.
    padding = 0, message.limit - len(keys)
    body = RowBlock(np.pad(keys, padding), np.pad(weights, (padding, (0, 0))))
    return ListedRows(found, len(keys), following, rows.counts[message.store]), body.buffers()
