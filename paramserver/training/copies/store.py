"""Stores the checkpoints that a driver on another host sends to this peer."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Callable
from functools import partial
from pathlib import Path

from paramserver.base import POLL_INTERVAL, SerialExecutor
from paramserver.checkpoint import Retention, RunLog, decode_manifest, open_log
from paramserver.errors import StorageFailed
from paramserver.rpc import Request, Response, collect_handlers, handles
from paramserver.training.copies.messages import CommitCopy, CopyProgress, DeleteCopy, WriteCopy
from paramserver.training.events import EVENTS_FILE
from paramserver_kernels.device.cache import user_directory
from paramserver_kernels.errors import NoWritableDirectory

STAGING = ".incoming"
KEPT_CHECKPOINTS = 2


class CopyStore:
    """Keeps each copy as a run's directory, which outlives this peer and which ``--resume`` accepts.

    Attributes:
        handlers: The handlers, which the owner adds to its peer.
    """

    def __init__(self) -> None:
        self._thread = SerialExecutor("copies")  # so that no write overtakes a commit or a deletion
        self._commits: dict[str, tuple[int, asyncio.Future[Path]]] = {}
        self.handlers = collect_handlers(self)

    def _start(self, copy: str, change: Callable[[Path], None]) -> asyncio.Future[Path]:
        """Run ``change`` on a copy's directory in the background; return a future of that directory."""

        def run() -> Path:
            try:
                directory = user_directory("state", "copies") / copy
                change(directory)
            except (OSError, NoWritableDirectory) as error:
                raise StorageFailed(f"cannot store the checkpoint: {error}") from None
            return directory

        return asyncio.get_running_loop().run_in_executor(self._thread, run)

    @handles(WriteCopy)
    async def _write(self, request: Request[WriteCopy]) -> Response:
        message = request.message
        await self._start(message.copy, partial(_write, message, bytes(request.body)))
        return Response(CopyProgress())

    @handles(CommitCopy)
    async def _commit(self, request: Request[CommitCopy]) -> Response:
        message = request.message
        number, commit = self._commits.get(message.copy, (-1, None))
        if commit is None or number < message.number:
            commit = self._start(message.copy, partial(_commit, message, bytes(request.body)))
            self._commits[message.copy] = (message.number, commit)
        await asyncio.wait({commit}, timeout=POLL_INTERVAL / 2)
        return Response(CopyProgress(str(commit.result()) if commit.done() else None))

    @handles(DeleteCopy)
    async def _delete(self, request: Request[DeleteCopy]) -> Response:
        self._commits.pop(request.message.copy, None)
        await self._start(request.message.copy, _delete)
        return Response(CopyProgress())


def _write(message: WriteCopy, content: bytes, directory: Path) -> None:
    directory.mkdir(mode=0o700, exist_ok=True)
    path = directory / STAGING / str(message.number) / message.name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.touch()
    with path.open("r+b") as file:
        file.seek(message.offset)
        file.write(content)


def _commit(message: CommitCopy, manifest: bytes, directory: Path) -> None:
    log = RunLog(open_log(directory))
    try:
        source = directory / STAGING / str(message.number)
        log.add_copy(decode_manifest(manifest).flattened(), source)
    finally:
        shutil.rmtree(directory / STAGING, ignore_errors=True)
    log.collect(Retention(KEPT_CHECKPOINTS))


def _delete(directory: Path) -> None:
    if not (directory / EVENTS_FILE).exists():  # or else the user has resumed the run there
        shutil.rmtree(directory, ignore_errors=True)
