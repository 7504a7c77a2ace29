"""Messages that checkpoint and restore durable tables and runs. Kinds 224 to 239, and 248 to 251.

Slices travel only between their primary and the storage, except for `ReadStoredWeights`.
"""

from __future__ import annotations

from typing import Annotated, NamedTuple

from pydantic import Field

from paramserver.base import PeerId
from paramserver.cluster.messages import Folder, StoredTable
from paramserver.rpc import Count, RequestMessage, Seconds, message
from paramserver.shard.messages import SliceRef, SlicesLeft

RunName = Annotated[str, Field(max_length=128, pattern=r"^[A-Za-z0-9_-][A-Za-z0-9._-]*$")]


class SliceFile(NamedTuple):
    """A stored slice: its file's size in bytes and BLAKE3 hash, its update count and BSP step."""

    size: Count
    hash: str
    updates: Count
    step: Count


@message(225)
class Acknowledged:
    """The reply to a request that returns nothing."""


@message(239)
class ReserveBuffers(RequestMessage[SlicesLeft]):
    """Make a primary prepare the memory that updates will need while its slices are pinned.

    Repeat the request until no slices are left.
    """

    table: str


@message(228)
class PinSlicesReply:
    """The reply to `PinSlices`, with the update count of each slice.

    All replicas have these updates, unless a slice has not reached the request's ``target`` yet.
    """

    updates: list[Count]


@message(227)
class PinSlices(RequestMessage[PinSlicesReply]):
    """Make a primary keep its slices' current versions, and the next few, for a checkpoint.

    Attributes:
        checkpoint: The checkpoint's ID, which is also the folder of its files.
        leaving: If set, the slices accept no pushes for as long as this peer is a replica.
        catch_up: With ``leaving``, the update count that slices may still reach first.
        target: For a run, keep only each slice's first version with at least this many updates.
            Repeat the request until all have it.
    """

    table: str
    checkpoint: Folder
    slices: list[SliceRef]
    leaving: PeerId | None = None
    catch_up: Count = 0
    target: Count | None = None


@message(230)
class WriteSlicesReply:
    """Reply to `WriteSlices`: a file per pinned slice, or None if the long poll timed out first."""

    files: list[SliceFile] | None


@message(229)
class WriteSlices(RequestMessage[WriteSlicesReply]):
    """Make a primary store its pinned slices. Repeat the request to keep waiting.

    Attributes:
        updates: The update count at which to store them. A slice that was pinned at a higher count
            is stored at that one.
        exact: True to fail if a slice has passed ``updates`` without keeping that version.
        folder: The folder of the files, if that is not the checkpoint's ID.
    """

    table: str
    checkpoint: Folder
    updates: Count
    exact: bool
    folder: Folder | None = None


class LastCheckpoint(NamedTuple):
    """A notice that a table has been saved, so that the peer ``leaving`` can shut down.

    The ``primaries`` that wrote this final checkpoint accept no pushes for as long as that peer is one
    of the table's replicas.
    """

    leaving: PeerId
    primaries: list[PeerId]


@message(231)
class EndCheckpoint(RequestMessage[Acknowledged]):
    """Ask a shard to release the versions and buffers that it keeps for a checkpoint.

    ``last`` is set if this was the table's final checkpoint before a shutdown.
    """

    table: str
    checkpoint: Folder
    last: LastCheckpoint | None = None


@message(232)
class ReportCheckpoints(RequestMessage[Acknowledged]):
    """Tell the leader the (name, attempt, Unix time) of tables' newest checkpoints."""

    tables: list[tuple[str, int, Seconds]]


@message(234)
class ListStoredTablesReply:
    """Reply to `ListStoredTables`; ``errors`` describes the tables that cannot be read."""

    tables: list[StoredTable]
    errors: list[str]


@message(233)
class ListStoredTables(RequestMessage[ListStoredTablesReply]):
    """Ask a shard which tables the storage holds. The leader itself may have no access to it."""


@message(235)
class DropStoredTable(RequestMessage[Acknowledged]):
    """Ask a shard to delete a table's checkpoints."""

    folder: Folder


@message(248)
class CheckSlices(RequestMessage[Acknowledged]):
    """Ask a shard to check that its storage has the ``files`` of all slices of a run's checkpoint."""

    run: RunName
    checkpoint: Folder
    files: list[SliceFile]


@message(249)
class LoadSlices(RequestMessage[SlicesLeft]):
    """Make a primary load ``slices`` from their ``files`` in a run's checkpoint, and replicate them.

    Slices that have weights are skipped. Repeat the request until no slices are left.
    """

    table: str
    slices: list[SliceRef]
    checkpoint: Folder
    files: list[SliceFile]


@message(250)
class ReadStoredWeights(RequestMessage[Acknowledged]):
    """Ask a shard for the dense weights of a slice in a run's checkpoint, as a float32 body."""

    run: RunName
    checkpoint: Folder
    index: Count
    file: SliceFile


@message(251)
class DeleteCheckpoints(RequestMessage[Acknowledged]):
    """Ask a shard to delete the stored slices that a run no longer needs; see `RunSlices.collect`.

    ``abandoned`` names unfinished checkpoints that will never be committed, and are deleted too.
    """

    run: RunName
    tenure: Count
    step: Count
    keep: list[tuple[Count, Count]]
    abandoned: list[Folder]
