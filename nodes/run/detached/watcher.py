"""Follows a detached run: shows its output, keeps its local directory up to date, and stops it.

One task polls the run's state. Each kind of file has a task of its own that catches up with the latest
state, so that a model on a slow link does not hold up the output. The watcher is done once all of them
have caught up with the same final state. A takeover may replace even a final state, and the tasks then
simply catch up again.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial

from nodes.run.detached.downloading import Download, read_result
from nodes.run.detached.handle import DetachedRun
from nodes.run.detached.marker import final_state
from nodes.run.detached.output import OutputReader
from nodes.run.progress_bar import ProgressMeter
from paramserver.base import cancel_and_wait, echo
from paramserver.errors import (
    BadCheckpoint,
    BlobUnavailable,
    DirectoryInUse,
    NotReady,
    ParamserverError,
    UserError,
)
from paramserver.training import (
    RESULT_FILE,
    RETURNED_PREFIX,
    Result,
    RunState,
    RunUnreachable,
    RunView,
)

POLL_INTERVAL = 0.4
CHECK_INTERVAL = 0.05
"""Seconds between checks of the progress of the watcher's tasks."""
NOTICE_AFTER = 3.0
"""Seconds for which a run must wait for the same thing before the user is told."""
START_NOTICE_AFTER = 30.0
"""Replaces `NOTICE_AFTER` while a run starts, because its imports alone take several seconds."""
MAX_STALE_READS = 10
"""The number of failed reads after which the watcher gives up on a stored file.

It does not give up while it can still expect a newer version of that file.
"""

CatchUp = Callable[[RunView], Awaitable[None]]


