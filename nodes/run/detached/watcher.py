"""Follows a detached run: shows its output, keeps its local directory up to date, and stops it.

One task polls the run's state. Each kind of file has a task of its own that catches up with the latest
state, so that a model on a slow link does not hold up the output. The watcher is done once all of them
have caught up with the same final state. A takeover may replace even a final state, and the tasks then
simply catch up again. `watch_machine` makes these decisions.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial

from nodes.run.detached.downloading import Download, read_result
from nodes.run.detached.handle import DetachedRun
from nodes.run.detached.marker import final_state
from nodes.run.detached.output import OutputReader
from nodes.run.detached.watch_machine import WatchEvent, WatchMachine, WatchState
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
from paramserver.remote import RETURNED_PREFIX, RunState, RunUnreachable, RunView
from paramserver.training import RESULT_FILE, Result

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
        self.result: Result | None = None
        self._machine = WatchMachine(follow=follow)
        self._run = run
        self._output = output
        self._lock = download
        self._download = download if copies else None
        self._follow = follow
        self._directory = download.directory if download is not None else run.directory
        self._is_home = self._directory.resolve() == run.directory.resolve()
        self._receiver = run.receiver if self._is_home and self._download is not None else None
        self._holds_lock = False
        # The result of an earlier download does not count, if the run has been submitted again.
        self._outdated = final_state(self._directory, run.name)
        self._view: RunView | None = None
        self._reason: str | None = None
        self._stored_result = b""
        self._tasks: list[asyncio.Task[None]] = []
        self._reached: dict[CatchUp, RunState | None] = {}
        self._damage: ParamserverError | None = None

    @property
    def is_stopping(self) -> bool:
        """True once the run has accepted the request of `stop`, or has ended."""
        return self._machine.stopped_tenure is not None or self._machine.state is WatchState.DONE

    def stop(self, reason: str, timeout: float = math.inf) -> None:
        """Ask the run to stop gracefully. The watcher goes on until it has.

        `watch` raises `RunUnreachable` unless the run accepts the request within ``timeout`` seconds.
        """
        self._reason = reason
        self._machine.stop_deadline = asyncio.get_running_loop().time() + timeout

    async def watch(self) -> RunState:
        """Follow the run, and return its last state.

        Raises:
            UserError: There is no such run, or the directory holds other work.
            NotReady: The directory cannot be written, or the run is out of reach; see ``outages``.
            BlobUnavailable, BadCheckpoint: A stored file is damaged. The others have been copied.
        """
        try:
            try:
                self._start_tasks()
                last = await self._wait()
            finally:
                await cancel_and_wait(*self._tasks)
                await asyncio.gather(*self._tasks, return_exceptions=True)  # or asyncio logs them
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

    def _start_tasks(self) -> None:
        """Start the tasks. Those that write into the directory wait for its lock."""
        if self._receiver is not None:
            self._receiver.require_project()  # first, because the lock creates its parents
        self._start(self._poll())
        if self._output is not None:
            self._keep_up(self._output.show)
        download = self._download
        if download is None:
            return
        if self._is_home:
            download.copy = self._run.copy
        if not download.try_lock():
            notice = f"another command is copying the run to {self._directory}"
            if not self._follow:
                raise DirectoryInUse(notice)
            echo(f"{notice}: this one takes over if that one ends first")

        async def copy(method: CatchUp, view: RunView) -> None:
            download.begin(view.state)
            await method(view)

        for method in (download.copy_logs, download.copy_models, download.copy_checkpoint):
            self._keep_up(partial(copy, method), needs_lock=True)
        self._keep_up(partial(copy, self._receive), needs_lock=True)

    async def _wait(self) -> RunView | RunState:
        """Run the state machine to its end, and return the view that all tasks have processed.

        If another command completes the download first, the result is the state that it has recorded.
        """
        now = asyncio.get_running_loop().time
        received = 0
        with ProgressMeter("downloading the run", None, "MB") as progress:
            while True:
                # Before any error, because the other command may have deleted the stored run.
                final = self._take_turn()
                event = WatchEvent.DOWNLOADED if final is not None else self._observe(now())
                match self._machine.advance(event):
                    case WatchState.DONE | WatchState.SUPERSEDED:
                        last = final or self._view
                        assert last is not None
                        return last
                    case WatchState.UNANSWERED:
                        raise RunUnreachable("the run has not answered the request to stop")
                    case WatchState.CATCHING_UP if self._download is not None:
                        progress.update((self._run.runs.received - received) // 10**6)
                    case WatchState.FOLLOWING:
                        received = self._run.runs.received
                await asyncio.sleep(CHECK_INTERVAL)

    def _take_turn(self) -> RunState | None:
        """Take the lock if it is free, or return the final state that another command has recorded."""
        if self._holds_lock and self._view is not None:
            return None
        is_locked = self._lock is not None and self._lock.try_lock()
        final = final_state(self._directory, self._run.name)
        if final is not None and final != self._outdated:
            return final
        if is_locked and not self._holds_lock and self._follow and self._is_home:
            self._start(self._run.supervise())
        self._holds_lock = is_locked
        return None

    def _start(self, work: Coroutine[None, None, None]) -> None:
        self._tasks.append(asyncio.create_task(work))

    def _observe(self, now: float) -> WatchEvent:
        """Return the current event, or raise the error of a task or of the lock."""
        if self._lock is not None:
            self._lock.check_lock()
        for task in self._tasks:
            if task.done():
                task.result()
        state = self._view.state if self._view is not None else None
        return self._machine.observe(state, self._reached.values(), now)

    async def _receive(self, view: RunView) -> None:
        if self._receiver is not None and self._download is not None:
            await self._receiver.receive(view.files, partial(self._download.read_part, view))
        self._stored_result = await view.read(RESULT_FILE)

    def _keep_up(self, catch_up: CatchUp, *, needs_lock: bool = False) -> None:
        """Start a task that calls ``catch_up`` whenever the run's state has changed."""

        async def work(pin: str) -> None:
            failures = 0
            is_slow = False  # True once the driver has replaced a file during its download
            while True:
                await asyncio.sleep(CHECK_INTERVAL)
                view = self._view if self._holds_lock or not needs_lock else None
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
        waits_for = None
        notice_at = math.inf
        while True:
            try:
                self._view = await run.runs.view(run.name, self._view)
                state = self._view.state
                if self._machine.state is WatchState.REQUESTING_STOP:
                    await run.runs.stop(run.name)
                    self._machine.stopped_tenure = state.tenure
            except UserError:
                # The run is gone, so it was not submitted again, and an earlier download counts.
                if self._view is None:
                    self._outdated = None
                raise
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
