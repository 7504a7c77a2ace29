"""Messages with which a driver reads and restores all rows of a table. Kinds 84 to 90.

The field ``store`` selects one of a slice's row stores, in the order of
`paramserver.shard.rows.partition.store_widths`. A body holds one block of rows, laid out by
`paramserver.config.spec.rows.RowBlock.buffers`. All requests are idempotent.
"""

from __future__ import annotations

from typing import Annotated, NamedTuple

from pydantic import Field

from paramserver.rpc import Count, RequestMessage, message
from paramserver.shard.messages import SliceRef, SnapshotId

Key = Annotated[int, Field(ge=0, lt=1 << 64)]


class PinnedStore(NamedTuple):
    """Identifies the rows of one sparse table in one slice of a snapshot taken by `ReadSnapshot`.

    ``updates`` is the slice's update count in that snapshot.
    """

    snapshot: SnapshotId
    slice: Count
    updates: Count
    store: Count


@message(85)
class CountRowsReply:
    """Reply to `CountRows`: the number of rows that were counted.

    If ``resume_at`` is not None, counting stopped before that key, and the driver continues from
    there.
    """

    rows: Count
    resume_at: Key | None


@message(84)
class CountRows(RequestMessage[CountRowsReply]):
    """Ask a shard to count the rows of a pinned snapshot, from key ``start`` on.

    The shard may stop before the last row, to keep the request short; see `CountRowsReply`.
    """

    pinned: PinnedStore
    start: Key


@message(87)
class PinnedRowsReply:
    """Reply to `ReadRows`, with the rows as its body, and to `KeepPinned`."""


@message(86)
class ReadRows(RequestMessage[PinnedRowsReply]):
    """Ask a shard for exactly ``rows`` rows of a pinned snapshot, from key ``start`` on.

    The reply contains only the first ``columns`` columns of each row.
    """

    pinned: PinnedStore
    start: Key
    rows: Annotated[int, Field(gt=0, le=1 << 53)]
    columns: Annotated[int, Field(gt=0, le=1 << 53)]


@message(88)
class KeepPinned(RequestMessage[PinnedRowsReply]):
    """Ask a shard to keep a snapshot's rows pinned longer, or to unpin them if ``release`` is True.

    The request has no effect if the snapshot does not exist.
    """

    snapshot: SnapshotId
    release: bool = False


@message(90)
class LoadRowsReply:
    """Reply to `LoadRows`: the number of rows that the store has received so far.

    ``loaded`` is None if the slice is already initialized, and so accepts no rows.
    """

    loaded: Count | None


@message(89)
class LoadRows(RequestMessage[LoadRowsReply]):
    """Send rows of a checkpoint to an uninitialized slice. A later `Restore` makes them visible.

    The rows are ignored unless ``offset`` equals the number of rows that the store has received, so a
    retry is harmless.
    """

    table: str
    slice: SliceRef
    store: Count
    offset: Count
    rows: Count
