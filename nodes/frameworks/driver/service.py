"""Answers the reports of a script's workers, and waits for the workers before and after training."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Sequence, Set

import paramserver.monitor
import paramserver.peer
from nodes.frameworks.description import ADD_PREPARE, Description
from nodes.frameworks.driver.roster import Roster
from nodes.frameworks.driver.stalls import StallMonitor
from nodes.frameworks.messages import (
    MAX_DESCRIPTION_BYTES,
    SETUP,
    FindScriptRun,
    Line,
    ReportScript,
    ScriptEnd,
    ScriptSetup,
)
from paramserver.base import LEAVE_TIMEOUT, Notifier, PauseAwareClock, echo
from paramserver.cluster.messages import Problem
from paramserver.config import parse_strict
from paramserver.errors import BadMessage, InvalidDocument, Unsupported
from paramserver.launch import Supervisor
from paramserver.monitor import ProgressDisplay
from paramserver.rpc import Request, Response, collect_handlers, handles

CHECK_INTERVAL = 0.1
FIRST_NOTICE_AFTER = 10.0
"""Seconds until the first notice that a script has not called ``prepare``."""
NOTICE_INTERVAL = 30.0
"""Seconds between later notices that a script has not called ``prepare``."""
EXIT_TIMEOUT = 30.0
"""The seconds for which the driver waits for the workers to exit after their scripts have ended.

