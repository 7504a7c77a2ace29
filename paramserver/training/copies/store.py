"""Stores the checkpoints that another machine sends to this one."""

from __future__ import annotations

import asyncio
import shutil
from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import partial
from pathlib import Path

from paramserver.base import POLL_INTERVAL, SerialExecutor
from paramserver.checkpoint import RunLog, decode_manifest, open_log, stage_range
from paramserver.errors import StorageFailed
from paramserver.files import FileServer, FileStore
from paramserver.files.messages import Chunks
from paramserver.rpc import Handler, Request, Response, collect_handlers, handles
from paramserver.training.copies.messages import COPIES_STORE, CommitCopy, CopyProgress, DeleteCopy
from paramserver.training.events import EVENTS_FILE
from paramserver_kernels.device.cache import user_directory
from paramserver_kernels.errors import NoWritableDirectory

STAGING = ".incoming"
KEPT_CHECKPOINTS = 2


class CopyReceiver(FileStore, ABC):
    """The other end of `send_checkpoint`. A subclass decides where the copies are kept."""

    def __init__(self) -> None:
        self._commits: dict[str, tuple[str, asyncio.Future[Path]]] = {}
        self._progress = 0
        self._thread = SerialExecutor("copies")  # so that no write overtakes a commit or a deletion

    def serve(self, files: FileServer) -> dict[type, Handler]:
        """Add this store to a file service, and return the handlers of its other requests."""
        files.stores[COPIES_STORE] = self
        return {CommitCopy: self._commit_copy, **collect_handlers(self)}

    @abstractmethod
    def _directory(self, copy: str) -> Path:
        """Return the local directory of a copy, which gets its `STAGING` folder."""

    @abstractmethod
    def _commit(self, document: bytes, directory: Path) -> None:
        """Commit the files in a directory's `STAGING` folder, given the body of `CommitCopy`."""

    def _start(self, copy: str, change: Callable[[Path], None]) -> asyncio.Future[Path]:
        """Run ``change`` on a copy's directory in the background; return a future of that directory."""

        def run() -> Path:
            try:
                directory = self._directory(copy)
                change(directory)
            except (OSError, NoWritableDirectory) as error:
                raise StorageFailed(f"cannot store the checkpoint: {error}") from None
            return directory

        return asyncio.get_running_loop().run_in_executor(self._thread, run)

    def _advance(self, size: int) -> None:
        self._progress += size

    async def write_blobs(self, path: str, chunks: Chunks) -> None:
        """Stage ranges of a checkpoint's file. The commit verifies them."""
        copy, _, key = path.partition("/")

        def write(directory: Path) -> None:
            for one, content in chunks:
                stage_range(directory / STAGING / key, one.offset, content)

        await self._start(copy, write)

    async def _commit_copy(self, request: Request[CommitCopy]) -> Response:
        message = request.message
        token, commit = self._commits.get(message.copy, (None, None))
        if commit is None or token != message.token:
            commit = self._start(message.copy, partial(self._commit, bytes(request.body)))
            self._commits[message.copy] = (message.token, commit)
        await asyncio.wait({commit}, timeout=POLL_INTERVAL / 2)
        return Response(
            CopyProgress(str(commit.result()) if commit.done() else None, self._progress)
        )


class CopyStore(CopyReceiver):
    """Keeps each copy as a run's directory, which outlives this peer and which ``--resume`` accepts."""

    def _directory(self, copy: str) -> Path:
        directory = user_directory("state", "copies") / copy
        directory.mkdir(mode=0o700, exist_ok=True)
        return directory

    def _commit(self, document: bytes, directory: Path) -> None:
        log = RunLog(open_log(directory))
        try:
            manifest = decode_manifest(document)
            log.add_copy(manifest, directory / STAGING / manifest.folder, self._advance)
        finally:
            shutil.rmtree(directory / STAGING, ignore_errors=True)
        log.collect(KEPT_CHECKPOINTS)

    @handles(DeleteCopy)
    async def _delete(self, request: Request[DeleteCopy]) -> Response:
        self._commits.pop(request.message.copy, None)
        await self._start(request.message.copy, _delete)
        return Response(CopyProgress())


def _delete(directory: Path) -> None:
    if not (directory / EVENTS_FILE).exists():  # or else the user has resumed the run there
        shutil.rmtree(directory, ignore_errors=True)
