"""The log of a table's checkpoints in the storage. All calls block.

    tables/FOLDER/log/SEGMENT-NUMBER.json                        a manifest; if empty, a seal
    tables/FOLDER/log/dropped                                  the table was dropped
    tables/FOLDER/slices/SEGMENT-NUMBER-WRITER/INDEX.safetensors  with any rows: see `transfer`

A checkpoint is committed by creating its manifest at the next position, which only one writer can
do. The manifest is created after all slices, so a checkpoint is either complete or absent.

The invariant is that an earlier writer can commit nothing once the table has been restored elsewhere.
Otherwise a shard that survived in a partition could make its stale weights the newest checkpoint. Each
restore therefore starts a new segment of the log, and first seals the earlier segments by taking their
next position, as in CORFU (Balakrishnan et al. 2012).

For example, shard A has committed position 0-4, and is then cut off from the cluster but not from the
storage. The cluster restores the table on shard B, which creates the seal 0-5 and loads checkpoint 0-4.
When A tries to commit at 0-5, the file exists already. A finds that the log has moved on to segment 1,
and raises `Fenced`. Had A been faster, B would have sealed 0-6 and loaded A's checkpoint 0-5.

Seals and tombstones are empty files, so that a table can be restored and dropped on a full disk.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

from paramserver.checkpoint.messages import SliceFile
from paramserver.checkpoint.storage.directory import Directory
from paramserver.checkpoint.tables.files import (
    MAX_MANIFEST_BYTES,
    Manifest,
    decode_manifest,
    decode_slice,
    encode_manifest,
    encode_slice,
)
from paramserver.cluster.messages import StoredTable
from paramserver.config import FOLDER_PATTERN
from paramserver.errors import BadCheckpoint, Fenced, NotReady, Rejected, StorageFailed
from paramserver.shard import SliceSnapshot

ROOT = "tables"
MAX_SEAL_CONFLICTS = 100
_POSITION = re.compile(rf"{ROOT}/[^/]+/(?:log|slices)/(\d{{6,15}})-(\d{{10,15}})(.*)")


class LogPosition(NamedTuple):
    """A position in a table's log of checkpoints. Its string form sorts in the same order."""

    segment: int
    number: int

    def __str__(self) -> str:
        return f"{self.segment:06d}-{self.number:010d}"


class _Records(NamedTuple):
    """A listing of the log: the positions of all records and of the manifests, in order."""

    positions: list[LogPosition]
    manifests: list[LogPosition]
    dropped: bool

    @property
    def next(self) -> LogPosition:
        """The position that the next record would take."""
        if not self.positions:
            return LogPosition(0, 0)
        segment, number = last = self.positions[-1]
        return (
            LogPosition(segment, number + 1)
            if last in self.manifests
            else LogPosition(segment + 1, 0)
        )


class Head(NamedTuple):
    """The end of a checkpoint log: its next free position, and its newest manifest with its position.

    ``newest`` and ``manifest`` are None if the log has no checkpoint.
    """

    next: LogPosition
    newest: LogPosition | None
    manifest: Manifest | None


