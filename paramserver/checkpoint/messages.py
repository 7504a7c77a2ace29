"""Messages that checkpoint and restore tables and runs."""

from __future__ import annotations

from typing import Annotated, NamedTuple

import zstandard
from pydantic import Field, TypeAdapter

from paramserver.base import PeerId
from paramserver.cluster.messages import Folder, StoredTable
from paramserver.coordination import Member
from paramserver.errors import BadMessage
from paramserver.rpc import Count, Done, RequestMessage, Seconds, message
from paramserver.shard.messages import SliceRef, SlicesLeft

RunName = Annotated[str, Field(max_length=128, pattern=r"^[A-Za-z0-9_-][A-Za-z0-9._-]*$")]
FileName = Annotated[str, Field(pattern=r"^[A-Za-z0-9_-][A-Za-z0-9._-]{0,200}$")]
MAX_FILE_BYTES = 1 << 30
MAX_LISTING_BYTES = 64 << 20


class SliceFile(NamedTuple):
    """One file of a stored slice; see `paramserver.checkpoint.slices.files`.

    Attributes:
        size: Its size in bytes.
        hash: Its BLAKE3 hash.
        store: If the file holds rows of a sparse table, the index of the row store that they belong to.
        rows: If the file holds rows of a sparse table, the number of rows.
        layer: 0 for a file of the full copy. The files of one increment have the same number, which is
            higher than those of earlier increments.
        age: How many checkpoints ago the file was written, which tells its folder.
    """

    size: Annotated[int, Field(ge=0, le=MAX_FILE_BYTES)]
    hash: str
    store: Count
    rows: Count
    layer: Count = 0
    age: Count = 0


class StoredSlice(NamedTuple):
    """A slice in a checkpoint.

    Attributes:
        updates: Its update count.
        step: Its BSP step.
        files: Its files. The records of later ones replace those of earlier ones.
        has_increment: True if the files include the `Increment` that was asked for, even an empty one.
        expiry: The ``expire_after`` of each sparse table. A resumed run may have another, which must
            not revive the expired rows in older files.
    """

    updates: Count
    step: Count
    files: list[SliceFile]
    has_increment: bool = False
    expiry: tuple[Count | None, ...] = ()


class Increment(NamedTuple):
    """A request to checkpoint only the rows that have changed since an earlier checkpoint.

    ``parent`` is the folder of that checkpoint, and ``inherited`` is the number of its files of rows
    that each slice reuses. A primary that does not know which rows have changed writes all rows.
    """

    parent: Folder
    inherited: tuple[Count, ...]


class PendingFile(NamedTuple):
    """A checkpoint file that a shard needs the run's driver to write or read for it.

    A shard without access to the run's checkpoints lists such files in `TransferStatus`, and the driver
    moves each with `RelayFile`. ``number`` identifies the file among those of the ``slice``. ``size``
    is the number of bytes to write, and 0 for a file to read.
    """

    slice: Count
    number: Count
    size: Annotated[int, Field(ge=0, le=MAX_FILE_BYTES)]


class StoragePath(NamedTuple):
    """The directory of a run's checkpoints, as a ``prefix`` in the storage with this ``identity``."""

    identity: str
    prefix: Annotated[str, Field(max_length=1000)]


@message(4001)
class ReserveBuffers(RequestMessage[SlicesLeft]):
    """Make a primary prepare the memory that updates will need while its slices are pinned.

    Repeat the request until no slices are left.
    """

    table: str


@message(4002)
class PinSlicesReply:
    """The reply to `PinSlices`, with the update count and the BSP step of each slice.

    All replicas have these updates, unless a slice has not reached the request's ``target`` yet.
    """

    versions: list[tuple[Count, Count]]


@message(4003)
class PinSlices(RequestMessage[PinSlicesReply]):
    """Make a primary keep its slices' current versions, and the next few, for a checkpoint.

    Attributes:
        checkpoint: The ID of the checkpoint. Each retry has a new ID.
        leaving: The peer that is shutting down, if any. The slices then accept no pushes for as long as
            that peer is one of their replicas.
        catch_up: If ``leaving`` is set, the update count up to which the slices still accept pushes.
        target: For a run, keep only each slice's first version with at least this many updates. The
            sender repeats the request until every slice has reached that version.
        export: True if the slices are pinned for a model file, which needs only their weights. An
            export does not interrupt a checkpoint that is in progress.
        open_step: For a durable table, a BSP step that only some slices have applied. Those slices
            also keep, and report, their version from before that step.
    """

    table: str
    checkpoint: Folder
    slices: list[SliceRef]
    leaving: PeerId | None = None
    catch_up: Count = 0
    target: Count | None = None
    export: bool = False
    open_step: Count | None = None


@message(4004)
class TransferStatus:
    """The reply to `WriteSlices` and to `LoadSlices`.

    Attributes:
        written: The slices that were written, or None while the transfer is in progress.
        pending: The files that the shard is waiting for the driver to read or write with `RelayFile`.
    """

    written: list[StoredSlice] | None
    pending: list[PendingFile]