class RunWatcher:
    """Follows one run for one command.

    Args:
        run: The run.
        output: Shows its output.
        download: Its local copy. While another command holds the lock, this one writes nothing.
        copies: False if ``download`` serves only as the lock, under which the run is supervised.
        follow: False to return after one pass, even if the run has not ended.

    Attributes:
        outages: How many times in a row the run may be out of reach for ``cluster.recovery_timeout``.
        is_stopping: True once the run has accepted the request of `stop`, or has ended.
        result: The run's result, once its download is complete.
    """

    def __init__(
        self,
        run: DetachedRun,
        output: OutputReader | None = None,
        download: Download | None = None,
        *,
        copies: bool = True,
        follow: bool = True,
    ) -> None:
        self.outages = math.inf if follow else 0
        self.is_stopping = False
        self.result: Result | None = None
        self._run = run
        self._output = output
        self._lock = download
        self._download = download if copies else None
        self._follow = follow
        self._directory = download.directory if download is not None else run.directory
        self._is_home = self._directory.resolve() == run.directory.resolve()
        self._receiver = run.receiver if self._is_home and self._download is not None else None
        self._holds_lock = False
        self._view: RunView | None = None
        self._reason: str | None = None
        self._stored_result = b""
        self._tasks: list[asyncio.Task[None]] = []
        self._reached: dict[CatchUp, RunState | None] = {}
        self._damage: ParamserverError | None = None

    def stop(self, reason: str) -> None:
        """Ask the run to stop gracefully. The watcher goes on until it has."""
        self._reason = reason

    async def watch(self) -> RunState:
        """Follow the run, and return its last state.

        Raises:
            UserError: There is no such run, or the directory holds other work.
            NotReady: The directory cannot be written, or the run is out of reach; see ``outages``.
            BlobUnavailable, BadCheckpoint: A stored file is damaged. The others have been copied.
        """
        try:
            try:
                last = await self._wait()
            finally:
                await cancel_and_wait(*self._tasks)
            if isinstance(last, RunView):
                await self._finish(last)
                return last.state
            if self._output is not None:
                await self._output.show_downloaded(self._directory)
            self.result = read_result(last, self._directory)
            return last
        except BrokenPipeError:
            raise
        except OSError as error:
            path = error.filename or self._directory
            raise NotReady(f"cannot write {path}: {error.strerror}") from error

    async def _wait(self) -> RunView | RunState:
        """Start the watcher's tasks, and wait until all have processed the same view of the run.

        The result is that view. If another command completes the download first, the result is the
        final state that it has recorded.
        """
        earlier = final_state(self._directory, self._run.name)  # it may have been submitted again
        if self._receiver is not None:
            self._receiver.require_project()  # first, because the lock creates its parents
        polling = self._start(self._poll())
        if self._output is not None:
            self._keep_up(self._output.show)
        if self._lock is not None and not self._lock.try_lock() and self._download is not None:
            notice = f"another command is copying the run to {self._directory}"
            if not self._follow:
                raise DirectoryInUse(notice)
            echo(f"{notice}: this one takes over if that one ends first")
        with ProgressMeter("downloading the run", None, "MB") as progress:
            received = 0
            while True:
                if not self._holds_lock:
                    is_locked = self._lock is not None and self._lock.try_lock()
                    # Before any error, because the other command may have deleted the stored run.
                    final = final_state(self._directory, self._run.name)
                    if final is not None and final != earlier:
                        return final
                    if is_locked:
                        self._use_lock()
                if self._lock is not None:
                    self._lock.check_lock()
                if earlier is not None and self._view is None and polling.done():
                    with contextlib.suppress(UserError):  # another command has just deleted it
                        polling.result()
                    return earlier
                for task in self._tasks:
                    if task.done():
                        task.result()
                view = self._view
                if view is None or (self._follow and not view.state.ended):
                    received = self._run.runs.received
                elif self._has_reached(view):
                    return view
                elif self._download is not None:
                    progress.update((self._run.runs.received - received) // 10**6)
                await asyncio.sleep(CHECK_INTERVAL)

    def _has_reached(self, view: RunView) -> bool:
        if self._download is not None and not self._holds_lock:
            return False
        if view.state.ended:
            return all(reached == view.state for reached in self._reached.values())
        return None not in self._reached.values()

    def _start(self, work: Coroutine[None, None, None]) -> asyncio.Task[None]:
        self._tasks.append(asyncio.create_task(work))
        return self._tasks[-1]

    def _use_lock(self) -> None:
        self._holds_lock = True
        if self._follow and self._is_home:
            self._start(self._run.supervise())
        download = self._download
        if download is None:
            return

        async def copy(method: CatchUp, view: RunView) -> None:
            download.begin(view.state)
            await method(view)

        for method in (download.copy_logs, download.copy_models, download.copy_checkpoint):
            self._keep_up(partial(copy, method))
        self._keep_up(partial(copy, self._receive))

    async def _receive(self, view: RunView) -> None:
        run = self._run
        if self._receiver is not None:
            await self._receiver.receive(view.files, partial(run.runs.read_part, run.name))
        self._stored_result = await view.read(RESULT_FILE)

    def _keep_up(self, catch_up: CatchUp) -> None:
        """Start a task that calls ``catch_up`` whenever the run's state has changed."""

        async def work(pin: str) -> None:
            failures = 0
            is_slow = False  # True once the driver has replaced a file during its download
            while True:
                await asyncio.sleep(CHECK_INTERVAL)
                view = self._view
                if view is None or view.state == self._reached[catch_up]:
                    continue
                try:
                    if is_slow:
                        view = await view.runs.view(self._run.name, view, pin)
                    await catch_up(view)
                except (BlobUnavailable, BadCheckpoint, RunUnreachable) as error:
                    is_slow = not view.state.ended
                    is_outage = isinstance(error, RunUnreachable)
                    if is_outage and not self.outages:
                        raise
                    if not is_outage and (view.state.ended or not self._follow):
                        failures += 1
                    if failures < MAX_STALE_READS:
                        await asyncio.sleep(POLL_INTERVAL)
                        continue
                    self._damage = error
                failures = 0
                self._reached[catch_up] = view.state

        self._reached[catch_up] = None
        self._start(work(pin=str(len(self._reached))))

    async def _poll(self) -> None:
        run = self._run
        now = asyncio.get_running_loop().time
        outages = 0
        stopped_tenure = None
        waits_for = None
        notice_at = math.inf
        while True:
            try:
                self._view = await run.runs.view(run.name, self._view)
                state = self._view.state
                # The request is repeated for a new driver, whose copy of the run may lack it.
                if self._reason is not None and state.tenure != stopped_tenure:
                    await run.runs.stop(run.name)
                    stopped_tenure = state.tenure
                    self.is_stopping = True
            except RunUnreachable as error:
                outages += 1
                if outages > self.outages:
                    raise
                echo(f"{error}; trying again")
                continue
            outages = 0
            if state.waits_for != waits_for:
                waits_for = state.waits_for
                notice_at = now() + (START_NOTICE_AFTER if state.is_starting else NOTICE_AFTER)
            if waits_for is not None and now() >= notice_at:
                notice_at = math.inf
                echo(f"run {run.name} is waiting for {waits_for}")
            await asyncio.sleep(POLL_INTERVAL)

    async def _finish(self, view: RunView) -> None:
        run = self._run
        if self._damage is not None:
            raise self._damage
        if not self._is_home and any(name.startswith(RETURNED_PREFIX) for name in view.files):
            echo(
                f"warning: the script's files are not in {self._directory}: only a command without "
                "--output brings them into the project"
            )
        if self._download is None or not view.state.ended:
            return
        self.is_stopping = True
        if self._receiver is not None:
            await asyncio.to_thread(self._receiver.finish)
        self.result = self._download.finish(view, self._stored_result, self._reason)
        try:
            if self._download.is_discarded:
                await run.delete()
            elif self._is_home:
                await run.on_downloaded()
        except ParamserverError as error:
            echo(f"warning: run {run.name} remains stored until `paramserver runs delete`: {error}")