class SliceFiles:
    """Reads and writes the slice files of the checkpoints under ``prefix`` in the storage.

    Every method may also raise the errors of `Directory`.
    """

    def __init__(self, storage: Directory, prefix: str) -> None:
        self._storage = storage
        self._prefix = prefix
        self.location = f"{storage.location}/{prefix}"

    def write_slice(
        self, checkpoint: str, index: int, snapshot: SliceSnapshot, part: int | None = None
    ) -> SliceFile:
        """Store the tensors of a slice, or of a ``part`` of its rows; return the file's entry."""
        pieces, entry = encode_slice(snapshot)
        self._storage.write(self._slice_key(checkpoint, index, part), *pieces)
        return entry

    def read_slice(
        self, checkpoint: str, index: int, entry: SliceFile, part: int | None = None
    ) -> SliceSnapshot:
        """Read the tensors of a slice of a checkpoint, or of a ``part`` of its rows.

        Raises:
            BadCheckpoint: Its file is missing or corrupt.
        """
        key = self._slice_key(checkpoint, index, part)
        content = self._storage.read(key, entry.size + 1)
        try:
            if content is None:
                raise BadCheckpoint("no such file")
            return decode_slice(content, entry)
        except BadCheckpoint as error:
            raise self._corrupt(key, checkpoint, error) from None

    def is_complete(self, checkpoint: str, files: Sequence[SliceFile]) -> bool:
        """Return True if this storage has the files of all slices of a checkpoint."""
        sizes = self._storage.list(f"{self._prefix}/slices/{checkpoint}")
        return all(
            sizes.get(self._slice_key(checkpoint, index)) == entry.size
            for index, entry in enumerate(files)
        )

    def not_shared(self) -> StorageFailed:
        """Return the error to raise if other shards' slice files are missing from this shard's storage.

        This happens if ``cluster.storage`` is not the same location on all shards.
        """
        return StorageFailed(
            f"slices that other shards wrote are not in {self.location}: cluster.storage must be "
            "the same folder or bucket on all shards"
        )

    def abandon(self, checkpoints: Iterable[str]) -> None:
        """Delete the slices of checkpoints that will never be committed."""
        for checkpoint in checkpoints:
            self._storage.delete([*self._storage.list(f"{self._prefix}/slices/{checkpoint}")])

    def _corrupt(self, key: str, checkpoint: str, error: Exception) -> BadCheckpoint:
        return BadCheckpoint(f"{self._storage.location}/{key} is damaged ({error})")

    def _slice_key(self, checkpoint: str, index: int, part: int | None = None) -> str:
        name = f"{index:04d}" if part is None else f"{index:04d}-{part:06d}"
        return f"{self._prefix}/slices/{checkpoint}/{name}.safetensors"


