"""A worker's end of a script's `StateStore`: it serves states to newcomers, and uploads checkpoints.

`nodes.frameworks.driver.states` is the other end, and docs/concepts/scripts.md describes the routes.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import secrets
import shutil
import tempfile
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from nodes.frameworks.member.interface import SavedState, StateKey
from nodes.frameworks.messages import (
    CommitState,
    FindState,
    RegisterState,
    ReleaseState,
    RenewState,
    ScriptSetup,
    StateHolder,
    StateInfo,
)
from nodes.frameworks.state_files import STATE_STORE, StateFile, storing_state
from nodes.frameworks.worker.link import DriverLink
from nodes.frameworks.worker.routes import StateRoute
from paramserver.base import (
    LONG_POLL_FRACTION,
    POLL_INTERVAL,
    Notifier,
    cancel_and_wait,
    content_hash,
    gather_or_cancel,
)
from paramserver.config import ScriptRunSpec
from paramserver.errors import BlobUnavailable, ParamserverError, Rejected, StorageFailed, TryAgain
from paramserver.files import (
    FileClient,
    FileStore,
    OnProgress,
    Pending,
    RangedTransfer,
    RoutedRequest,
)
from paramserver.files.messages import BlobRange, BlobReply
from paramserver.training import link

log = logging.getLogger(__name__)


class WorkerFiles:
    """Names a worker's state files, in a folder that no other user can read.

    That is the driver's folder if this machine can see it, and otherwise a temporary one.

    Attributes:
        shared: True if this machine shares the folder with the driver.
        run_directory: The run's directory in that case, and otherwise None.
        lock: The lock file that the run's workers on this machine share.
        fetched_step: The step of the state that was fetched last.
    """

    def __init__(self, setup: ScriptSetup, worker: str) -> None:
        temporary = Path(tempfile.gettempdir())
        self.shared = _is_own(Path(setup.states))
        self.run_directory = Path(setup.states).parent if self.shared else None
        self.lock = temporary / f"paramserver-{content_hash(setup.states.encode())[:16]}.lock"
        self.fetched_step = 0
        self._prefix = content_hash(f"{setup.states} {worker}".encode())[:16]
        self._parent = Path(setup.states) if self.shared else temporary
        self._private: Path | None = None
        self.clear()  # an earlier process of this worker may have been killed

    def new(self) -> Path:
        """Return a path for a new state file, or raise `OSError` if its folder cannot be created."""
        name = f"{self._prefix}-{secrets.token_hex(8)}"
        if self.shared:
            return self._parent / name
        # The system may have removed an old folder, after which anybody can take its name.
        if self._private is None or not _is_own(self._private):
            self._private = self._parent / f"paramserver-{name}"
            self._private.mkdir(mode=0o700)
        return self._private / name

    def storing(self) -> contextlib.AbstractContextManager[None]:
        """Raise `StorageFailed` for an `OSError` in the block, which uses the worker's files."""
        advice = "" if self.shared else "; set TMPDIR to a directory with more space"
        return storing_state(self._parent, advice)

    def clear(self) -> None:
        """Delete all of the worker's state files."""
        with contextlib.suppress(OSError):
            for path in self._parent.glob(f"*{self._prefix}-*"):
                if not self.shared:
                    shutil.rmtree(path, ignore_errors=True)
                elif path.name.lstrip(".").startswith(self._prefix):
                    path.unlink(missing_ok=True)


def _is_own(folder: Path) -> bool:
    """Return True if ``folder`` is writable, and was not put there by another user."""
    try:
        return os.access(folder, os.W_OK) and folder.lstat().st_uid == os.geteuid()
    except OSError:
        return False


@dataclass(slots=True)
class _Copy:
    """A state that this worker serves to newcomers.

    Attributes:
        key: The key by which they find it.
        file: The worker's copy.
        lease: If this worker is the state's source, the task that keeps it registered.
        awaited_at: If the source has yet to send the whole state, when a newcomer last showed interest.
    """

    key: StateKey
    file: StateFile
    lease: asyncio.Task[None] | None = None
    awaited_at: float | None = None


