"""Answers the requests of a script's workers, and waits for the workers before and after training."""

from __future__ import annotations

import asyncio
import json
import os
import re
from collections.abc import Callable, Sequence
from pathlib import Path

from nodes.frameworks.description import Description
from nodes.frameworks.driver.roster import Roster
from nodes.frameworks.messages import (
    MAX_DESCRIPTION_BYTES,
    FetchFinalWeights,
    FetchModelFile,
    FinalWeights,
    Line,
    ModelFilePart,
    ReportScript,
    ScriptEnd,
)
from paramserver.base import LEAVE_TIMEOUT, POLL_INTERVAL, Floats, Notifier, PauseAwareClock, echo
from paramserver.cluster import has_exited
from paramserver.config import parse_strict
from paramserver.errors import BadMessage, InvalidDocument, NotReady, TryAgain, Unsupported
from paramserver.peer import Peer, Supervisor
from paramserver.rpc import Request, Response, byte_view, collect_handlers, handles

CHECK_INTERVAL = 0.1
FIRST_NOTICE_AFTER, NOTICE_INTERVAL = 10.0, 30.0
"""Seconds until the first notice that a script is slow to reach its loop, and between such notices."""
EXIT_TIMEOUT = 30.0
"""The seconds for which the driver waits for the finisher's process to exit after its script ends.

Python needs that time to shut down and to flush the script's files.
"""
_STYLES = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")