@message(4005)
class WriteSlices(RequestMessage[TransferStatus]):
    """Make a primary store its pinned slices. Repeat the request to keep waiting.

    Attributes:
        checkpoint: The ID under which `PinSlices` pinned the slices.
        folder: The folder of the files.
        updates: The update count at which to store them. A slice that was pinned at a higher count is
            stored at that higher count.
        exact: True to fail if a slice has passed ``updates`` without keeping that version.
        path: The location of the run's checkpoints, if the table belongs to a run. The files pass
            through the driver if this is None, or if the primary does not have that storage.
        known: The files that the driver is already relaying, which the reply does not list again.
        increment: The increment to write, if any.
    """

    table: str
    checkpoint: Folder
    folder: Folder
    updates: Count
    exact: bool = True
    path: StoragePath | None = None
    known: tuple[PendingFile, ...] = ()
    increment: Increment | None = None


class LastCheckpoint(NamedTuple):
    """A notice that a table has been saved, so that the peer ``leaving`` can shut down.

    The ``primaries`` that wrote this final checkpoint accept no pushes for as long as that peer is one
    of the table's replicas.
    """

    leaving: PeerId
    primaries: list[PeerId]


@message(4006)
class EndCheckpoint(RequestMessage[Done]):
    """Ask a shard to release the versions and buffers that it keeps for a checkpoint.

    ``last`` is set if this was the table's final checkpoint before a shutdown.
    """

    table: str
    checkpoint: Folder
    last: LastCheckpoint | None = None


@message(4007)
class ReportCheckpoints(RequestMessage[Done]):
    """Tell the leader when durable tables were last checkpointed, for recording in the cluster map.

    Each entry of ``tables`` has a table's name, its attempt, and the Unix time of its newest
    checkpoint.
    """

    tables: list[tuple[str, int, Seconds]]


class Holder(NamedTuple):
    """A shard's note in ``cluster.storage`` that it is alive and has durable tables in memory.

    A restarted cluster waits for such shards before it restores a table, because they may have newer
    pushes than the checkpoint; see `paramserver.checkpoint.tables.holders`.

    Attributes:
        name: The shard's name.
        incarnation: Its incarnation.
        address: Its ``host:port``.
        folders: The folders of the durable tables of which it is a replica.
        renewals: How often it has rewritten the record.
    """

    name: str
    incarnation: Annotated[int, Field(ge=0, lt=1 << 63)]
    address: str
    folders: list[Folder]
    renewals: Count

    @property
    def member(self) -> Member:
        """The shard's name, incarnation and address, as a `Member` of a cluster map."""
        return Member(name=self.name, incarnation=self.incarnation, address=self.address)


@message(4008)
class ListStoredTablesReply:
    """Reply to `ListStoredTables`: `StoredTables` as JSON, compressed so that they fit in a message."""

    content: bytes


class StoredTables(NamedTuple):
    """What a cluster's storage holds.

    Attributes:
        tables: The tables that can be restored.
        errors: A description of each table that cannot be read.
        saved_map: The storage's copy of the `ClusterMap`, serialized, if it has one.
        holders: The shards that held tables when they last wrote to the storage.
    """

    tables: list[StoredTable]
    errors: list[str]
    saved_map: dict[str, object] | None
    holders: list[Holder]

    def to_reply(self) -> ListStoredTablesReply:
        """Return the reply to `ListStoredTables`."""
        return ListStoredTablesReply(zstandard.compress(TypeAdapter(StoredTables).dump_json(self)))

    @staticmethod
    def from_reply(reply: ListStoredTablesReply) -> StoredTables:
        """Read the reply to `ListStoredTables`, or raise `BadMessage`."""
        try:
            with zstandard.ZstdDecompressor().stream_reader(reply.content) as reader:
                return TypeAdapter(StoredTables).validate_json(reader.read(MAX_LISTING_BYTES))
        except zstandard.ZstdError, ValueError:
            raise BadMessage("a shard has sent an invalid list of the stored tables") from None


@message(4009)
class ListStoredTables(RequestMessage[ListStoredTablesReply]):
    """Ask a shard which tables the storage holds. The leader itself may have no access to it."""


@message(4010)
class DropStoredTable(RequestMessage[Done]):
    """Ask a shard to delete a table's checkpoints."""

    folder: Folder


@message(4011)
class RelayFile(RequestMessage[Done]):
    """Move a pending file between a shard and the run's driver.

    A file that the shard reads is the body of this request, and one that it writes is the reply's body.
    """

    table: str
    checkpoint: Folder
    file: PendingFile


@message(4012)
class LoadSlices(RequestMessage[TransferStatus]):
    """Ask a primary to load a run's ``slices`` from the checkpoint files in ``stored``.

    The primary also replicates them to its backups.

    Slices that have weights are skipped. Repeat the request to keep waiting. ``chain`` has the folders
    of inherited files, as in the manifest. `WriteSlices` describes the other attributes.
    """

    table: str
    checkpoint: Folder
    folder: Folder
    slices: list[SliceRef]
    stored: list[StoredSlice]
    path: StoragePath | None = None
    known: tuple[PendingFile, ...] = ()
    chain: tuple[Folder, ...] = ()
