"""The log of the checkpoints of one table or run: commits, fencing and garbage collection.

All calls block. The log's directory has these files:

    log/SEGMENT-NUMBER.json        a record: the manifest of a checkpoint, or a seal, which is empty
    log/SEGMENT-NUMBER.ack         says that this record is a manifest, and was acknowledged
    log/SEGMENT-NUMBER.damaged     says that a restore has given this checkpoint up
    log/SEGMENT-NUMBER.superseded  says that the user has continued the run from an older checkpoint
    log/SEGMENT-NUMBER.aside       says that a takeover went back behind this checkpoint, which stays
    log/dropped                    says that the table was dropped
    SEGMENT-NUMBER-NAME/           the files that a checkpoint has written; later ones may inherit some

A checkpoint is committed by creating its manifest at the next position, which only one writer can
do. The manifest is created after all other files, so a checkpoint is either complete or absent.

The first invariant is that an earlier writer can commit nothing once another has taken over. Otherwise
a shard or a driver that survived in a partition could make its stale weights the newest checkpoint.
Each new writer therefore starts a new segment of the log, and first seals the earlier segments by
taking their next position, as in CORFU (Balakrishnan et al. 2012).

For example, shard A has committed position 0-4, and is then cut off from the cluster but not from the
storage. The cluster restores the table on shard B, which creates the seal 0-5 and loads checkpoint 0-4.
When A tries to commit at 0-5, the file exists already. A finds that the log has moved on to segment 1,
and raises `Fenced`. Had A been faster, B would have sealed 0-6 and loaded A's checkpoint 0-5.

The second invariant is that the loss of an acknowledged manifest is noticed. A missing manifest would
look like a checkpoint that was never taken, and one that is truncated to zero bytes like a seal. The
writer therefore creates the ``.ack`` file before it acknowledges the checkpoint, and a position with
that file is a checkpoint whatever has happened to its record. For example, if ``0-4.json`` is emptied,
``0-4.ack`` makes a restore report it as damaged, instead of going back to checkpoint 0-3 in silence.
A manifest that is emptied before it has its ``.ack`` file does become a seal. That loses nothing that
was acknowledged, but its writer is fenced, and must be restarted.

In a run's folder without hard links, a manifest is empty for a moment after its creation. A crash then
leaves a seal. A new writer that looks at that moment also sees a seal, and may resume from the
checkpoint before. It seals the segment again before it commits, so its checkpoints still become the
newest. A run merely repeats some steps that way. A table would lose pushes, so it needs hard links.

Seals and markers are empty files, so that a table can be restored and dropped on a full disk.
"""

from __future__ import annotations

import contextlib
import re
from collections import deque
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from blake3 import blake3

from paramserver.checkpoint.manifest import (
    MAX_MANIFEST_BYTES,
    FileDigest,
    Manifest,
    decode_manifest,
    encode_manifest,
)
from paramserver.checkpoint.retention import Summary, independent, retained
from paramserver.checkpoint.storage.directory import Directory
from paramserver.errors import BadCheckpoint, Fenced, NotReady, Rejected, StorageFailed
from paramserver.migrations import OLD_FOLDER_LABEL

MIN_KEPT = 2
"""The fewest intact checkpoints that are kept, so that one is left if the newest is damaged later."""
MAX_SEAL_CONFLICTS = 100
READ_BYTES = 16 << 20
_TOMBSTONE = "log/dropped"
_POSITION = re.compile(r"(?:log/)?(\d{6,15})-(\d{10,15})(.*)")
_IN_LOG = re.compile(r"\.(json|ack|damaged|superseded|aside)(\.[0-9a-f]{16}\.part)?")
_IN_FOLDER = re.compile(
    rf"-(attempt[0-9]+-step[0-9]+{OLD_FOLDER_LABEL}-[0-9a-f]+|[0-9a-f]+(-[0-9]+)?)/[^/]+"
)


class LogPosition(NamedTuple):
    """A position in a log of checkpoints. Its string form sorts in the same order."""

    segment: int
    number: int

    def __str__(self) -> str:
        return f"{self.segment:06d}-{self.number:010d}"


