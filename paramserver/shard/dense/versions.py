"""Writes the versions that a client publishes to a versioned table. No I/O.

A version is stored as a BSP step, so it is replicated, retained, held and checkpointed like one. Three
rules make it atomic, although the shards do not talk to each other:

1. The writer writes `COMMIT_SLICE` last, once all other slices have replicated their parts. That write
   publishes the version. Until then, the other parts are *tentative*, and their slices also keep the
   version before.
2. A reader asks only for a version that it has seen on `COMMIT_SLICE`.
3. A writer first claims a fencing token on `COMMIT_SLICE`, and each slice refuses lower tokens than it
   has seen. A tentative version of an earlier writer can then never be published, and is overwritten.

For example, writer A has written version 8 to slice 1, but not to slices 2 and 0, when it freezes.
Readers go on getting version 7. Writer B claims the table, and learns that 8 is next. It overwrites
slice 1, and writes slice 2 and then slice 0. When A wakes up, every slice refuses it.

A slice keeps the token where it would keep that of a solver, in `SliceVectors.owner`.
`SliceVectors.last_request` is the number of the first version that it has not received with that
token.
"""

from __future__ import annotations

from collections.abc import Sequence

from paramserver.base import Floats
from paramserver.config import PackedArray, find_nan
from paramserver.errors import Fenced, NonFinite, Rejected
from paramserver.shard.messages import COMMIT_SLICE, WRITER_IDS, ClaimTable, WriteVersion
from paramserver.shard.slice import Slice
from paramserver.shard.table import ShardTable, record_vectors


def next_version(slice_: Slice) -> int:
    """Return the number that follows a slice's newest version, or 0 if the slice has no weights."""
    return 0 if slice_.current is None else slice_.step + 1


def claim_table(table: ShardTable, slice_: Slice, message: ClaimTable) -> None:
    """Make the sender of ``message`` the table's writer, if the conditions of `ClaimTable` hold.

    ``slice_`` must be the table's `COMMIT_SLICE`.
    """
    if message.if_empty and slice_.current is not None:
        return
    if message.token // WRITER_IDS == slice_.vectors.owner // WRITER_IDS + 1:
        table.raise_if_paused(slice_.n)  # the last checkpoint names the writer
        _record_writer(table, slice_, message.token, 0)


def write_version(
    table: ShardTable,
    slices: Sequence[Slice],
    message: WriteVersion,
    values: Floats,
    layout: Sequence[PackedArray],
) -> None:
    """Store a version in the slices that lack it. On error, no slice changes.

    Args:
        table: The table.
        slices: The slices that the request lists.
        message: The request.
        values: The slices' concatenated weights, which are copied.
        layout: The table's arrays.

    Raises:
        Fenced: Another writer has claimed the table.
        NonFinite: ``values`` contains NaN.
        NotReady: The shards are shutting down, or this one is out of memory.
        Rejected: The version is not the next one.
    """
    parts = []
    start = 0
    for slice_ in slices:
        words = values[start : start + slice_.size]
        if find_nan(layout, words, table.bounds[slice_.index]) is not None:
            raise NonFinite(f"a version of table {table.name!r} contains NaN")
        if _is_new(slice_, message):
            table.raise_if_paused(slice_.n)
            parts.append((slice_, table.buffers.copy(words)))
        start += slice_.size
    for slice_, array in parts:
        _store(slice_, array, message.version)
        _record_writer(table, slice_, message.token, message.version + 1)
        if table.replication is not None:
            table.replication.record([slice_], None)
    table.applied += bool(parts)
    table.duplicates += not parts


def _is_new(slice_: Slice, message: WriteVersion) -> bool:
    """Return False if a slice has had this write before; raise an error if it must refuse it."""
    if message.token < slice_.vectors.owner:
        raise Fenced(
            f"another writer has taken over table {message.table!r}: stop this one, or open the "
            "table again to take it back"
        )
    if message.token == slice_.vectors.owner and message.version < slice_.vectors.last_request:
        return False
    is_overwrite = message.version == slice_.step and slice_.index != COMMIT_SLICE
    if message.version != next_version(slice_) and not is_overwrite:
        raise Rejected(
            f"slice {slice_.name} expects version {next_version(slice_)}, not {message.version}"
        )
    return True


def _store(slice_: Slice, array: Floats, version: int) -> None:
    """Store ``array`` as ``version`` of a slice, replacing any unfinished write of that version."""
    if slice_.current is None:
        slice_.restore([array], 0, 0)
    elif version == slice_.step:
        slice_.overwrite(array)
    else:
        # A reader may have begun to hold the last version before that was overwritten.
        if slice_.step in slice_.held:
            slice_.held[slice_.step].weights = slice_.current
        slice_.publish(array, bounded=False)


def _record_writer(table: ShardTable, slice_: Slice, token: int, written: int) -> None:
    """Record and replicate a slice's writer, which has the fencing token ``token``.

    That writer has written the versions below ``written``.
    """
    slice_.vectors.open(token)
    slice_.vectors.apply(written, (), {})
    record_vectors(table, slice_)