class WorkerStore(FileStore):
    """Moves a script's state files between this worker and other peers; implements `StateStore`.

    Args:
        driver: The link to the driver.
        files: The worker's files.
        return_outputs: Uploads the files that the script has written so far. The store awaits it before
            it commits a checkpoint, because a run that resumes from there would not write them again.
        spec: Identifies the attempt.
    """

    def __init__(
        self,
        driver: DriverLink,
        files: WorkerFiles,
        return_outputs: Callable[[], Awaitable[None]],
        spec: ScriptRunSpec,
    ) -> None:
        self._driver = driver
        self._peer = driver.peer
        self._files = files
        self._return_outputs = return_outputs
        self._spec = spec
        self._me = StateHolder(self._peer.me.name, self._peer.address)
        self._loop = asyncio.get_running_loop()
        self._copies: dict[str, _Copy] = {}  # by the state's name
        self._tasks: dict[asyncio.Task[None], None] = {}
        self._changes = Notifier()

    async def serve(self) -> None:
        """See `StateStore.serve`."""
        self._peer.files.stores[STATE_STORE] = self
        try:
            await self._loop.create_future()
        finally:
            del self._peer.files.stores[STATE_STORE]
            for copy in self._copies.values():
                copy.file.delete()
            self._copies.clear()
            await cancel_and_wait(*self._tasks)

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work)
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        return task

    def _transfer(self, what: str, on_progress: OnProgress) -> RangedTransfer:
        patience = self._spec.recovery_timeout
        return RangedTransfer(
            timeout=self._spec.timeout,
            patience=patience,
            is_transient=lambda error: not isinstance(error, Rejected | StorageFailed),
            stalled=lambda reason: TryAgain(
                f"{what} made no progress for {patience:g} s (cluster.recovery_timeout): {reason}"
            ),
            on_progress=on_progress,
        )

    # Serving newcomers

    async def offer(self, key: StateKey, state: SavedState) -> None:
        """See `StateStore.offer`."""
        with self._files.storing():
            path = self._files.new()
            if state.checkpoint:  # the offer and the checkpoint end at different times
                await asyncio.to_thread(link, state.file, path)
            else:
                state.file.rename(path)
            info = StateInfo(path.name, path.stat().st_size, state.step)
        copy = _Copy(key, StateFile(path, info.size, is_complete=True))
        self._copies[info.name] = copy
        await self._driver.request(RegisterState(self._spec.attempt, info, key, self._me))
        if key.purpose == "admission":
            copy.awaited_at = self._loop.time()
        copy.lease = self._spawn(self._relay_on_demand(info.name, copy))

    def release(self, key: StateKey) -> None:
        """See `StateStore.release`."""
        for name, copy in list(self._copies.items()):
            if copy.key == key:
                del self._copies[name]
                copy.file.delete()
                self._changes.notify()
                if copy.lease is not None:
                    copy.lease.cancel()
                    self._spawn(self._end_lease(name))

    async def read_blobs(self, path: str, ranges: Sequence[BlobRange]) -> bytes | Pending:
        """Return ranges of the state with the name ``path``, once they have arrived here."""
        wait = LONG_POLL_FRACTION * self._spec.timeout / 2
        # The next newcomer of the chain may get the driver's reply before this one does.
        if not await self._changes.until(lambda: path in self._copies, wait):
            raise BlobUnavailable(f"{self._me.name} does not have this state of the script")
        copy = self._copies[path]
        self._record_interest(copy)
        content = await copy.file.respond(ranges, wait)
        if next(reversed(copy.file.ranges), None) in ranges:
            self._record_delivery(copy)
        return content

    def _record_interest(self, copy: _Copy) -> None:
        if copy.awaited_at is not None:
            copy.awaited_at = self._loop.time()

    def _record_delivery(self, copy: _Copy) -> None:
        copy.awaited_at = None
        self._changes.notify()

    def _is_link_free(self) -> bool:
        """Return False while a newcomer downloads a state from this worker, which stalls the run."""
        recently = self._loop.time() - self._spec.timeout
        times = [copy.awaited_at for copy in self._copies.values()]
        return all(time is None or time < recently for time in times)

    async def _relay_on_demand(self, name: str, copy: _Copy) -> None:
        """Keep an offer registered until cancelled, and upload it if a newcomer asks the driver."""

        def may_send() -> bool:
            self._record_interest(copy)
            return True

        async def upload() -> None:
            await self._upload(name, copy.file, may_send)
            self._record_delivery(copy)

        try:
            while not (await self._driver.request(RenewState(name))).is_wanted:
                pass
            await gather_or_cancel([upload(), self._renew_lease(name, copy.file)])
        except ParamserverError as error:
            log.warning("the driver cannot relay the script's state: %s", error)
            await self._end_lease(name)

    # Uploading

    async def commit(self, state: SavedState) -> None:
        """See `StateStore.commit`."""
        name = state.file.name
        try:
            await self._upload_checkpoint(state)
            request = CommitState(self._spec.attempt, name, state.outcome, state.stall)
            while (await self._driver.request(request)).is_pending:
                pass
        except ParamserverError:
            self._spawn(self._end_lease(name))
            raise
        finally:
            state.file.unlink(missing_ok=True)

    async def _upload_checkpoint(self, state: SavedState) -> None:
        """Return once the driver has a state, and the files that the script had written by then."""
        with self._files.storing():
            info = StateInfo(state.file.name, state.file.stat().st_size, state.step)
        file = StateFile(state.file, info.size, is_complete=True)
        status = await self._driver.request(RegisterState(self._spec.attempt, info, None, self._me))
        lease = self._spawn(self._renew_lease(info.name, file))
        try:
            if status.is_wanted:
                await self._upload(info.name, file, self._is_link_free)
            await self._return_outputs()
        finally:
            lease.cancel()

    async def _upload(self, name: str, file: StateFile, may_send: Callable[[], bool]) -> None:
        """Send a state to the driver. Each range waits until ``may_send`` returns True."""
        transfer = self._transfer("the upload to the driver", file.record_progress)
        route = StateRoute(self._driver, holders=())

        async def send(request: RoutedRequest[BlobReply]) -> BlobReply:
            while not await self._changes.until(may_send, POLL_INTERVAL):
                transfer.record_progress(1)
            return await route.send(request)

        await FileClient(send, f"{STATE_STORE}/{name}", transfer).upload(file.ranges, file.read)

    async def _renew_lease(self, name: str, file: StateFile) -> None:
        """Make the driver keep its copy of a state, until cancelled."""
        with contextlib.suppress(ParamserverError):  # a reader of that copy gets an error too
            while True:
                await self._driver.request(RenewState(name, is_wanted=True, progress=file.progress))

    async def _end_lease(self, name: str) -> None:
        with contextlib.suppress(ParamserverError):  # the lease then expires
            await self._driver.request(ReleaseState(name))

    # Fetching

    async def fetch(self, key: StateKey | None, on_progress: Callable[[], None]) -> Path | None:
        """See `StateStore.fetch`."""
        request = FindState(self._spec.attempt, key, self._me)
        location = await self._driver.request(request)
        while location.is_pending:
            location = await self._driver.request(request)
        info = location.state
        if info is None:
            return None
        with self._files.storing(), contextlib.ExitStack() as on_failure:
            path = self._files.new()
            if self._files.shared:
                await asyncio.to_thread(link, path.with_name(info.name), path)
            file = StateFile(path, info.size, is_complete=path.exists())
            on_failure.callback(file.delete)
            if key is not None:
                self._copies[info.name] = _Copy(key, file)
                self._changes.notify()
            if not file.is_complete:
                await self._download(info.name, location.holders, file, on_progress)
            if key is not None:  # the caller deletes its file while others still read ours
                path = self._files.new()
                await asyncio.to_thread(link, file.path, path)
            on_failure.pop_all()
        self._files.fetched_step = info.step
        return path

    async def _download(
        self,
        name: str,
        holders: list[StateHolder],
        file: StateFile,
        on_progress: Callable[[], None],
    ) -> None:
        def record_progress(amount: int) -> None:
            file.record_progress(amount)
            on_progress()

        peers = " or ".join([*(holder.name for holder in holders), "the driver"])
        transfer = self._transfer(f"the download from {peers}", record_progress)
        route = StateRoute(self._driver, holders)
        client = FileClient(route.send, f"{STATE_STORE}/{name}", transfer)
        try:
            await client.download(file.ranges, file.write)
        finally:
            await route.close()
