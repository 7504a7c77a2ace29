"""The peer of a script's worker, which runs in a background thread.

The peer starts before the script does. The driver therefore knows that a slow worker is on its way, and
receives the script's output and errors from the beginning.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import threading
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import replace
from functools import partial

from nodes.frameworks.description import Description
from nodes.frameworks.member.member import ScriptMember
from nodes.frameworks.member.role import ScriptRole
from nodes.frameworks.memory import MemoryLimits
from nodes.frameworks.messages import MAX_LINES, SETUP, ReportScript, ScriptDirective, ScriptEnd
from nodes.frameworks.project.client import ProjectClient
from nodes.frameworks.settings import ScriptConfig
from nodes.frameworks.worker.link import DriverLink
from nodes.frameworks.worker.membership import JoinSettings
from nodes.frameworks.worker.output import Output
from nodes.frameworks.worker.project import WorkerProject
from nodes.frameworks.worker.restart import Restarter
from nodes.frameworks.worker.stalls import is_compiling
from nodes.frameworks.worker.states import WorkerFiles, WorkerStore
from paramserver.base import POLL_INTERVAL, RootCauseTaskGroup, Stall, Watchdog, echo, run_loop
from paramserver.config import SCRIPT_TASK, WorkerScope
from paramserver.errors import Banned, ParamserverError, RunEnded, TryAgain
from paramserver.launch import watch_lifeline
from paramserver.peer import Peer
from paramserver.training import CopyStore

log = logging.getLogger(__name__)

REPORT_INTERVAL = 0.1
"""The seconds between two reports with new output. Without any, `POLL_INTERVAL` applies."""
EXIT_TIMEOUT = 10.0
"""The seconds after which the process is terminated if its script has failed or was told to exit."""


class WorkerPeer:
    """Connects the script in this process to its run.

    The worker's part in the run ends in one of three ways. The script ends, and calls `end`. Or the
    driver, the run or a signal *dismisses* the worker, whose script then gets `SystemExit` from its
    next call of the run. Or the worker was evicted, or gets another try at joining or with smaller
    microbatches, and the peer's thread restarts the process.

    Args:
        membership: The settings with which the peer joins the cluster.
        restarter: Executes the process again.
        project: The files that the script executes and writes.

    Attributes:
        name: The worker's name.
        output: The script's lines for the driver.
        memory: The workers' limits on their microbatches.
        watchdog: Measures the time since the script has last called its run.
        stalled_step: See `ScriptDirective`.
        is_in_main_code: See `ReportScript`. The script's thread sets it.
        dismissal: How the script must end, once that has been decided.
        on_join: Called on the script's thread once it has joined the other workers.
        on_report: Called on the peer's thread with each report, and with the driver's reply.
        join_status: What this process knows about its admission.
        has_claim: The result of `claim_main`, or None before there is one.
        settings: The run's settings; valid once `start` has returned.
        files: The worker's files; valid once `start` has returned.
    """

    def __init__(
        self, membership: JoinSettings, restarter: Restarter, project: WorkerProject
    ) -> None:
        self.project = project
        self._membership = membership
        self._restarter = restarter
        self.name = membership.me.name
        self.output = Output()
        self.memory = MemoryLimits()
        self.watchdog = Watchdog()
        self.stalled_step = SETUP
        self.is_in_main_code = False
        self.dismissal: ScriptEnd | None = None
        self.on_join: Callable[[], None] = lambda: None
        self.on_report: Callable[[ReportScript, ScriptDirective], None] = lambda *_: None
        self.settings: ScriptConfig
        self.files: WorkerFiles
        self._description: Description | None = None
        self._member: ScriptMember | None = None
        self._end: ScriptEnd | None = None
        self._ended = False
        self._has_signed_off = False  # the driver has answered the last report
        self._leave_code: int | None = None
        self._restart_with: dict[str, str] | None = None  # the new process's further variables
        self._reports = 0
        self._connected: Future[str] = Future()
        self._thread = threading.Thread(target=self._main, name="paramserver", daemon=True)
        self._role = ScriptRole(membership.run or "")
        self.join_status = self._role.join_status
        self.join_status.is_deferred = restarter.is_deferred
        self.has_claim: bool | None = None
        self.has_started = False
        self._differs = False
        self._sending = asyncio.Lock()  # the driver drops lines that arrive out of order
        self._loop: asyncio.AbstractEventLoop
        self._link: DriverLink
        self._wake = asyncio.Event()
        self._accepted = asyncio.Event()

    def start(self) -> str:
        """Join the cluster, and return the run's name once its driver has replied.

        Raises:
            ParamserverError: The cluster or the run cannot be joined.
        """
        self._thread.start()
        return self._connected.result()

    def leave(self, exit_code: int) -> None:
        """Ask the worker to leave the run at its next boundary. A signal handler may call this."""
        self._leave_code = exit_code
        self.call_soon(self._wake.set)

    def end(self, end: ScriptEnd | None, *, differs: bool = False) -> None:
        """Report how the script has ended, unless ``end`` is None, and leave the cluster.

        ``differs`` says that the script has failed because it differs from the older workers.
        """
        if self._ended:
            return
        self.output.close()
        self._differs = differs
        self._end = end
        self._ended = True
        self.call_soon(self._wake.set)
        cluster = self._membership.config.cluster
        reports = -1
        # Wait for as long as the thread keeps sending reports.
        while self._thread.is_alive() and reports != self._reports:
            reports = self._reports
            self._thread.join(cluster.recovery_timeout + 2 * cluster.timeout)
        if self._has_signed_off:
            self.project.hand_over()

    def call_soon(self, callback: Callable[[], object]) -> None:
        """Call ``callback`` on the peer's event loop, unless that has closed."""
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(callback)

    def on_member_end(self, reason: ParamserverError) -> None:
        """Dismiss or restart the worker, whose member has ended. Any thread may call this."""
        if isinstance(reason, RunEnded):
            status = reason.detail.get("status")
            if status == "left" and self._leave_code is not None:
                self._dismiss(ScriptEnd(self._leave_code))
            elif status in ("stopped", "failed"):
                self._dismiss(ScriptEnd(TryAgain.exit_code, str(reason)))
            else:
                self._dismiss(ScriptEnd(0))
        elif not isinstance(reason, TryAgain):
            return  # the script gets this error from its next call
        elif isinstance(reason, Banned) or self._leave_code is not None:
            self._dismiss(ScriptEnd(self._leave_code or reason.exit_code, str(reason)))
        elif self.dismissal is None and not self._ended and self._restart_with is None:
            self._restart_with = {}
            self.output.recording = False
            echo(f"{reason}: starting the script again")
            self.call_soon(self._wake.set)

    def _dismiss(self, end: ScriptEnd) -> None:
        """Make the script end, and terminate the process if the script does not end in time.

        A script that has completed the run gets ``progress_timeout`` for its exit handlers.
        """
        if self._ended or self.dismissal is not None:
            return
        self.dismissal = end
        self._restart_with = None
        if self.output.step == SETUP:
            exit_within(2 * REPORT_INTERVAL, end)
        elif end.exit_code:
            exit_within(EXIT_TIMEOUT, end)
        else:
            exit_within(self.settings.cluster.progress_timeout, end)

    # The background thread

    async def claim_main(self) -> bool:
        """Ask the driver whether this worker is to run the main worker's set-up, until it answers."""
        while self.has_claim is None:
            self.has_claim = (await self._send(None, claims_main=True)).grants_main
            if self.has_claim is None:
                await asyncio.sleep(REPORT_INTERVAL)
            elif not self.has_claim:
                await self.project.fetch()  # what the main worker's set-up has written
        return self.has_claim

    async def send_output(self) -> None:
        """Send the queued output lines to the driver, even if it now shows another worker's output."""
        await self._send(None, with_lines=True)

    async def join(self, description: Description) -> ScriptMember:
        """Describe the script to the driver, and join the other workers once it has accepted that."""
        self._description = description
        self._role.device = description.device
        self._role.kind = description.kind
        self._wake.set()
        await self._accepted.wait()
        member = await self._role.join(
            partial(WorkerStore, self._link, self.files, self.project.upload)
        )
        self._member = member
        self._wake.set()
        return member

    async def follow_role(self) -> None:
        """If this worker has just become the main one, wait for the files of its predecessors."""
        if self._member is not None:
            await self.project.follow_role(self._member)

    def _main(self) -> None:
        try:
            run_loop(self._serve())
        except BaseException as error:
            if not self._connected.done():
                self._connected.set_exception(error)
            elif isinstance(error, ParamserverError):
                self._dismiss(ScriptEnd(error.exit_code, str(error)))
            else:
                log.exception("the peer of this script has failed")
                self._dismiss(ScriptEnd(1, f"its peer failed: {error!r}"))

    async def _serve(self) -> None:
        config, me, secret, join, run, lifeline, by_hand = self._membership
        self._loop = asyncio.get_running_loop()
        # This peer must never become the leader, because the script may hold the GIL for seconds.
        peer = Peer(
            config,
            me,
            secret,
            role=self._role,
            join=join,
            candidate=False,
            waits_for_coordinator=by_hand,
        )
        peer.requests.add(CopyStore().serve(peer.files))
        gone = ScriptEnd(TryAgain.exit_code, "the launcher exited")
        async with RootCauseTaskGroup() as group:
            tasks: list[asyncio.Task[None]] = []
            if lifeline is not None:
                watching = watch_lifeline(lifeline, lambda: self._dismiss(gone))
                tasks.append(group.create_task(watching))
            async with peer.running():
                await self._connect(peer, run)
                try:
                    await self._report(peer, group, tasks)
                    self._has_signed_off = True
                except ParamserverError as error:
                    # Stopping the peer ends the member too, with a less specific reason.
                    self._dismiss(ScriptEnd(error.exit_code, str(error)))
                    raise
                finally:
                    self.files.clear()
                    await self.project.close()
            for task in tasks:
                task.cancel()
        if self._restart_with is not None:
            self._restarter.is_deferred = self.join_status.is_deferred
            self._restarter.restart(self._restart_with)

    async def _connect(self, peer: Peer, run: str | None) -> None:
        """Find the driver, and let the script start unless the process needs another hash seed."""
        self._link = DriverLink(peer, run)
        setup = await self._link.connect()
        members = peer.coordinator.members
        self._restarter.run = setup.run
        self._role.scope = WorkerScope(SCRIPT_TASK, setup.run)
        self.settings = ScriptConfig.model_validate_json(setup.settings)
        self.files = WorkerFiles(setup, peer.me.name)
        self.join_status.delivers_files = self.files.shared or not self._membership.by_hand
        self.project.connect(ProjectClient(self._link.through(peer.blob_pool)))
        if self.project.copy is not None:  # a new copy lacks what `host_first` has prepared
            self.files.lock = self.project.copy.folder / self.files.lock.name
        if os.environ.get("PYTHONHASHSEED") != setup.hash_seed:
            self._restart_with = {"PYTHONHASHSEED": setup.hash_seed}
            return
        if run is None and members.own_info is not None:
            await members.register(replace(members.own_info, run=setup.run))
        self._connected.set_result(setup.run)

    async def _report(
        self, peer: Peer, group: asyncio.TaskGroup, tasks: list[asyncio.Task[None]]
    ) -> None:
        """Send reports to the driver and obey its replies, until the script ends or must restart."""
        watching = False
        draining = False
        due = 0.0
        status = ""
        while not self._ended and self._restart_with is None:
            woken = self._wake.is_set()
            self._wake.clear()
            if self._member is not None and not watching:
                watching = True
                tasks.append(group.create_task(self._watch(self._member)))
            if self._leave_code is not None and not draining:
                log.info("shutting down gracefully")
                draining = True
                tasks.append(group.create_task(self._drain(peer, ScriptEnd(self._leave_code))))
            shows_output = self._shows_output
            if not shows_output:
                self.output.trim()
            news = shows_output and bool(self.output)
            if shows_output and not news:
                previous = status
                status = self.output.status
                news = status != previous
            waiting = self._description is not None and not self._accepted.is_set()
            if woken or news or waiting or self._loop.time() >= due:
                due = self._loop.time() + POLL_INTERVAL
                directive = await self._send(None)
                if directive.end is not None:
                    return
            if not (shows_output and len(self.output) > MAX_LINES):
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(REPORT_INTERVAL):
                        await self._wake.wait()
        await self._sign_off()

    async def _sign_off(self) -> None:
        """Send the remaining output and the last report, and decide whether the script restarts."""
        while self._shows_output and self.output:
            directive = await self._send(None)
            if directive.end is not None:
                break
        if self._member is not None and self._end is not None:
            # An exception right after a loop must not lose the checkpoint with which that loop ended.
            await self._member.saver.finish_upload()
            if self._end.is_out_of_memory:
                await self._leave_for_memory(self._member, self._end)
                return
            if self._end.exit_code:
                await self._member.withdraw(self._end.error, differs=self._differs)
        if self._connected.done():  # before a restart, this learns whether the run is over
            directive = await self._send(self._end, last=self._ended)
            if self._end and self.join_status.rejection == "deferred" and directive.end is None:
                echo(f"{self._end.traceback}{self._end.error}: trying again at the next epoch")
                self._restart_with = {}

    async def _leave_for_memory(self, member: ScriptMember, end: ScriptEnd) -> None:
        """Leave the run, and restart the script unless the driver turns this worker away."""
        # The driver hears first, so that it begins no attempt for which no worker is left.
        directive = await self._send(end, last=True)
        await member.leave_for_memory()
        if directive.end is None:
            echo(end.error)
            self._restart_with = {}

    @property
    def _shows_output(self) -> bool:
        """True if the driver may want this worker's output."""
        return self._member is None or self._member.shows_output

    async def _send(
        self,
        end: ScriptEnd | None,
        *,
        last: bool = False,
        claims_main: bool = False,
        with_lines: bool = False,
    ) -> ScriptDirective:
        """Send one report, and dismiss the worker if the reply says so."""
        output = self.output
        shows_output = self._shows_output
        body = b""
        if self._description is not None and not self._accepted.is_set():
            body = self._description.model_dump_json(exclude_defaults=True).encode()
        report = ReportScript(
            self._link.run or "",
            *self._membership.me,
            main=self._member is not None and self._member.is_main,
            shows_output=self._member is not None and shows_output,
            step=output.step,
            lines=output.take() if shows_output or with_lines else [],
            status=output.status if shows_output else "",
            end=end,
            last=last,
            rejection=self.join_status.rejection,
            claims_main=claims_main,
            has_started=self.has_started,
            stall=self._check_progress(),
            is_in_main_code=self.is_in_main_code,
            attempt=self._member.spec.attempt if self._member is not None else 0,
        )
        async with self._sending:
            directive = await self._link.request(report, body)
        self._reports += 1
        self.memory.found = directive.size_limits
        self.stalled_step = directive.stalled_step
        self.on_report(report, directive)
        if directive.end is not None:
            self._dismiss(directive.end)
        elif directive.restart_reason is not None:
            restart = self.on_member_end if self._member is None else self._member.abort
            restart(TryAgain(directive.restart_reason))
        elif directive.accepted:
            self._accepted.set()
        return directive

    def _check_progress(self) -> Stall | None:
        """Return the script's stall, if any. In a compiler, only ``progress_timeout`` limits that."""
        stall = self.watchdog.check(self._loop.time(), self.settings.cluster.timeout)
        if self._member is not None and self.watchdog.seconds > POLL_INTERVAL and is_compiling():
            self._member.reports.report_compiling()
        return stall

    async def _watch(self, member: ScriptMember) -> None:
        self.on_member_end(await self.explain_end(await member.ended()))

    async def explain_end(self, reason: ParamserverError) -> ParamserverError:
        """Return why the member has ended, which is ``reason`` unless the run has in fact succeeded.

        A run leaves the cluster as soon as it is done. A worker that asks the scheduler a moment later
        learns only that the attempt is over, so it asks the driver before it starts its script again.
        """
        if isinstance(reason, TryAgain):
            with contextlib.suppress(ParamserverError):
                if (await self._send(None)).is_done:
                    return RunEnded(f"run {self._link.run} is done", status="done")
        return reason

    async def _drain(self, peer: Peer, end: ScriptEnd) -> None:
        await peer.drain()
        self._dismiss(end)


def exit_within(seconds: float, end: ScriptEnd) -> None:
    """Terminate this process after ``seconds``, in case the script or one of its threads goes on."""

    def terminate() -> None:
        if end.error:
            with contextlib.suppress(OSError):
                os.write(2, f"paramserver: {end.error}\n".encode(errors="replace"))
        os._exit(end.exit_code)

    timer = threading.Timer(seconds, terminate)
    timer.daemon = True
    timer.start()
