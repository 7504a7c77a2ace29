"""Brings the returned files of a stored run into the user's project, on the user's machine.

A host supplies only the list of files and their content. All that `Destination` trusts, such as the
project's root and which files are the run's own, comes from a private directory on this machine.

Each stored list is complete, so the receiver needs no history. It applies the difference from the list
that it applied last. For example, a driver that is cut off has returned ``epoch-7.pt``, and its
successor continues from a copy that ends with ``epoch-5.pt``. The next list lacks the first file, so
the receiver deletes it.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from pathlib import Path

from nodes.frameworks.project.destination import Destination
from nodes.frameworks.project.manifest import (
    FileChanges,
    FileVersion,
    ProjectDocument,
    ProjectManifest,
    Stamp,
    blob_sizes,
)
from nodes.frameworks.project.packs import plan_packs, unpack
from nodes.frameworks.project.snapshot import ProjectSnapshot
from nodes.frameworks.project.store import BlobStore
from nodes.frameworks.project.stored import LISTING
from paramserver.base import gather_or_cancel, write_atomic
from paramserver.errors import BlobUnavailable, StorageFailed, UserError
from paramserver.files import MAX_REQUESTS, Cache
from paramserver.remote import RETURNED_PREFIX
from paramserver.remote.detached.messages import FilePart

MANIFEST_FILE = "project.json"
STATE_FILE = "received.json"
BLOBS_FOLDER = "blobs"

ReadPart = Callable[[FilePart], Awaitable[bytes | bytearray]]


class _State(ProjectDocument):
    """What a receiver keeps between commands.

    Attributes:
        root: The project's directory.
        started_ns: The time of day at which the snapshot was taken.
        written: The files in the project that are the run's own.
        diverted: The files that are in the run's directory instead.
        applied: The last list of files that was applied completely.
        pending: The changes that were begun since then.
    """

    root: str
    started_ns: int
    written: dict[str, Stamp]
    diverted: list[str] = []  # noqa: RUF012
    applied: dict[str, FileVersion | None] = {}  # noqa: RUF012
    pending: dict[str, FileVersion | None] = {}  # noqa: RUF012


def expect_files(
    private: Path, manifest: ProjectManifest, returned: Mapping[str, Stamp], started_ns: int
) -> None:
    """Prepare ``private`` for a `FileReceiver`. The other arguments are those of `Destination`."""
    private.mkdir(mode=0o700, parents=True, exist_ok=True)
    state = _State(root=manifest.root, started_ns=started_ns, written=dict(returned))
    write_atomic(private / MANIFEST_FILE, manifest.encode())
    write_atomic(private / STATE_FILE, state.encode())


class FileReceiver:
    """Applies a stored run's returned files. Use it only under the lock of the run's directory.

    Args:
        private: The directory that `expect_files` has prepared.
        output: The run's directory.
    """

    def __init__(self, private: Path, output: Path) -> None:
        self._private = private
        self._output = output
        self._root = _State.decode((private / STATE_FILE).read_bytes()).root
        # The store holds the downloaded parts and their blobs.
        self._store = BlobStore(private / BLOBS_FOLDER)
        self._listing: Sequence[FilePart] | None = (
            None  # None unless the state is loaded and applied
        )
        self._manifest: ProjectManifest
        self._state: _State
        self._destination: Destination

    def require_project(self) -> None:
        """Raise `UserError` if the project is gone. Nobody would look at its old place."""
        if not os.path.isdir(self._root):
            raise UserError(
                f"the script's files belong in {self._root}, which is gone: move it back or create "
                "it, and attach again"
            )

    async def receive(self, files: Mapping[str, Sequence[FilePart]], read: ReadPart) -> None:
        """Bring the project up to date with the run's stored ``files``, whose parts ``read`` fetches.

        Raises:
            BlobUnavailable: A part has been replaced. Those that have arrived are kept for a retry.
            BadMessage: The list of files is invalid.
            StorageFailed: A file cannot be written.
            UserError: See `require_project`.
        """
        self.require_project()
        listing = files.get(LISTING, ())
        if listing == self._listing:
            return
        try:
            if self._listing is None:
                await _to_the_end(self._load)
            self._listing = None
            await self._update(files, read)
        except OSError as error:
            raise StorageFailed(f"cannot use {self._private}: {error.strerror}") from None
        self._listing = listing

    def finish(self) -> None:
        """Write any returned files again that have since been displaced, and list them. This blocks.

        It is the last chance to do so, because the stored run is deleted next.
        """
        if self._listing is not None:
            self._destination.apply(self._displaced(self._state), self._store)
            self._destination.report()
        self._listing = None
        shutil.rmtree(self._store.directory, ignore_errors=True)

    def _load(self) -> None:
        self._store.directory.mkdir(exist_ok=True)
        self._manifest = ProjectManifest.decode((self._private / MANIFEST_FILE).read_bytes())
        state = _State.decode((self._private / STATE_FILE).read_bytes())
        # A file that a killed command has written must not count as the user's own work.
        written = dict(state.written)
        for path, version in state.pending.items():
            with contextlib.suppress(OSError, BlobUnavailable):
                if version is not None and self._was_written(path, version, state.started_ns):
                    written[path] = Stamp.of(os.lstat(path))
        self._destination = Destination(self._manifest, self._output, written, state.started_ns)
        self._destination.diverted.update(state.diverted)
        self._state = state.model_copy(update={"pending": self._displaced(state) | state.pending})

    def _displaced(self, state: _State) -> dict[str, FileVersion | None]:
        """Return the versions that were applied, and are no longer where they were written."""
        paths = sorted(self._destination.displaced())
        return {path: state.applied[path] for path in paths if state.applied.get(path) is not None}

    def _was_written(self, path: str, version: FileVersion, started_ns: int) -> bool:
        """Return True if ``path`` was written during the run, and is ``version`` or a prefix of it."""
        if not os.path.isfile(path) or os.stat(path).st_ctime_ns < started_ns:
            return False
        with open(path, "rb") as file:
            blobs = map(self._store.read, version.blobs)
            return all(blob.startswith(file.read(len(blob))) for blob in blobs) and not file.read(1)

    async def _update(self, files: Mapping[str, Sequence[FilePart]], read: ReadPart) -> None:
        def content(name: str) -> bytes:
            return b"".join(self._store.read(part.digest) for part in files.get(name, ()))

        returned: dict[str, FileVersion | None] = {}
        if LISTING in files:
            await self._fetch(files[LISTING], read)
            returned = (await asyncio.to_thread(FileChanges.decode, content(LISTING))).files
        state = self._state
        changes = {
            path: version
            for path, version in returned.items()
            if path in state.pending or (path, version) not in state.applied.items()
        }
        packs = await asyncio.to_thread(plan_packs, returned, RETURNED_PREFIX)
        wanted = blob_sizes(changes.values())
        needed = [name for name in packs if any(digest in wanted for digest, _ in packs[name])]
        await self._fetch((part for name in needed for part in files.get(name, ())), read)

        def apply() -> None:
            unpack(packs, content, self._store.missing(wanted), self._store.add)
            undone = {*state.applied, *state.pending} - returned.keys()
            changes.update(self._originals(sorted(undone)))
            if changes:
                self._save(pending=changes)
                self._destination.apply(changes, self._store)
                self._save(applied=returned, pending={})
            parts = (part.digest for one in files.values() for part in one)
            self._store.keep_only({*parts, *blob_sizes(returned.values())})

        await _to_the_end(apply)

    async def _fetch(self, parts: Iterable[FilePart], read: ReadPart) -> None:
        missing = (part for part in parts if self._store.missing({part.digest: part.size}))

        async def fetch() -> None:
            for part in missing:
                await asyncio.to_thread(self._store.add, memoryview(await read(part)))

        await gather_or_cancel(fetch() for _ in range(MAX_REQUESTS))

    def _originals(self, paths: Sequence[str]) -> dict[str, FileVersion | None]:
        """Return the submitted version of each file, or None if this machine's cache has none."""
        versions = {path: self._manifest.files.get(path) for path in paths}
        if sizes := blob_sizes(versions.values()):
            snapshot = ProjectSnapshot(self._manifest, Cache.default())
            self._store.adopt(snapshot.store, sizes)
        lost = [path for path in paths if self._store.missing(blob_sizes([versions[path]]))]
        return versions | dict.fromkeys(lost)

    def _save(self, **changes: object) -> None:
        changes["written"] = dict(self._destination.written)
        changes["diverted"] = sorted(self._destination.diverted)
        self._state = self._state.model_copy(update=changes)
        write_atomic(self._private / STATE_FILE, self._state.encode())


async def _to_the_end(work: Callable[[], None]) -> None:
    """Call ``work`` on a thread. A cancellation waits for it, as the caller then releases its lock."""
    task = asyncio.create_task(asyncio.to_thread(work))
    try:
        await asyncio.shield(task)
    finally:
        await asyncio.wait({task})
