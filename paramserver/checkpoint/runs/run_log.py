"""Adds a driver's checkpoints to a run's log, and fences earlier drivers. All calls block."""

from __future__ import annotations

import contextlib
import secrets
from collections.abc import Iterator
from pathlib import Path

from paramserver.checkpoint.copying import copy_checkpoint_files, digest_of
from paramserver.checkpoint.log import (
    MIN_KEPT,
    CheckpointLog,
    LogPosition,
    parse_position,
)
from paramserver.checkpoint.manifest import FileDigest, Manifest
from paramserver.checkpoint.runs.saved import (
    BEST_FILE,
    Checkpoint,
    attempt_and_step,
    folder_name,
    newest_valid,
)
from paramserver.checkpoint.storage.directory import OnProgress
from paramserver.errors import Fenced, LockLost


class RunLog:
    """Commits the checkpoints of one driver, in a segment of the log that belongs to it alone.

    The driver that starts last wins: its segment fences those of all earlier drivers, which raise
    `LockLost` at their next checkpoint. Every method may also raise `StorageFailed`.

    Args:
        checkpoints: The run's log.
        segment: The driver's segment. By default, `take_over` chooses one after the log's last.
        since: Checkpoints in earlier segments than this belong to another run of the same name.
        owner: The ID that this driver had earlier, if it continues an interrupted upload.

    Attributes:
        newest: The last manifest that this driver has committed, if any.
        write_error: Why the storage has refused a later checkpoint, if it has.
    """

    def __init__(
        self,
        checkpoints: CheckpointLog,
        segment: int | None = None,
        *,
        since: int = 0,
        owner: str | None = None,
    ) -> None:
        self.checkpoints = checkpoints
        self.segment = segment
        self._since = since
        self.owner = owner or secrets.token_hex(8)
        self.newest: Manifest | None = None
        self.write_error: str | None = None

    def take_over(self) -> tuple[LogPosition, Manifest | None]:
        """Make this driver the log's only writer, in preparation for a checkpoint.

        Returns the position for the new checkpoint and the previous manifest; see `CheckpointLog.head`.

        Raises:
            LockLost: A later driver has taken over.
        """
        if self.segment is None:
            segment = self.checkpoints.listing().next.segment + 1
            # A call that hung may have chosen meanwhile, and a second segment would fence the first.
            self.segment = self.segment or segment
        with self._fencing():
            return self.checkpoints.head(self.segment, self.owner)

    def positions(self) -> list[LogPosition]:
        """Return the positions of the run's checkpoints, the newest first. Some may be damaged."""
        return [at for at in self.checkpoints.listing().lineage if at.segment >= self._since]

    def latest(self, start: Checkpoint | None = None) -> Checkpoint | None:
        """Return the run's newest valid checkpoint, if it has any; raises like `newest_valid`.

        If this driver has resumed from ``start``, any later checkpoints of other drivers belong to an
        abandoned attempt. They are ignored, also in a fallback.
        """
        positions = self.positions()
        if start is not None:
            earlier = {parse_position(start.manifest.folder)[0], *start.older}
            positions = [at for at in positions if at.segment == self.segment or at in earlier]
        return newest_valid(self.checkpoints, positions)

    def write_file(self, folder: str, path: Path) -> FileDigest:
        """Store a local file in a checkpoint's ``folder`` under its own name, and return its digest."""
        digest = digest_of(path)
        self.checkpoints.directory.write_file(f"{folder}/{path.name}", path)
        return digest

    def commit(self, position: LogPosition, manifest: Manifest) -> None:
        """Make a checkpoint the run's newest; raises like `take_over` and `CheckpointLog.commit`."""
        with self._fencing():
            self.checkpoints.commit(position, manifest)
        self.newest = manifest

    def collect(self, keep: int) -> bool:
        """Delete all but the newest ``keep`` checkpoints; see `CheckpointLog.collect`.

        Returns True if the run still has a fallback that shares no file with its newest checkpoint.
        """
        fallback = self.checkpoints.collect(max(keep, MIN_KEPT))
        return fallback is not None and fallback.segment >= self._since

    def supersede_after(self, start: Checkpoint) -> None:
        """Mark as abandoned the checkpoints that earlier drivers took after the checkpoint ``start``.

        Nothing happens if ``start`` is from another log.

        Call this once the driver has committed a checkpoint that descends from ``start``.
        """
        first, _ = parse_position(start.manifest.folder)
        if first is not None and self.checkpoints.directory.list(start.manifest.folder):
            for position in self.positions():
                if position > first and position.segment != self.segment:
                    self.checkpoints.supersede(position)

    def add_copy(
        self, manifest: Manifest, source: Path, on_progress: OnProgress = lambda _: None
    ) -> Manifest:
        """Commit a copy of another log's checkpoint, whose files are in the local folder ``source``.

        The folders of its chain must be beside ``source``. The copy has all files in one folder.

        Returns:
            The manifest of the copy.

        Raises:
            BadCheckpoint: One of the files is missing or corrupt.
            LockLost: A later driver has taken over.
        """
        position, previous = self.take_over()
        original = manifest
        manifest = manifest.flattened()
        same = previous and (previous.owner, previous.slices) == (self.owner, manifest.slices)
        if previous and same and (manifest.slices or previous.opaque == manifest.opaque):
            self.newest = previous
            return previous
        folder = folder_name(position, *attempt_and_step(manifest.folder), self.owner)
        target = self.checkpoints.directory
        lost = copy_checkpoint_files(
            original, source, target, on_progress, folder=folder, optional={BEST_FILE}
        )
        opaque = {name: digest for name, digest in manifest.opaque.items() if name not in lost}
        copy = manifest.model_copy(update={"folder": folder, "owner": self.owner, "opaque": opaque})
        self.commit(position, copy)
        return copy

    @contextlib.contextmanager
    def _fencing(self) -> Iterator[None]:
        try:
            yield
        except Fenced:
            raise LockLost(f"another driver has taken over {self.checkpoints.location}") from None