Python needs that time to run a script's exit handlers and to flush its files.
"""


class ScriptService:
    """The driver's RPC service for the workers that execute a script.

    Args:
        roster: The state of the workers.
        stalls: Watches their progress.
        setup: What each worker must know before it starts the script.
        peer: The driver's running peer, which gets this service's handlers.
        supervisor: Restarts the launched workers.
        launched: The names of the launched workers, to which the caller may add.
        show: Writes a line for the user. It may block.
        progress: Shows the script's progress bars.

    Attributes:
        changes: Notified after each report.
    """

    def __init__(
        self,
        roster: Roster,
        stalls: StallMonitor,
        setup: ScriptSetup,
        peer: paramserver.peer.Peer,
        supervisor: Supervisor,
        launched: Set[str],
        show: Callable[[Line], None],
        progress: ProgressDisplay,
    ) -> None:
        self._roster = roster
        self._stalls = stalls
        self._setup = setup
        self._peer = peer
        self._progress = progress
        self._supervisor = supervisor
        self._launched = launched
        self._show = show
        self._showing = asyncio.Lock()
        self._loop = asyncio.get_running_loop()
        self._clock = PauseAwareClock(self._loop.time(), peer.config.cluster.timeout)
        self.changes = Notifier()
        peer.requests.add(collect_handlers(self))
        peer.health.sources.append(
            lambda: paramserver.monitor.stall_problems(setup.run, stalls.awaited)
        )
        peer.health.sources.append(self._idle_gpus)

    def _idle_gpus(self) -> list[Problem]:
        live = self._roster.live(self._now(), self._peer.config.cluster.timeout)
        texts = [self._roster.idle_gpus[one.report.name] for one in live if one.has_idle_gpu]
        run = self._setup.run
        return [Problem(kind="idle_gpu", message=f"run {run}: {text}", peers=[]) for text in texts]

    def _now(self) -> float:
        return self._clock.read(self._loop.time())

    def _check_run(self, run: str | None) -> None:
        if run not in (None, self._setup.run):
            raise Unsupported(f"this peer does not drive run {run!r}")

    @handles(FindScriptRun)
    def _find(self, request: Request[FindScriptRun]) -> Response:
        self._check_run(request.message.run)
        return Response(self._setup)

    @handles(ReportScript)
    async def _report(self, request: Request[ReportScript]) -> Response:
        self._check_run(request.message.run)
        description = _parse(request.body) if request.body else None
        directive = self._roster.record(request.message, description, self._now())
        self._progress.show_script_status(self._roster.status)
        self.changes.notify()
        if self._roster.messages:
            await self._flush()  # a stalled reader slows the reports, not the event loop
        return Response(directive)

    async def _flush(self) -> None:
        async with self._showing:
            lines = self._roster.messages
            self._roster.messages = []
            if lines:
                await asyncio.to_thread(self._write, lines)

    def _write(self, lines: Sequence[Line]) -> None:
        for line in lines:
            self._show(line)

    @property
    def has_failed(self) -> bool:
        """True if the script has failed in a way that restarts cannot fix."""
        return self._roster.error is not None

    def check(self, *, is_stopping: bool = False) -> None:
        """Raise an error if the script has failed fatally, or if no worker is left to run it."""
        self._stalls.check(self._now(), is_stopping=is_stopping)
        if self._roster.error is not None:
            raise self._roster.error
        gone = self._supervisor.gone
        if not self._launched <= gone.keys():
            return
        live = self._roster.live(self._now(), self._peer.config.cluster.timeout)
        if all(worker.report.name in self._launched for worker in live):
            last = [error for name, error in gone.items() if name in self._launched][-1]
            raise self._roster.last_failure or last

    async def _pause(self, is_over: Callable[[], bool] = lambda: False) -> None:
        await self.changes.until(is_over, CHECK_INTERVAL)
        await self._flush()

    async def wait_for_description(self, workers: Callable[[], int]) -> Description:
        """Wait until ``workers()`` scripts have called ``prepare``, and return their description.

        A script may take long to load its data, so only ``cluster.progress_timeout`` limits the wait.

        Raises:
            ParamserverError: A worker or a shard failed, or two workers have different models.
        """
        roster = self._roster
        started = self._now()
        notice_at = started + FIRST_NOTICE_AFTER
        notices = 0

        def is_ready() -> bool:
            return roster.description is not None and roster.ready >= workers()

        while True:
            self.check()
            self._supervisor.check()
            if roster.description is not None and is_ready():
                return roster.description
            now = self._now()
            slow = [one.report for one in roster.live(now) if one.accepted_at is None]
            if now >= notice_at and slow:
                notice_at = now + NOTICE_INTERVAL
                names = ", ".join(sorted(report.name for report in slow))
                status = f": {roster.status.splitlines()[-1]}" if roster.status else ""
                echo(f"waiting for {names} to join the run ({now - started:.0f} s so far){status}")
                has_started = any(report.has_started for report in slow)
                notices = notices + 1 if has_started else 0
                # At the first notice, a correct script may still be importing its framework.
                if roster.description is None and notices == 2:
                    echo(
                        "loading a model or data may take this long; but if the script is training "
                        f"already, each worker trains alone: {ADD_PREPARE}"
                    )
            await self._pause(is_ready)

    async def finish(self) -> None:
        """Wait until the workers of a completed script have exited, for at most `EXIT_TIMEOUT`."""
        roster = self._roster
        deadline = self._now() + EXIT_TIMEOUT
        ending = [one for one in roster.workers.values() if one.report.step != SETUP]
        while self._now() < deadline and any(
            one in roster.live(self._now())
            or (one.final and self._supervisor.is_running(one.report.name))
            for one in ending
        ):
            await self._pause()

    async def dismiss(self, end: ScriptEnd) -> None:
        """Tell the workers to exit, and wait briefly until all have received that directive."""
        roster = self._roster
        roster.dismiss(end)
        await self.changes.until(lambda: not roster.live(self._now()), LEAVE_TIMEOUT)
        self._progress.show_script_status("")
        await self._flush()


def _parse(body: memoryview) -> Description:
    if len(body) > MAX_DESCRIPTION_BYTES:
        raise BadMessage(f"the script's description has over {MAX_DESCRIPTION_BYTES >> 20} MiB")
    try:
        return parse_strict(Description, json.loads(bytes(body)))
    except (ValueError, RecursionError, InvalidDocument) as error:
        raise BadMessage(f"invalid description of a script: {error}") from None