def parse_position(key: str) -> tuple[LogPosition | None, str]:
    """Split a key or a folder's name into its leading log position, if any, and the rest."""
    match = _POSITION.fullmatch(key)
    return (LogPosition(int(match[1]), int(match[2])), match[3]) if match else (None, "")


def _own_position(key: str) -> LogPosition | None:
    """Return the position to which a file belongs, or None if no writer gives a file such a name.

    For example, a user's copy of a checkpoint's folder with the suffix ``.bak`` belongs to none.
    """
    position, rest = parse_position(key)
    pattern = _IN_LOG if key.startswith("log/") else _IN_FOLDER
    return position if pattern.fullmatch(rest) else None


class LogListing(NamedTuple):
    """The state of a log, as far as the names and sizes of its files show it.

    Attributes:
        next: The position in the log at which the next record would be created.
        checkpoints: The positions of all checkpoints, the newest first. Some may be damaged.
        acknowledged: The positions of the checkpoints that were acknowledged.
        damaged: The positions of the checkpoints that a restore has found damaged and skipped.
        dropped: True if the table was dropped.
        lineage: Like ``checkpoints``, but without those that are superseded or set aside.
        seals: The positions of the seals.
        aside: The positions of the checkpoints that are set aside.
    """

    next: LogPosition
    checkpoints: list[LogPosition]
    acknowledged: set[LogPosition]
    damaged: set[LogPosition]
    dropped: bool
    lineage: list[LogPosition]
    seals: set[LogPosition]
    aside: set[LogPosition]

    @property
    def newest(self) -> LogPosition | None:
        """The position of the newest checkpoint that is not marked as damaged, or None."""
        return next((one for one in self.checkpoints if one not in self.damaged), None)


