"""The driver's end of a script's `StateStore`: it tracks the states, and commits the checkpoints.

The source registers each state that it has saved. For a state that newcomers need, the driver normally
only tells them which workers have it. It asks the source for a copy if the state is a checkpoint, or if
a newcomer can connect to none of those workers. A registration is a lease: if the source stops renewing
it, the driver deletes its copy, whether or not that is complete.

All files are in one private folder of the run's directory. A worker that sees this folder writes its
states there, and hard-links those that it needs, so nothing is transferred.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import shutil
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Self

import paramserver.training
from nodes.frameworks.member.interface import StateKey
from nodes.frameworks.messages import (
    MAX_HOLDERS,
    CommitState,
    FindState,
    RegisterState,
    ReleaseState,
    RenewState,
    StateHolder,
    StateInfo,
    StateLocation,
    StateStatus,
)
from nodes.frameworks.state_files import StateFile, storing_state
from paramserver.base import LONG_POLL_FRACTION, POLL_INTERVAL, Notifier, cancel_and_wait
from paramserver.checkpoint import STATE_FILE, Checkpoint
from paramserver.errors import BadMessage, BlobUnavailable, StorageFailed, WrongAttempt
from paramserver.files import FileStore, Pending
from paramserver.files.messages import BlobRange, Chunks
from paramserver.rpc import Request, Response, handles

PREFIX = ".states-"


def choose_holders(earlier: Sequence[StateHolder], newcomer: StateHolder) -> list[StateHolder]:
    """Return the workers from which a newcomer should fetch a state, the best one first.

    The newcomers form a chain, in which each passes the ranges on as they arrive. Every host then sends
    the state once, so that any number of newcomers take about as long as one. With the source A and the
    newcomers B, C and D, the state flows A → B → C → D. If C fails, D continues with B, and then with
    A. A newcomer depends only on workers that have asked before it, so the chain has no cycle.

    Args:
        earlier: The source, followed by the newcomers that have asked before this one.
        newcomer: The newcomer.
    """
    first_on_host: dict[str, StateHolder] = {}
    for holder in earlier:
        first_on_host.setdefault(holder.host, holder)
    neighbors = [holder for holder in earlier if holder.host == newcomer.host]
    nearest = [*reversed(neighbors), *reversed(first_on_host.values())]
    return [*dict.fromkeys([*nearest[: MAX_HOLDERS - 1], earlier[0]])]


@dataclass(slots=True)
class _State:
    """A state that the driver knows.

    Attributes:
        info: What identifies it.
        file: The driver's copy, which stays empty unless it is wanted.
        key: The key by which workers find it, or None for a checkpoint.
        holders: Its source, followed by the newcomers that have asked for it.
        is_wanted: True if the source must upload it.
        idle: The seconds since its source has renewed the lease.
    """

    info: StateInfo
    file: StateFile
    key: StateKey | None = None
    holders: list[StateHolder] = field(default_factory=list)
    is_wanted: bool = False
    idle: float = 0.0


class StateService(FileStore):
    """The driver's RPC service for state files. Its folder exists within an ``async with`` block.

    Args:
        directory: The run's directory, which this process has locked.

    Attributes:
        folder: The absolute path of the folder.
    """

    def __init__(self, directory: Path) -> None:
        self.folder = directory.absolute() / f"{PREFIX}{secrets.token_hex(8)}"
        self._driver: paramserver.training.ScriptDriver | None = None
        self._states: dict[str, _State] = {}
        self._commits: dict[str, asyncio.Task[None]] = {}
        self._loading: asyncio.Task[StateInfo] | None = None
        self._tasks: dict[asyncio.Task[Any], None] = {}
        self._checkpoint: Path | None = None  # the folder of the newest checkpoint's state
        self._changes = Notifier()

    async def __aenter__(self) -> Self:
        # These are the folders of drivers that were killed.
        for stale in self.folder.parent.glob(PREFIX + 16 * "[0-9a-f]"):
            shutil.rmtree(stale, ignore_errors=True)
        with self._storing():
            self.folder.mkdir(mode=0o700)
        self._own(asyncio.create_task(self._expire_leases()))
        return self

    async def __aexit__(self, *_: object) -> None:
        try:
            await cancel_and_wait(*self._tasks)
        finally:
            shutil.rmtree(self.folder, ignore_errors=True)

    def begin_attempt(self, driver: paramserver.training.ScriptDriver) -> None:
        """Serve the attempt of ``driver``, and refuse the workers of earlier attempts."""
        self._driver = driver
        self._loading = None
        for name in list(self._states):
            self._drop(name)

    def record_write_error(self, error: str) -> None:
        """Note that the driver's disk has refused something that the next checkpoint needs."""
        if self._driver is not None and self._driver.plan.log is not None:
            self._driver.plan.log.write_error = error

    @contextlib.contextmanager
    def _storing(self) -> Iterator[None]:
        try:
            with storing_state(self.folder.parent):
                yield
        except StorageFailed as error:
            self.record_write_error(str(error))
            raise

    def _driver_of(self, attempt: int) -> paramserver.training.ScriptDriver:
        if self._driver is None or self._driver.spec.attempt != attempt:
            raise WrongAttempt(f"attempt {attempt} of the run has ended")
        return self._driver

    @property
    def _wait(self) -> float:
        """The longest time for which a long poll waits before it replies, in seconds."""
        assert self._driver is not None
        return LONG_POLL_FRACTION * self._driver.spec.timeout

    def _own(self, task: asyncio.Task[Any]) -> None:
        self._tasks[task] = None
        task.add_done_callback(self._forget)

    def _forget(self, task: asyncio.Task[Any]) -> None:
        """Drop a finished task, and keep asyncio from printing its error.

        The error is for the worker that has asked, which may have died in the meantime.
        """
        del self._tasks[task]
        if not task.cancelled():
            task.exception()

    async def _is_pending(self, task: asyncio.Task[Any]) -> bool:
        """Wait for ``task`` during one long poll, and return True if it is still running.

        If the task has failed, its error is raised.
        """
        await asyncio.wait({task}, timeout=self._wait)
        if task.done():
            task.result()
        return not task.done()

    # Leases

    def _state(self, name: str) -> _State:
        if name not in self._states:
            raise BlobUnavailable("the driver no longer has this state of the script")
        return self._states[name]

    def _drop(self, name: str) -> None:
        if name in self._states:
            self._states.pop(name).file.delete()

    async def _expire_leases(self) -> None:
        """Delete the states whose source has been silent for longer than it would wait itself."""
        while True:
            await asyncio.sleep(POLL_INTERVAL)
            for name, state in list(self._states.items()):
                assert self._driver is not None
                spec = self._driver.spec
                state.idle += POLL_INTERVAL  # unlike a clock, this omits the pauses of the driver
                if state.holders and state.idle > spec.recovery_timeout + spec.timeout:
                    self._drop(name)

    @handles(RegisterState)
    def _register(self, request: Request[RegisterState]) -> Response:
        message = request.message
        info = message.state
        self._driver_of(message.attempt)
        if info.name not in self._states:
            state = _State(info, self._open(info), message.key, [message.source])
            if message.key is None:
                state.is_wanted = not state.file.is_complete
                self._drop_uploads_before(info.step)
            self._states[info.name] = state
        return Response(StateStatus(is_wanted=self._states[info.name].is_wanted))

    def _open(self, info: StateInfo) -> StateFile:
        """Return the driver's file for a state.

        If the worker has saved the state in the driver's folder, that file is used. Otherwise the
        result is an empty file, into which the state can be uploaded.
        """
        path = self.folder / info.name
        with self._storing():
            if path.exists() and path.stat().st_size == info.size:
                return StateFile(path, info.size, is_complete=True)
            return StateFile(self.folder / f"copy-{info.name}", info.size, is_complete=False)

    def _drop_uploads_before(self, step: int) -> None:
        """Delete the uploads of checkpoints before ``step``, which a lost worker has left behind."""
        for name, state in list(self._states.items()):
            if state.holders and state.key is None and state.info.step < step:
                self._drop(name)

    @handles(RenewState)
    async def _renew(self, request: Request[RenewState]) -> Response:
        message = request.message
        state = self._state(message.name)
        state.idle = 0.0
        state.file.progress = message.progress
        await self._changes.until(lambda: state.is_wanted and not message.is_wanted, self._wait)
        return Response(StateStatus(is_wanted=state.is_wanted))

    @handles(ReleaseState)
    def _release(self, request: Request[ReleaseState]) -> Response:
        self._drop(request.message.name)
        return Response(StateStatus())

    # Uploads and checkpoints

    async def write_blobs(self, path: str, chunks: Chunks) -> None:
        """Store ranges of the registered state with the name ``path``."""
        with self._storing():
            await self._state(path).file.write(chunks)

    @handles(CommitState)
    async def _commit(self, request: Request[CommitState]) -> Response:
        message = request.message
        driver = self._driver_of(message.attempt)
        if message.name not in self._commits:
            self._commits = {name: task for name, task in self._commits.items() if not task.done()}
            self._commits[message.name] = asyncio.create_task(self._keep(message, driver))
            self._own(self._commits[message.name])
        return Response(StateStatus(is_pending=await self._is_pending(self._commits[message.name])))

    async def _keep(self, message: CommitState, driver: paramserver.training.ScriptDriver) -> None:
        """Commit a state as a checkpoint, and keep its file until the next one is committed."""
        state = self._state(message.name)
        if not state.file.is_complete:
            raise BadMessage("the driver has received only a part of the script's state")
        folder = self.folder / f"at-{message.name}"
        garbage: Path | None = folder
        try:
            with self._storing():
                folder.mkdir()
                state.file.path.rename(folder / STATE_FILE)
            self._drop(message.name)
            file = folder / STATE_FILE
            await driver.commit_state(file, state.info.step, message.outcome, message.stall)
            garbage = self._checkpoint
            self._checkpoint = folder
        finally:
            if garbage is not None:
                await asyncio.to_thread(shutil.rmtree, garbage, ignore_errors=True)

    # Downloads

    @handles(FindState)
    async def _find(self, request: Request[FindState]) -> Response:
        message = request.message
        driver = self._driver_of(message.attempt)
        if message.key is None:
            return Response(await self._find_checkpoint(driver))
        for state in reversed(self._states.values()):
            if state.key == message.key:
                if message.newcomer not in state.holders[1:]:
                    state.holders.append(message.newcomer)
                earlier = state.holders[: state.holders.index(message.newcomer, 1)]
                return Response(
                    StateLocation(state.info, choose_holders(earlier, message.newcomer))
                )
        raise BlobUnavailable(f"no worker offers the state for {message.key}")

    async def _find_checkpoint(self, driver: paramserver.training.ScriptDriver) -> StateLocation:
        """Locate the state from which an attempt starts."""
        if driver.plan.resume is None:
            return StateLocation()
        if self._loading is None:
            self._loading = asyncio.create_task(self._load(driver.plan.resume.checkpoint))
            self._own(self._loading)
        loading = self._loading
        try:
            if await self._is_pending(loading):
                return StateLocation(is_pending=True)
        except StorageFailed:
            self._loading = None  # the next request tries again
            raise
        return StateLocation(loading.result())

    async def _load(self, checkpoint: Checkpoint) -> StateInfo:
        """Copy a checkpoint's state into the folder. It has no lease, and ends with the attempt."""
        path = self.folder / f"{secrets.token_hex(8)}-{secrets.token_hex(8)}"
        with self._storing():
            await asyncio.to_thread(checkpoint.fetch, STATE_FILE, path)
            info = StateInfo(path.name, path.stat().st_size, checkpoint.step)
        self._states[info.name] = _State(info, self._open(info))
        return info

    async def read_blobs(self, path: str, ranges: Sequence[BlobRange]) -> bytes | Pending:
        """Return ranges of the state with the name ``path``, which its source may have to upload."""
        state = self._state(path)
        if not (state.is_wanted or state.file.is_complete):
            state.is_wanted = True
            self._changes.notify()
        return await state.file.respond(ranges, self._wait)