class TableLog(SliceFiles):
    """The log of one table's checkpoints, which is kept in ``folder`` in the storage."""

    def __init__(self, storage: Directory, folder: str) -> None:
        super().__init__(storage, f"{ROOT}/{folder}")
        self._tombstone = f"{self._prefix}/log/dropped"

    def open(self, segment: int) -> Head:
        """Seal all segments before ``segment``, and return the head of the log.

        Raises:
            Fenced: The table has been restored in a later segment.
            Rejected: The table was dropped.
            BadCheckpoint: The newest manifest is corrupt.
        """
        conflicts = 0
        while (records := self._records()).next.segment < segment and not records.dropped:
            conflicts += not self._storage.create(self._record_key(records.next), b"")
            if conflicts > MAX_SEAL_CONFLICTS:
                raise NotReady(f"cannot take over {self.location}: another cluster keeps writing")
        self._check_writable(records, segment)
        newest = records.manifests[-1] if records.manifests else None
        return Head(records.next, newest, self._manifest(newest) if newest is not None else None)

    def _check_writable(self, records: _Records, segment: int) -> None:
        if records.dropped:
            raise Rejected(f"{self.location} was deleted when its table was dropped: drop it again")
        if records.next.segment > segment:
            raise self.fenced()

    def fenced(self) -> Fenced:
        """Return the error for a commit that is refused because the table was restored elsewhere."""
        return Fenced(
            f"{self.location} has been restored elsewhere: if two clusters share cluster.storage, "
            "give each its own cluster.name"
        )

    def commit(self, position: LogPosition, manifest: Manifest) -> None:
        """Make a checkpoint the newest. After an error, it may or may not be committed.

        Raises:
            StorageFailed: Some of its slices are not in this storage.
            NotReady: Another writer was first.
            Fenced, Rejected: See `open`.
        """
        if not self.is_complete(manifest.checkpoint, manifest.slices):
            self.abandon([manifest.checkpoint])
            self._check_writable(self._records(), position.segment)
            if self._records().next == position:
                raise self.not_shared()
        elif self._storage.create(self._record_key(position), encode_manifest(manifest)):
            # The position may have been free only because its record was garbage collected.
            records = self._records()
            if records.manifests[-1:] == [position] and not records.dropped:
                if self.is_complete(manifest.checkpoint, manifest.slices):
                    return
                self._storage.delete([self._record_key(position)])
        self._check_writable(self._records(), position.segment)
        raise NotReady(f"another shard has committed a checkpoint in {self.location}: retry")

    def collect(self, keep: int) -> None:
        """Delete all but the newest ``keep`` checkpoints, and the files left by failed writers.

        Files for log positions that have no record yet are kept, because their writer may still commit
        them.
        """
        records = self._records()
        kept = {position: self._manifest(position) for position in records.manifests[-keep:]}
        folders = tuple(f"{self._prefix}/slices/{one.checkpoint}/" for one in kept.values())
        oldest, garbage = min(kept, default=LogPosition(0, 0)), []
        for key in self._storage.list(self._prefix):
            position, suffix = _parse(key)
            if position is None or position >= records.next or key.startswith(folders):
                continue
            if suffix != ".json" or position < oldest:
                garbage.append(key)
        self._storage.delete(sorted(garbage))  # manifests first, so that none lacks its slices

    def drop(self) -> None:
        """Delete all checkpoints, leaving a tombstone that stops writers."""
        self._storage.create(self._tombstone, b"")
        self._storage.delete(sorted(self._storage.list(self._prefix).keys() - {self._tombstone}))

    def describe(self, *, in_use: bool) -> StoredTable | None:
        """Describe the table's newest checkpoint, or return None if it has none or was dropped.

        Unless ``in_use`` is True, this also deletes a dropped table's remaining files and its
        tombstone.

        Raises:
            BadCheckpoint: The newest manifest is corrupt.
        """
        records = self._records()
        if records.dropped and not in_use:
            self.drop()
            self._storage.delete([self._tombstone])
        if records.dropped or not records.manifests:
            return None
        manifest = self._manifest(newest := records.manifests[-1])
        return StoredTable(
            manifest.table,
            self._prefix.removeprefix(f"{ROOT}/"),
            records.next.segment,
            str(newest),
            manifest.time,
            manifest.shards,
            manifest.spec.model_dump(mode="json", exclude_defaults=True),
        )

    def _records(self) -> _Records:
        sizes = self._storage.list(f"{self._prefix}/log")
        parsed = [(*_parse(key), size) for key, size in sizes.items()]
        found = {at: size for at, suffix, size in parsed if at is not None and suffix == ".json"}
        positions = sorted(found)
        return _Records(positions, [at for at in positions if found[at]], self._tombstone in sizes)

    def _manifest(self, position: LogPosition) -> Manifest:
        key = self._record_key(position)
        content = self._storage.read(key, MAX_MANIFEST_BYTES)
        if content is None:
            raise NotReady(f"{self._storage.location}/{key} was just replaced: retry")
        try:
            return decode_manifest(content)
        except BadCheckpoint as error:
            raise self._corrupt(key, str(position), error) from None

    def _corrupt(self, key: str, checkpoint: str, error: Exception) -> BadCheckpoint:
        root, (position, _) = self._storage.location, _parse(f"{self._prefix}/slices/{checkpoint}")
        return BadCheckpoint(
            f"{root}/{key} is damaged ({error}): check that every shard mounts the same storage, or "
            "put back a copy; to fall back to the previous checkpoint, if there is one, back up "
            f"{self.location}, and move {root}/{self._record_key(position)} out of it while the "
            "cluster is stopped"
        )

    def _record_key(self, position: LogPosition | None) -> str:
        return f"{self._prefix}/log/{position}.json"


def _parse(key: str) -> tuple[LogPosition | None, str]:
    """Split a file's key into the log position that it names, if any, and the rest of the key."""
    match = _POSITION.fullmatch(key)
    return (LogPosition(int(match[1]), int(match[2])), match[3]) if match else (None, "")


def list_tables(storage: Directory, in_use: Collection[str]) -> tuple[list[StoredTable], list[str]]:
    """Return the tables that have a checkpoint, and an error message for each unreadable one.

    Args:
        storage: The cluster's storage.
        in_use: The folders of the tables in the cluster map, whose tombstones are still needed.
    """
    tables, errors = [], []
    for folder in sorted({key.split("/")[1] for key in storage.list(ROOT) if key.count("/") > 2}):
        try:
            if re.fullmatch(FOLDER_PATTERN, folder):
                tables.append(TableLog(storage, folder).describe(in_use=folder in in_use))
        except BadCheckpoint as error:
            errors.append(str(error))
    return [table for table in tables if table is not None], errors