class CheckpointLog:
    """The ordered log of one table's or run's checkpoints, stored in ``directory``.

    Use it to commit, list, read and delete checkpoints. Every method blocks, and may also raise the
    errors of `Directory`.
    """

    def __init__(self, directory: Directory) -> None:
        self.directory = directory
        self.location = directory.location
        self._summaries: dict[bytes, Summary] = {}  # by the hash of their manifests

    def listing(self) -> LogListing:
        """List the log's checkpoints and its next free position. Unlike `open`, this fences nobody."""
        sizes = self.directory.list("log")
        found = [(*parse_position(key), size) for key, size in sizes.items()]

        def having(suffix: str, min_size: int = 0) -> set[LogPosition]:
            return {at for at, rest, size in found if at and rest == suffix and size >= min_size}

        acknowledged = having(".ack")
        checkpoints = having(".json", 1) | acknowledged
        last = max(having(".json") | acknowledged, default=None)
        if last is None:
            following = LogPosition(0, 0)
        elif last in checkpoints:
            following = LogPosition(last.segment, last.number + 1)
        else:  # a seal has ended the segment
            following = LogPosition(last.segment + 1, 0)
        aside = having(".aside")
        return LogListing(
            next=following,
            checkpoints=sorted(checkpoints, reverse=True),
            acknowledged=acknowledged,
            damaged=having(".damaged"),
            dropped=_TOMBSTONE in sizes,
            lineage=sorted(checkpoints - having(".superseded") - aside, reverse=True),
            seals=having(".json") - checkpoints,
            aside=aside,
        )

    def orphans(self) -> list[str]:
        """Return the checkpoint folders whose manifests were lost from the log, the oldest first.

        A folder without a manifest may just be unfinished. But a writer starts a folder only at the
        log's next position, so a folder at a later position proves a loss. If the log has no checkpoint
        at all, each folder at an earlier position must have a seal, and a missing seal proves a loss
        too.

        For example, a writer that was killed during its first checkpoint leaves the seal 0-0 and the
        folder 1-0, which is not an orphan. If ``log/`` is then deleted, the next position is 0-0. The
        folder is now reported, because it may have been committed.
        """
        # The folders are listed first, so that those of a live writer are never ahead of the log.
        keys = self.directory.list("")
        listing = self.listing()
        folders = {}
        for key in keys:
            position = _own_position(key)
            if position is not None:
                folders[key.partition("/")[0]] = position
        folders.pop("log", None)
        if not listing.checkpoints and {*folders.values()} - {*listing.seals, listing.next}:
            return sorted(folders)
        return sorted(folder for folder, at in folders.items() if at > listing.next)

    def foreign_files(self) -> list[str]:
        """Return the files that are not part of this log, except for empty and hidden ones."""
        return sorted(
            key
            for key, size in self.directory.list("").items()
            if size and _own_position(key) is None and "/." not in f"/{key}"
        )

    def open(self, segment: int) -> LogListing:
        """Take over the log as the writer of ``segment``, and return the state of the log.

        All earlier segments are sealed, so that their writers can no longer commit.

        Raises:
            Fenced: Another writer has started a later segment.
            Rejected: The table was dropped.
        """
        conflicts = 0
        listing = self.listing()
        while listing.next.segment < segment and not listing.dropped:
            if not self.directory.create(f"log/{listing.next}.json", b""):
                conflicts += 1
            if conflicts > MAX_SEAL_CONFLICTS:
                raise NotReady(f"cannot take over {self.location}: another process keeps writing")
            listing = self.listing()
        self._check_writable(listing, segment)
        return listing

    def continue_from(self, manifest: Manifest | None, segment: int) -> None:
        """Make a checkpoint whose files were copied here the newest, and skip ahead to ``segment``.

        The log must have no writer. Later checkpoints are deleted, or all if ``manifest`` is None. If
        some of the checkpoint's files are missing, the log keeps what it has.
        """
        sizes = self.directory.list("")
        if manifest is None:
            self.clear()
        elif manifest.sizes.items() <= sizes.items():
            last, _ = parse_position(manifest.folder)
            assert last is not None
            positions = {key: _own_position(key) for key in sizes}
            self._delete(key for key, at in positions.items() if at is not None and at > last)
            self.directory.write(f"log/{last}.json", encode_manifest(manifest))
            self.directory.create(f"log/{last}.ack", b"")
        self.directory.create(f"log/{LogPosition(segment - 1, 0)}.json", b"")

    def head(self, segment: int, owner: str) -> tuple[LogPosition, Manifest | None]:
        """Prepare to write a checkpoint as the ``owner`` of ``segment``.

        This method raises the same errors as `open`.

        Returns:
            The position for the new checkpoint, and the manifest of the previous one. The manifest is
            None unless that checkpoint was acknowledged and is still complete. A caller may therefore
            skip its checkpoint if the manifest has the same content.
        """
        listing = self.open(segment)
        if not listing.checkpoints:
            return listing.next, None
        newest = listing.checkpoints[0]
        manifest = self._read_if_intact(newest)
        if manifest is None or newest in listing.aside:
            return listing.next, None
        if newest.segment == segment and manifest.owner != owner:
            raise self._fenced()  # two writers have started this segment at the same moment
        is_valid = newest in listing.acknowledged - listing.damaged and self._is_complete(manifest)
        if is_valid and manifest.chain:
            is_valid = manifest.sizes.items() <= self.directory.list("").items()
        return listing.next, manifest if is_valid else None

    def _check_writable(self, listing: LogListing, segment: int) -> None:
        if listing.dropped:
            raise Rejected(f"{self.location} was deleted when its table was dropped: drop it again")
        if listing.next.segment > segment:
            if listing.damaged.intersection(listing.checkpoints[:1]):
                raise Fenced(f"{self.location} has been rolled back: restart the shards")
            raise self._fenced()

    def _fenced(self) -> Fenced:
        return Fenced(
            f"{self.location} has been restored elsewhere: if two clusters share cluster.storage, "
            "give each its own cluster.name"
        )

    def commit(self, position: LogPosition, manifest: Manifest) -> None:
        """Commit a checkpoint by creating its manifest at ``position`` in the log.

        If this method raises an error, the checkpoint may or may not have been committed.

        Raises:
            StorageFailed: Some of its files are not in this directory.
            NotReady: Another writer has already taken this position.
            Fenced, Rejected: See `open`.
        """
        key = f"log/{position}.json"
        content = encode_manifest(manifest)
        is_complete = self._is_complete(manifest)
        listing = self.listing()
        if not is_complete or listing.next != position:
            winner = self._read_if_intact(position) if position in listing.checkpoints else None
            if winner is None or winner.folder != manifest.folder:  # as in two uploads of one run
                self.abandon([manifest.folder])
            self._check_writable(listing, position.segment)
            if listing.next == position:
                raise StorageFailed(
                    f"files that were just written are missing from {self.location}: all shards "
                    "must have the same folder or bucket as cluster.storage"
                )
        elif self.directory.create(key, content):
            # The position may have been free only because its record was garbage collected.
            listing = self.listing()
            if listing.checkpoints[:1] == [position] and not listing.dropped:
                if self._is_complete(manifest):
                    self.directory.create(f"log/{position}.ack", b"")
                    return
                self.directory.delete([key])
        self._check_writable(self.listing(), position.segment)
        raise NotReady(f"another process has committed a checkpoint in {self.location}: retry")

    def read(self, position: LogPosition) -> Manifest:
        """Return the manifest of a checkpoint.

        Raises:
            BadCheckpoint: The manifest is missing or corrupt.
            UnsupportedFormat: A newer release has written it.
        """
        key = f"log/{position}.json"
        if (content := self.directory.read(key, MAX_MANIFEST_BYTES)) is None:
            raise self.damaged(key, "no such file")
        try:
            return decode_manifest(content, f"{self.location}/{key}")
        except BadCheckpoint as error:
            raise self.damaged(key, str(error)) from None

    def newest_manifest(self) -> Manifest | None:
        """Return the newest intact manifest that is not set aside; may raise `UnsupportedFormat`."""
        listing = self.listing()
        for position in sorted({*listing.checkpoints} - listing.aside, reverse=True):
            if (manifest := self._read_if_intact(position)) is not None:
                return manifest
        return None

    def _read_if_intact(self, position: LogPosition) -> Manifest | None:
        try:
            return self.read(position)
        except BadCheckpoint:
            return None

    def stream(self, folder: str, name: str, digest: FileDigest) -> Iterator[bytes]:
        """Yield the content of a checkpoint's file in pieces, and verify it after the last piece.

        Raises:
            BadCheckpoint: The file is missing or corrupt.
        """
        key = f"{folder}/{name}"
        hasher = blake3()
        for offset in range(0, digest.size + 1, READ_BYTES):  # one byte more reveals a longer file
            piece = self.directory.read(key, min(READ_BYTES, digest.size + 1 - offset), offset)
            if piece is None:
                raise self.damaged(key, "no such file")
            hasher.update(piece)
            yield piece
            if len(piece) < READ_BYTES:
                break
        if hasher.hexdigest() != digest.hash:
            raise self.damaged(key, "checksum mismatch")

    def read_file(self, folder: str, name: str, digest: FileDigest) -> bytes:
        """Return the verified content of a checkpoint's file; raises like `stream`."""
        return b"".join(self.stream(folder, name, digest))

    def verify(self, manifest: Manifest, names: Iterable[str]) -> None:
        """Read some of a checkpoint's files, and raise `BadCheckpoint` if one is damaged."""
        files = manifest.files
        folders = manifest.folders
        for name in names:
            deque(self.stream(folders[name], name, files[name]), maxlen=0)

    def damaged(self, key: str, reason: str) -> BadCheckpoint:
        """Return the error that reports the file ``key`` as damaged."""
        return BadCheckpoint(f"{self.location}/{key} is damaged ({reason})", file=key)

    def give_up(self, position: LogPosition) -> None:
        """Mark a checkpoint as damaged, so that `collect` keeps another checkpoint in its place."""
        self.directory.create(f"log/{position}.damaged", b"")

    def supersede(self, position: LogPosition) -> None:
        """Mark a checkpoint as abandoned, because the run was continued from an older one.

        A restore never falls back to such a checkpoint.
        """
        self.directory.create(f"log/{position}.superseded", b"")

    def set_aside(self, position: LogPosition) -> None:
        """Like `supersede`, but `collect` never deletes the checkpoint, which must inherit no file."""
        self.directory.create(f"log/{position}.aside", b"")

    def _is_complete(self, manifest: Manifest) -> bool:
        """Return True if each file that a checkpoint has written has the size in its manifest."""
        sizes = self.directory.list(manifest.folder)
        own = f"{manifest.folder}/"
        expected = manifest.sizes.items()
        return all(sizes.get(key) == size for key, size in expected if key.startswith(own))

    def _summarize(self, positions: Iterable[LogPosition]) -> dict[LogPosition, Summary]:
        """Return a summary of each intact manifest at ``positions``.

        The summaries are cached until the next call, so that an unchanged manifest is parsed only once.
        """
        found = {}
        summaries = {}
        for position in positions:
            key = f"log/{position}.json"
            content = self.directory.read(key, MAX_MANIFEST_BYTES) or b""
            digest = blake3(content).digest()
            with contextlib.suppress(BadCheckpoint):
                summary = self._summaries.get(digest)
                if summary is None:
                    summary = Summary.of(decode_manifest(content, f"{self.location}/{key}"))
                found[position] = summary
                summaries[digest] = summary
        self._summaries = summaries
        return found

    def collect(self, keep: int) -> LogPosition | None:
        """Delete all but the newest ``keep`` verified checkpoints, and the files of failed writes.

        An older checkpoint stays if `retained` needs it. A file stays for as long as a checkpoint that
        stays inherits it.

        The invariant is that damage to one checkpoint never causes the deletion of another that is
        still needed. A checkpoint counts toward ``keep`` only if its manifest is intact, all its files
        have their sizes, and it was neither given up nor superseded. Nothing at all is deleted unless
        the newest checkpoint passes these checks.

        For example, a run keeps 2 checkpoints, and has those of steps 100 and 200. A restore finds a
        flipped bit in the second, gives it up, and falls back to step 100. When the run has committed
        step 150, checkpoint 100 stays, because it is one of only two that count. This relies on the
        ``.damaged`` file: if that is lost too, checkpoint 200 counts again.

        A folder counts as a failed write only if a seal or another manifest has taken its position.
        Without a record, its writer may still commit it, or its manifest may have been lost.

        Returns:
            The last checkpoint that counts and shares no file with the newest, if the newest counts.
        """
        listing = self.listing()
        sizes = self.directory.list("")
        summaries = self._summarize(listing.lineage)
        counted = {
            position: summary
            for position, summary in summaries.items()
            if position not in listing.damaged and summary.sizes.items() <= sizes.items()
        }
        positions = [*counted]
        intact = [*counted.values()]
        if positions[:1] != listing.checkpoints[:1]:
            return None
        oldest = positions[keep - 1] if len(positions) >= keep else LogPosition(0, 0)
        kept = retained(intact, keep)
        needed = {key for summary in kept for key in summary.sizes}
        records = {position for position, summary in counted.items() if summary in kept}

        def is_garbage(key: str) -> bool:
            if key in needed:
                return False
            position = _own_position(key)
            if position is None:
                return False
            if position >= listing.next or position in listing.aside:
                return False
            if position < oldest and position not in records:
                return True
            if key.startswith("log/"):
                return False
            folder = f"{summaries[position].folder}/" if position in summaries else ""
            return position in listing.seals or not key.startswith(folder)

        self._delete(filter(is_garbage, sizes))
        fallback = independent(intact)
        return positions[intact.index(fallback)] if fallback else None

    def abandon(self, folders: Iterable[str]) -> None:
        """Delete the files of checkpoints that will never be committed."""
        for folder in folders:
            self.directory.delete([*self.directory.list(folder)])

    def remove(self, position: LogPosition) -> None:
        """Delete one checkpoint, whose files no other checkpoint inherits."""
        self._delete(key for key in self.directory.list("") if _own_position(key) == position)

    def clear(self) -> None:
        """Delete all checkpoints. Files that are not part of the log stay."""
        self._delete(filter(_own_position, self.directory.list("")))

    def drop(self, *, fence: bool = True) -> None:
        """Delete all checkpoints of a table that was dropped.

        If ``fence`` is True, a marker file (the tombstone) stays in the log, so that a writer that is
        still running cannot commit another checkpoint.
        """
        self.directory.create(_TOMBSTONE, b"")
        self.clear()
        if not fence:
            self.directory.delete([_TOMBSTONE])

    def _delete(self, keys: Iterable[str]) -> None:
        """Delete markers, then manifests, then other files, so that a crash leaves nothing damaged."""
        self.directory.delete(sorted(keys, key=lambda key: (not key.startswith("log/"), key)))
