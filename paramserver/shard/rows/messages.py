"""Messages with which a driver reads and restores all rows of a table. Kinds 84 to 90.

``store`` is a position in `paramserver.shard.rows.partition.store_widths`. A body is the
`paramserver.config.spec.rows.RowBlock.buffers` of one block. All requests are idempotent.
"""

from __future__ import annotations

from typing import Annotated, NamedTuple

from pydantic import Field

from paramserver.rpc.wire.registry import Count, RequestMessage, message
from paramserver.shard.messages import SliceRef, SnapshotId

Key = Annotated[int, Field(ge=0, lt=1 << 64)]


class PinnedStore(NamedTuple):
    """A store of a slice, as `ReadSnapshot` has pinned it after ``updates`` updates."""

    snapshot: SnapshotId
    slice: Count
    updates: Count
    store: Count


@message(85)
class CountRowsReply:
    """Reply to `CountRows`: the rows before key ``resume_at``, or if that is None, all others."""

    rows: Count
    resume_at: Key | None


@message(84)
class CountRows(RequestMessage[CountRowsReply]):
    """Count the pinned rows from key ``start`` on, or as many of them as take a short time."""

    pinned: PinnedStore
    start: Key


@message(87)
class PinnedRowsReply:
    """Reply to `ReadRows`, with the rows as its body, and to `KeepPinned`."""


@message(86)
class ReadRows(RequestMessage[PinnedRowsReply]):
    """Read the first ``columns`` of exactly ``rows`` pinned rows, from key ``start`` on."""

    pinned: PinnedStore
    start: Key
    rows: Annotated[int, Field(gt=0, le=1 << 53)]
    columns: Annotated[int, Field(gt=0, le=1 << 53)]


@message(88)
class KeepPinned(RequestMessage[PinnedRowsReply]):
    """Keep a snapshot's rows pinned for a few more timeouts, or ``release`` them, if it exists."""

    snapshot: SnapshotId
    release: bool = False


@message(90)
class LoadRowsReply:
    """Reply to `LoadRows`: the rows that the store has received; None if the slice has weights."""

    loaded: Count | None


@message(89)
class LoadRows(RequestMessage[LoadRowsReply]):
    """Add records to those that the next `Restore` of a slice will install.

    They are ignored unless ``offset`` is the number of rows that the store has received.
    """

    table: str
    slice: SliceRef
    store: Count
    offset: Count
    rows: Count
