"""The driver's end of a script's `StateStore`: it receives state files, and serves them to workers.

All files are in one folder of the run's directory. A worker that sees this folder writes its state
there, and hard-links the states that it needs. Any other worker transfers them in pieces. The driver
keeps the state for the newest joiners, the state of the newest checkpoint, and the checkpoint from
which the attempt has started. Files are never modified once they are published, so links are safe.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Self

from xxhash import xxh3_64_intdigest

from nodes.frameworks.messages import PIECE_BYTES, FetchState, PublishState, PutState, StatePiece
from paramserver.base import LONG_POLL_FRACTION, cancel_and_wait
from paramserver.checkpoint import STATE_FILE
from paramserver.errors import BadMessage, Rejected, StorageFailed
from paramserver.rpc import Request, Response, handles
from paramserver.training import ScriptDriver, link

PREFIX = ".states-"


class StateService:
    """The driver's RPC service for state files. Its folder exists within an ``async with`` block.

    Args:
        directory: The run's directory, which this process has locked.

    Attributes:
        folder: The absolute path of the folder.
    """

    def __init__(self, directory: Path) -> None:
        self.folder = directory.absolute() / f"{PREFIX}{secrets.token_hex(8)}"
        self._driver: ScriptDriver | None = None
        self._publishing: dict[str, asyncio.Task[None]] = {}
        self._loading: asyncio.Task[None] | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        self._generation: PublishState | None = None  # the state for the newest joiners
        self._checkpoint: Path | None = None  # the folder of the newest checkpoint's state
        self._writing = asyncio.Lock()

    async def __aenter__(self) -> Self:
        for stale in self.folder.parent.glob(
            PREFIX + 16 * "[0-9a-f]"
        ):  # of a driver that was killed
            shutil.rmtree(stale, ignore_errors=True)
        with self._storage():
            self.folder.mkdir()
        return self

    async def __aexit__(self, *_: object) -> None:
        try:
            await cancel_and_wait(*self._tasks)
        finally:
            shutil.rmtree(self.folder, ignore_errors=True)

    def begin_attempt(self, driver: ScriptDriver) -> None:
        """Serve the attempt of ``driver``, and refuse the workers of earlier attempts."""
        self._driver, self._loading = driver, None
        for file in self.folder.glob("start-*"):
            file.unlink(missing_ok=True)
        self._replace_generation(None)

    def _driver_of(self, attempt: int) -> ScriptDriver:
        if self._driver is None or self._driver.spec.attempt != attempt:
            raise Rejected(f"attempt {attempt} of the run has ended")
        return self._driver

    def _replace_generation(self, new: PublishState | None) -> None:
        if self._generation is not None:
            (self.folder / f"for-{self._generation.file}").unlink(missing_ok=True)
        self._generation = new

    @contextlib.contextmanager
    def _storage(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            where = self.folder.parent
            raise StorageFailed(f"cannot keep the script's state in {where}: {error}") from None

    async def _is_pending(self, task: asyncio.Task[None], driver: ScriptDriver) -> bool:
        """Wait for ``task`` for as long as a request may be held, and raise its error if it has one."""
        if not task.done():
            self._tasks.add(task)
            task.add_done_callback(self._forget)
            await asyncio.wait({task}, timeout=LONG_POLL_FRACTION * driver.spec.timeout)
        if task.done():
            task.result()
        return not task.done()

    def _forget(self, task: asyncio.Task[None]) -> None:
        """Drop a finished task, and keep asyncio from printing its error.

        The error is for the worker that has asked, which may have died in the meantime.
        """
        self._tasks.discard(task)
        if not task.cancelled():
            task.exception()

    @handles(PutState)
    async def _put(self, request: Request[PutState]) -> Response:
        message, piece = request.message, bytes(request.body or b"")
        if len(piece) > PIECE_BYTES or xxh3_64_intdigest(piece) != message.checksum:
            raise BadMessage("a piece of the script's state was damaged on its way to the driver")

        def write() -> None:
            # Appending only: a late copy of a request can neither change a file nor leave a hole.
            with self._storage(), (self.folder / message.file).open("ab") as file:
                if file.tell() == message.offset:
                    file.write(piece)

        if message.file not in self._publishing:
            async with self._writing:
                await asyncio.to_thread(write)
        return Response(StatePiece())

    @handles(PublishState)
    async def _publish(self, request: Request[PublishState]) -> Response:
        message = request.message
        driver = self._driver_of(message.attempt)
        if (task := self._publishing.get(message.file)) is None:
            self._publishing = {k: v for k, v in self._publishing.items() if not v.done()}
            task = self._publishing[message.file] = asyncio.create_task(self._keep(message, driver))
        return Response(StatePiece(pending=await self._is_pending(task, driver)))

    async def _keep(self, message: PublishState, driver: ScriptDriver) -> None:
        """Move a worker's file to the places of its purposes, and commit it if it is a checkpoint."""
        file, state = self.folder / message.file, self.folder / f"at-{message.file}" / STATE_FILE
        with self._storage():
            try:
                if file.stat().st_size != message.size:
                    raise BadMessage("the driver has received only a part of the script's state")
                if message.generation is not None:
                    await asyncio.to_thread(link, file, self.folder / f"for-{message.file}")
                    newest = self._generation.generation if self._generation is not None else 0
                    if driver is self._driver and message.generation >= (newest or 0):
                        self._replace_generation(message)
                if message.checkpoint:
                    state.parent.mkdir()
                    file.rename(state)
            finally:
                file.unlink(missing_ok=True)
        if message.checkpoint:
            garbage: Path | None = state.parent
            try:
                await driver.commit_state(state, message.step, message.outcome)
                garbage, self._checkpoint = self._checkpoint, garbage
            finally:
                if garbage is not None:
                    await asyncio.to_thread(shutil.rmtree, garbage, ignore_errors=True)

    @handles(FetchState)
    async def _fetch(self, request: Request[FetchState]) -> Response:
        message = request.message
        driver = self._driver_of(message.attempt)
        if message.generation is not None:
            if self._generation is None or self._generation.generation != message.generation:
                raise Rejected(f"the driver has no state for generation {message.generation}")
            name, step = f"for-{self._generation.file}", self._generation.step
        elif (resume := driver.plan.resume) is None:
            return Response(StatePiece())
        else:
            name, load = f"start-{message.attempt}", resume.checkpoint.fetch
            step = resume.checkpoint.step
            loading = self._loading = self._loading or asyncio.create_task(
                asyncio.to_thread(load, STATE_FILE, self.folder / name)
            )
            try:
                if await self._is_pending(loading, driver):
                    return Response(StatePiece(pending=True))
            except StorageFailed:
                self._loading = None  # the next request tries again
                raise

        def read() -> tuple[int, bytes]:
            with self._storage(), (self.folder / name).open("rb") as file:
                size = os.fstat(file.fileno()).st_size
                return size, os.pread(file.fileno(), message.count, min(message.offset, size))

        size, piece = await asyncio.to_thread(read)
        reply = StatePiece(file=name, size=size, step=step, checksum=xxh3_64_intdigest(piece))
        return Response(reply, [memoryview(piece)] if piece else ())