class ScriptService:
    """The driver's RPC service for the workers that execute a script.

    Args:
        roster: The state of the workers.
        run: The run's name.
        peer: The driver's running peer, which gets this service's handlers.
        supervisor: Restarts the launched workers.
        launched: The names of the launched workers.
        show: Writes a line for the user. It may block.

    Attributes:
        changes: Notified after each report.
    """

    def __init__(
        self,
        roster: Roster,
        run: str,
        peer: Peer,
        supervisor: Supervisor,
        launched: frozenset[str],
        show: Callable[[Line], None],
    ) -> None:
        self._roster, self._run, self._peer = roster, run, peer
        self._supervisor, self._launched, self._show = supervisor, launched, show
        self._weights: Floats | None = None
        self._model_file: Path | None = None
        self._showing = asyncio.Lock()
        self._loop = asyncio.get_running_loop()
        self._clock = PauseAwareClock(self._loop.time(), peer.config.cluster.timeout)
        self.changes = Notifier()
        peer.requests.add(collect_handlers(self))

    def _now(self) -> float:
        return self._clock.read(self._loop.time())

    @handles(ReportScript)
    async def _report(self, request: Request[ReportScript]) -> Response:
        if request.message.run not in (None, self._run):
            raise Unsupported(f"this peer does not drive run {request.message.run!r}")
        description = _parse(request.body) if request.body else None
        directive = self._roster.record(request.message, description, self._now())
        self.changes.notify()
        if self._roster.messages:
            await self._flush()  # a stalled reader slows the reports, not the event loop
        return Response(directive)

    @handles(FetchFinalWeights)
    def _fetch(self, request: Request[FetchFinalWeights]) -> Response:
        start, count = request.message.start, request.message.count
        if self._weights is None or start + count > self._weights.size:
            raise Unsupported(f"run {self._run} has no such final weights")
        self._record_fetch()
        return Response(FinalWeights(), [byte_view(self._weights[start : start + count].data)])

    @handles(FetchModelFile)
    async def _fetch_file(self, request: Request[FetchModelFile]) -> Response:
        if self._model_file is None:
            raise Unsupported(f"run {self._run} has no final model")
        self._record_fetch()
        return await asyncio.to_thread(_read_part, self._model_file, request.message)

    def _record_fetch(self) -> None:
        """Treat a download request as a heartbeat of the worker that runs the code after the loop.

        That worker sends no reports while it downloads the final model, and would otherwise seem dead.
        """
        if (finisher := self._roster.finisher) is not None:
            finisher.seen_at = self._now()

    async def _flush(self) -> None:
        async with self._showing:
            lines, self._roster.messages = self._roster.messages, []
            if lines:
                await asyncio.to_thread(self._write, lines)

    def _write(self, lines: Sequence[Line]) -> None:
        for line in lines:
            self._show(Line(line.stream, _STYLES.sub("", line.text)))

    def check(self) -> None:
        """Raise an error if the script has failed fatally, or if no worker is left to run it."""
        if self._roster.error is not None:
            raise self._roster.error
        gone = self._supervisor.gone
        if not self._launched <= gone.keys():
            return
        live = self._roster.live(self._now(), self._peer.config.cluster.timeout)
        if all(worker.report.name in self._launched for worker in live):
            last = [error for name, error in gone.items() if name in self._launched][-1]
            raise self._roster.last_failure or last

    async def _pause(self) -> None:
        await asyncio.sleep(CHECK_INTERVAL)
        await self._flush()

    async def wait_for_description(self, workers: int) -> Description:
        """Wait until ``workers`` scripts have reached their training loop, and describe their model.

        The wait has no time limit as long as the workers are alive, because a script may take long to
        load its data.

        Raises:
            ParamserverError: A worker or a shard failed, or two workers have different models.
        """
        roster, started = self._roster, self._now()
        notice_at = started + FIRST_NOTICE_AFTER
        while True:
            self.check()
            self._supervisor.check()
            if roster.description is not None and roster.ready >= workers:
                return roster.description
            now = self._now()
            slow = [one.report for one in roster.live(now) if one.accepted_at is None]
            if now >= notice_at and slow:
                notice_at = now + NOTICE_INTERVAL
                names = ", ".join(sorted(report.name for report in slow))
                status = _STYLES.sub("", max(report.status for report in slow))
                echo(
                    f"waiting for {names} to reach the training loop ({now - started:.0f} s so far)"
                    + (f": {status}" if status else "")
                )
            await self._pause()

    async def finish(
        self, weights: Floats, model_file: Path, on_chosen: Callable[[str], None]
    ) -> None:
        """Let one worker run the code after the loop, and wait until that code has completed.

        If the worker dies or stops reporting, another worker takes over.

        Args:
            weights: The final weights, float32 [table size].
            model_file: The final model file, from which the worker reads the rows of sparse tables.
            on_chosen: Called with the name of that worker, and of each one that takes over.

        Raises:
            ParamserverError: The code after the loop failed, or no worker is left to run it.
        """
        roster, self._weights, self._model_file = self._roster, weights, model_file
        limit, alive_at = self._peer.config.cluster.recovery_timeout, self._now()
        while not roster.completed:
            self.check()
            now = self._now()
            if self._supervisor.check() or roster.live(now):
                alive_at = now
            if roster.choose_finisher(now) and roster.finisher is not None:
                on_chosen(roster.finisher.report.name)
            if (worker := roster.finisher) is None:
                if now - alive_at > 2 * limit:
                    raise TryAgain(
                        f"no worker was left to run the code after the loop for {2 * limit:g} s"
                    )
            elif now - worker.seen_at > limit:
                roster.presume_dead(
                    worker, f"was silent for {limit:g} s (cluster.recovery_timeout)"
                )
            elif now - worker.seen_at > POLL_INTERVAL / 2 and await has_exited(
                self._peer.pool, worker.report.name, worker.report.address
            ):
                roster.presume_dead(worker, "has died")
            await self._pause()
        roster.dismiss(ScriptEnd(0))
        assert roster.finisher is not None
        name, deadline = roster.finisher.report.name, self._now() + EXIT_TIMEOUT
        while self._supervisor.is_running(name) and self._now() < deadline:
            await self._pause()

    async def dismiss(self, end: ScriptEnd) -> None:
        """Tell the workers to exit, and wait briefly until all have received that directive."""
        roster = self._roster
        roster.dismiss(end)
        await self.changes.until(lambda: not roster.live(self._now()), LEAVE_TIMEOUT)
        await self._flush()


def _read_part(path: Path, request: FetchModelFile) -> Response:
    try:
        with path.open("rb") as file:
            own = os.fstat(file.fileno())
            if request.start + request.count > own.st_size:
                raise BadMessage(f"{path} has only {own.st_size:,} bytes")
            content = os.pread(file.fileno(), request.count, request.start)
    except OSError as error:
        raise NotReady(f"cannot read {path}: {error.strerror}") from None
    part = ModelFilePart(str(path.absolute()), own.st_size, own.st_ino, own.st_mtime_ns)
    return Response(part, [memoryview(content)] if content else ())


def _parse(body: memoryview) -> Description:
    if len(body) > MAX_DESCRIPTION_BYTES:
        raise BadMessage(f"the script's description has over {MAX_DESCRIPTION_BYTES >> 20} MiB")
    try:
        return parse_strict(Description, json.loads(bytes(body)))
    except (ValueError, RecursionError, InvalidDocument) as error:
        raise BadMessage(f"invalid description of a script: {error}") from None
