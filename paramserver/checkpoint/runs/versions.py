"""Reads the versions of a run from its output, while the run may add and delete some.

A *version* is a checkpoint at the end of a file of data. All calls block, and none writes anything.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Literal, NamedTuple

from paramserver.checkpoint.log import CheckpointLog, LogPosition, parse_position
from paramserver.checkpoint.manifest import MAX_MANIFEST_BYTES, Version, decode_manifest
from paramserver.checkpoint.runs.chains import read_increment
from paramserver.checkpoint.runs.saved import Checkpoint, has_log, open_log
from paramserver.config import RowBlock, merge_blocks
from paramserver.errors import BadCheckpoint, UnknownVersion

VersionState = Literal["ok", "undone", "damaged"]


class ListedVersion(NamedTuple):
    """One entry in the list of a follow run's versions, as `VersionReader.list` returns it.

    Its ``state`` is "undone" if the run has rolled back to an older version, and "damaged" if a restore
    has found it corrupt. The files of a version that is "ok" are verified only when they are read.
    """

    version: Version
    position: LogPosition
    state: VersionState


class VersionReader:
    """Lists and opens the versions of the run with the directory, URL or log ``run``.

    The run need not exist yet. Every method raises `StorageFailed` while its output is unavailable.

    Attributes:
        unreadable: The error of each manifest that the last call of `list` had to leave out.
    """

    def __init__(self, run: Path | CheckpointLog) -> None:
        self._log = open_log(run) if isinstance(run, Path) else run
        self._run = run if isinstance(run, Path) else run.location
        self._records: dict[LogPosition, Version | None] = {}
        self.unreadable: Sequence[BadCheckpoint] = ()

    def list(self) -> Sequence[ListedVersion]:
        """Return the run's versions, the newest first.

        Manifests are cached, so it is cheap to call this repeatedly to watch for new versions.
        """
        if isinstance(self._run, Path) and not has_log(self._run):
            self._records = {}
            self.unreadable = ()
            return []
        listing = self._log.listing()
        unreadable = []
        records = {at: self._records[at] for at in listing.checkpoints if at in self._records}
        if self._is_another_run(records):
            records = {}
        versions = []
        for position in listing.checkpoints:
            try:
                if position not in records:
                    records[position] = self._log.read(position).version
            except BadCheckpoint as error:
                if not self._was_collected(position):
                    unreadable.append(error.copy())
            if (version := records.get(position)) is not None:
                state: VersionState = "ok" if position in listing.lineage else "undone"
                if position in listing.damaged:
                    state = "damaged"
                versions.append(ListedVersion(version, position, state))
        self._records = records
        self.unreadable = unreadable
        return versions

    def _is_another_run(self, records: Mapping[LogPosition, Version | None]) -> bool:
        """Return True if a new run may have replaced the one from which ``records`` were read.

        The newest version in ``records`` is compared with the manifest that is now at its position.
        """
        if not records:
            return False
        position = next((at for at, version in records.items() if version), max(records))
        content = self._log.directory.read(f"log/{position}.json", MAX_MANIFEST_BYTES) or b""
        try:
            return _version_in(content) != records[position]
        except BadCheckpoint:
            return True

    def open(self, number: int) -> Checkpoint:
        """Return the checkpoint of a version. Read its files inside `reading`.

        Raises:
            UnknownVersion: The run has no such version, or no longer.
            BadCheckpoint: Its manifest is damaged, or it may be one of the `unreadable` ones.
        """
        positions = {one.version.number: one.position for one in self.list()}
        if number in positions:
            with self._unless_collected(positions[number]):
                manifest = self._log.read(positions[number])
            if manifest.version is not None and manifest.version.number == number:
                return Checkpoint.of(self._log, manifest)
            self._records = {}
            raise UnknownVersion(f"{self._run} has been replaced by another run")
        if self.unreadable:
            raise BadCheckpoint(f"cannot find version {number}: {self.unreadable[0]}")
        kept = ", ".join(map(str, sorted(positions))) or "none"
        raise UnknownVersion(f"{self._run} has no version {number}: it has {kept}")

    def reading(self, checkpoint: Checkpoint) -> contextlib.AbstractContextManager[None]:
        """Return a context manager for reading the files of a version that the run may delete.

        If the version is deleted meanwhile, the context raises `UnknownVersion` instead of
        `BadCheckpoint`. The run deletes a manifest before its files, so a missing file is damage only
        if the manifest is still there afterward.
        """
        return self._unless_collected(checkpoint.position)

    @contextlib.contextmanager
    def _unless_collected(self, position: LogPosition) -> Iterator[None]:
        try:
            yield
        except BadCheckpoint:
            if not self._was_collected(position):
                raise
            raise UnknownVersion(
                f"{self._run} has just deleted that version: see checkpoint.keep_versions"
            ) from None

    def _was_collected(self, position: LogPosition) -> bool:
        return position not in self._log.listing().checkpoints

    def changes(self, held: Checkpoint, new: Checkpoint) -> Sequence[RowBlock] | None:
        """Return the sparse rows that have changed from the version ``held`` to the version ``new``.

        Use this to update a loaded model without reading all its rows again. The files are verified.

        A deleted row has a record that starts with NaN. Rows that have merely expired are not listed:
        the caller finds them by their stamps, with `paramserver.shard.lacks_row`.

        Args:
            held: The version that the caller has. The run may have deleted it since.
            new: A later version. It may belong to a later chain.

        Returns:
            One block for each sparse table, float32 [n, width]. The result is None if no intact
            increments lead from one version to the other, so the caller must read ``new`` in full.
        """
        blocks = [
            RowBlock.empty(table.width) for _, table in new.manifest.table_spec().sparse_tables
        ]
        folder: str | None = new.manifest.folder
        newer: list[Checkpoint] = []
        try:
            while folder != held.manifest.folder:
                position, _ = parse_position(folder or "")
                if position is None or position <= held.position:
                    return None
                manifest = self._log.read(position) if newer else new.manifest
                if manifest.folder != folder:
                    return None
                newer.append(Checkpoint.of(self._log, manifest))
                folder = manifest.parent
            for checkpoint in newer:
                for store, block in enumerate(blocks):
                    blocks[store] = merge_blocks([block, *read_increment(checkpoint, store)])
        except BadCheckpoint:  # a full read reports the damage, if ``new`` needs that file
            return None
        return blocks


@lru_cache(maxsize=1)
def _version_in(manifest: bytes) -> Version | None:
    """Return the `Version` in an encoded manifest, or None if it has none.

    The result is cached, because decoding would take most of the time of a poll that finds nothing new.
    """
    return decode_manifest(manifest).version
