"""The driver's RPC service that serves a project's snapshot, and receives the main worker's files.

Only the worker with the newest `MainWorkerTerm` may return files. For example, worker-0 freezes while
it uploads ``best.pt``. worker-1 begins its term, receives what was returned so far, and returns a
better model. When worker-0 wakes up, its upload is refused.

A term whose script has ended is the last in its attempt. The other workers have skipped the code
under ``is_main``, so they could only report that no file is missing, while the last ones are lost.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import islice
from pathlib import Path
from typing import Protocol

from nodes.frameworks.project.cut_off import is_expendable
from nodes.frameworks.project.logs import has_log_name
from nodes.frameworks.project.manifest import (
    MAX_DOCUMENT_BYTES,
    FileChanges,
    FileVersion,
    blob_sizes,
)
from nodes.frameworks.project.messages import (
    CUT_OFF,
    MAX_MISSING,
    SETUP_ATTEMPT,
    FileList,
    FileReceipt,
    ListProject,
    ListShared,
    MainWorkerTerm,
    ReturnFiles,
    Stage,
)
from nodes.frameworks.project.snapshot import ProjectSnapshot
from nodes.frameworks.project.store import BlobStore
from paramserver.base import LONG_POLL_FRACTION, PauseAwareClock, echo, join_first
from paramserver.errors import BadMessage, BlobUnavailable, Fenced, NotReady, StorageFailed
from paramserver.files import FileStore
from paramserver.files.messages import BlobRange, Chunks, verify_blob
from paramserver.rpc import Request, Response, collect_handlers, handles

CHECK_INTERVAL = 0.05
NOTICE_INTERVAL = 10.0
MAX_READS = 2
"""The most concurrent reads. They share the default executor with checkpoints."""


class FileSink(Protocol):
    """Takes the returned files: a `Destination`, or a `StoredProject` if the driver is on a host."""

    def apply(self, files: Mapping[str, FileVersion | None], store: BlobStore) -> None:
        """Write and delete files, whose blobs are in ``store``. This method blocks."""


class ProjectService(FileStore):
    """The driver's RPC service that serves the project snapshot, and receives the script's files.

    Create it on the event loop, and `close` it there.

    Args:
        snapshot: The project's snapshot.
        destination: Where returned files go; None if the workers work in place.
        folder: A directory to create for the blobs of returned files. The caller deletes it.
        attempt: Returns the run's current attempt, if it has one.
        timeout: The cluster's request timeout, in seconds.
        on_write_error: Is told why a returned file could not be stored.

    Attributes:
        handlers: The handlers for the driver's peer.
        has_ended: True if the script of the newest term has reached its end.
        interrupted: The files that a lost main worker had open, or had not finished returning.
        unsaved: The paths of those that it was saving, and that no other worker has saved since.
    """

    def __init__(
        self,
        snapshot: ProjectSnapshot,
        destination: FileSink | None,
        folder: Path,
        attempt: Callable[[], int | None],
        timeout: float,
        on_write_error: Callable[[str], None],
    ) -> None:
        self._on_write_error = on_write_error
        self._snapshot = snapshot
        self._destination = destination
        self._attempt = attempt
        self._timeout = timeout
        self._store = BlobStore(folder)
        self._term: MainWorkerTerm | None = None
        self._stage: Stage = "running"
        self._sequence = 0
        self._returned: dict[str, FileVersion | None] = {}
        self._directories: list[str] = []
        self._shared = FileChanges(files={})  # the closed files at the last barrier
        self._shared_list = FileVersion(0, [])
        self._storing = asyncio.Lock()  # or `_write` could delete the blobs that `_share` needs
        self._hosts: set[str] = set()  # of all main workers so far
        self._awaited: list[str] = []  # the files that were announced, and have not arrived
        self._applying: asyncio.Task[FileReceipt] | None = None
        self._request: ReturnFiles | None = None  # which that task answers
        self._reads = asyncio.Semaphore(MAX_READS)
        self._progress = 0
        self._problem: str | None = None
        self.has_ended = False
        self.interrupted: set[str] = set()
        self.unsaved: set[str] = set()
        self._unfinished: list[str] = []  # as the current term has last announced them
        self._saved: set[str] = set()  # in the current term
        self._has_failed = False  # the worker of the current term
        with self._storage():
            folder.mkdir()
            self._manifest = self._store.add_bytes(snapshot.manifest.encode())
        self.handlers = collect_handlers(self)

    async def close(self) -> None:
        """Refuse further files, and finish those that are being written."""
        self._term = None
        if self._applying is not None:
            await asyncio.gather(self._applying, return_exceptions=True)

    async def read_blobs(self, path: str, ranges: Sequence[BlobRange]) -> bytes:
        """Return ranges of the snapshot's blobs, or of those of the returned files."""
        contents = (self._read(digest)[start : start + size] for digest, start, size in ranges)
        async with self._reads:
            return await asyncio.to_thread(b"".join, contents)

    def _read(self, digest: str) -> bytes:
        try:
            return self._snapshot.store.read(digest)
        except BlobUnavailable:
            return self._store.read(digest)

    @contextlib.contextmanager
    def _storage(self) -> Iterator[None]:
        try:
            yield
        except (OSError, NotReady) as error:
            problem = f"cannot keep the script's files: {getattr(error, 'strerror', error)}"
            if problem != self._problem and self._term is not None:
                echo(f"warning: {problem}")
            self._problem = problem
            self._on_write_error(problem)
            raise StorageFailed(problem) from None

    def _check(self, key: str) -> None:
        """Raise `Fenced` unless ``key`` is that of the current term, whose worker is thus alive."""
        if self._term is None or key != self._term.key:
            raise Fenced("this worker is no longer the main worker")
        self._progress += 1

    @property
    def has_outputs(self) -> bool:
        """True if the script has written a file, or has one open, as far as the driver knows."""
        return bool(self._returned or self._awaited)

    @property
    def _is_applying(self) -> bool:
        return self._applying is not None and not self._applying.done()

    async def _is_pending(self) -> bool:
        """Wait during one long poll, and return True if returned files are still being written."""
        if self._applying is not None:
            await asyncio.wait({self._applying}, timeout=LONG_POLL_FRACTION * self._timeout)
        return self._is_applying

    @handles(ListProject)
    async def _list(self, request: Request[ListProject]) -> Response:
        if (term := request.message.term) is None:
            return Response(FileList(self._manifest.size, self._manifest.blobs))
        if await self._is_pending():
            return Response(FileList(0, [], pending=True))
        if self._succeeds(term):
            if self._stage != "paused":
                self.interrupted.update(map(self._snapshot.manifest.label, self._awaited))
            is_lost = self._stage not in ("paused", "exited")
            if self._term and self._term.attempt != SETUP_ATTEMPT and is_lost:
                self.unsaved.update(filter(self._is_save, self._unfinished))
                echo(
                    f"{term.worker} continues with the files that were returned so far: what "
                    f"{self._term.worker} had open, or wrote in its last seconds, is lost"
                )
            self._term = term
            self._stage = "running"
            self._sequence = 0
            self._awaited = []
            self._unfinished = []
            self._saved = set()
            self._has_failed = False
            self.has_ended = False
            self._note_host(term.worker, request.message.host)
        self._check(term.key)
        changes = FileChanges.model_construct(
            files=dict(self._returned), directories=self._directories
        )
        with self._storage():
            listing = await asyncio.to_thread(lambda: self._store.add_bytes(changes.encode()))
        return Response(FileList(listing.size, listing.blobs))

    def _is_save(self, path: str) -> bool:
        """Return False if a file that the main worker has open is a log, or is temporary."""
        version = self._returned.get(path)
        return not (is_expendable(path) or (version.is_open if version else has_log_name(path)))

    def _note_host(self, worker: str, host: str) -> None:
        outside = self._snapshot.manifest.outside
        if outside and host not in self._hosts:
            self._hosts.add(host)
            echo(
                f"{join_first(outside, 5)}: outside the project, so what {worker} writes there stays "
                f"on {host}; to get files back, name a path within the project"
            )

    @handles(ListShared)
    async def _list_shared(self, request: Request[ListShared]) -> Response:
        if request.message.at_barrier:
            if await self._is_pending():
                return Response(FileList(0, [], pending=True))
            async with self._storing:
                with self._storage():
                    await asyncio.to_thread(self._share)
        listing = self._shared_list
        return Response(FileList(listing.size, listing.blobs, term=self._term))

    def _share(self) -> None:
        closed = {path: one for path, one in self._returned.items() if not (one and one.is_open)}
        files = self._shared.files | closed
        if (files, self._directories) != (self._shared.files, self._shared.directories):
            shared = FileChanges.model_construct(files=files, directories=self._directories)
            self._shared_list = self._store.add_bytes(shared.encode())
            self._shared = shared

    def _succeeds(self, term: MainWorkerTerm) -> bool:
        if self._destination is None:
            return False
        if term.attempt == SETUP_ATTEMPT:
            return self._term is None or self._term.attempt == SETUP_ATTEMPT
        if term.attempt != self._attempt():
            return False
        if self._term is None or self._term.attempt != term.attempt:
            return True
        return term.generation > self._term.generation and not self.has_ended

    async def write_blobs(self, path: str, chunks: Chunks) -> None:
        """Store whole blobs of the main worker's files. A request without any is a heartbeat."""
        self._check(path)

        def store() -> None:
            for blob, content in chunks:
                verify_blob(blob.digest, content)
                self._store.add(content)

        with self._storage():
            await asyncio.to_thread(store)

    @handles(ReturnFiles)
    async def _return(self, request: Request[ReturnFiles]) -> Response:
        message = request.message
        if len(request.body) > MAX_DOCUMENT_BYTES:
            raise BadMessage(f"a list of files has over {MAX_DOCUMENT_BYTES >> 20} MiB")
        if message.sequence == CUT_OFF:
            paths = set(FileChanges.decode(bytes(request.body)).unfinished)
            is_current = self._term is not None and self._term.worker == message.term.worker
            self._has_failed |= is_current
            self.unsaved |= paths if is_current else paths - self._saved
            return Response(FileReceipt())
        self._check(message.term.key)
        # The last request comes from another process, whose numbers start again.
        is_repeated = message.sequence <= self._sequence and message.stage != "exited"
        if is_repeated or self._stage == "exited":
            return Response(FileReceipt())
        if not self._is_applying and message != self._request:
            self._request = message
            self._applying = asyncio.create_task(self._apply(message, bytes(request.body)))
        if await self._is_pending() or message != self._request:
            return Response(FileReceipt(pending=True))
        assert self._applying is not None
        self._request = None
        return Response(self._applying.result())

    async def _apply(self, message: ReturnFiles, body: bytes) -> FileReceipt:
        changes = await asyncio.to_thread(FileChanges.decode, body)
        written = [path for path, version in changes.files.items() if version is not None]
        self._awaited = list(dict.fromkeys([*written, *changes.unfinished]))
        async with self._storing:
            with self._storage():
                missing = await asyncio.to_thread(self._write, changes)
        if not missing:
            self._stage = message.stage
            self._sequence = message.sequence
            self._awaited = changes.unfinished
            self._unfinished = changes.unfinished
            if not self._has_failed:  # an exception closes half of a file, which is then returned
                self._saved.update(changes.files)
                self.unsaved.difference_update(changes.files)
            self._problem = None
            self.has_ended |= message.stage == "ended"
        return FileReceipt(missing)

    def _write(self, changes: FileChanges) -> list[str]:
        """Write the changed files if all of their blobs are here, or else return missing blobs."""
        assert self._destination is not None
        sizes = blob_sizes(changes.files.values())
        self._store.adopt(self._snapshot.store, sizes)
        if missing := self._store.missing(sizes):
            return list(islice(missing, MAX_MISSING))
        self._destination.apply(changes.files, self._store)
        self._returned.update(changes.files)
        self._directories = changes.directories
        shared = [self._shared_list, *self._shared.files.values()]
        self._store.keep_only(blob_sizes([self._manifest, *self._returned.values(), *shared]))
        return []

    async def wait_for_last_files(
        self, is_running: Callable[[str], bool], patience: float
    ) -> str | None:
        """Wait for the files that the main worker has left at its exit.

        Args:
            is_running: Returns whether the launched worker with a name still has a process.
            patience: The seconds for which that worker may be silent.

        Returns:
            A message that names the files which have not arrived, or None if all have.
        """
        if self._term is None or self._term.attempt == SETUP_ATTEMPT:
            return None
        loop = asyncio.get_running_loop()
        worker = self._term.worker
        heard_at = loop.time()
        noted_at = heard_at
        clock = PauseAwareClock(heard_at, self._timeout)
        progress = self._progress
        reason = "a process was still writing, or a file is unreadable"
        while self._stage != "exited":
            now = clock.read(loop.time())
            if self._is_applying or progress != self._progress:
                heard_at = now
                progress = self._progress
            elif not is_running(worker) or now - heard_at > patience:
                reason = f"it was silent for {patience:g} s" if is_running(worker) else "it is gone"
                break
            if now - noted_at > NOTICE_INTERVAL:
                noted_at = now
                echo(f"waiting for {worker} to return {self._describe_awaited()}")
            await asyncio.sleep(CHECK_INTERVAL)
        if self._stage == "exited" and not self._awaited:
            return None
        return f"{worker} has not returned {self._describe_awaited()}: {self._problem or reason}"

    def _describe_awaited(self) -> str:
        labels = [self._snapshot.manifest.label(path) for path in self._awaited]
        return join_first(labels) or "the files that it may have written last"
