"""What a worker tells the scheduler: that it is alive, what it did, and that it leaves."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import TypeVar

from paramserver.base.clock import PauseAwareClock
from paramserver.base.identity import PeerId
from paramserver.base.timing import MIN_RETRY_DELAY
from paramserver.client.push_result import PushResult
from paramserver.errors import (
    Moved,
    NotReady,
    ParamserverError,
    RequestFailed,
    UnknownTable,
    Unsupported,
    WrongAttempt,
)
from paramserver.spec.run import RunSpec
from paramserver.transport.pool import ConnectionPool
from paramserver.wire.messages.scheduler import (
    Ack,
    Heartbeat,
    Leave,
    MicrobatchDone,
    PushCounts,
    RangeDone,
    RangeEvaluated,
    Report,
    RequestPull,
    VersionStaleness,
    Work,
)
from paramserver.wire.registry import RequestMessage

A = TypeVar("A")

log = logging.getLogger(__name__)

MAX_ERROR_CHARS = 1000
DECLINE_ATTEMPTS = 20
TRANSIENT_ERRORS = (RequestFailed, NotReady, Moved, UnknownTable, Unsupported, WrongAttempt)
"""Errors after which a worker asks again: a peer is away, or maps differ for a moment."""


@dataclass(slots=True)
class PendingReport:
    """The content of the next report; ``measured`` is its body.

    ``chain_version`` is the table's chain version: see `paramserver.wire.messages.scheduler.Report`.
    """

    initialized: bool = False
    microbatches: list[MicrobatchDone] = field(default_factory=list)
    chain_version: int = 0
    ranges: list[RangeDone] = field(default_factory=list)
    evaluated: list[RangeEvaluated] = field(default_factory=list)
    measured: bytes = b""
    applied: int = 0
    duplicate: int = 0
    refused: int = 0
    staleness: int = 0
    slices: int = 0
    repeated: int = 0
    non_finite_error: str | None = None
    transient_error: str | None = None
    fatal_error: str | None = None

    def microbatch_done(self, microbatch: MicrobatchDone, chain_version: int) -> None:
        """Count a microbatch, before whose push the table had this chain version."""
        if not self.microbatches:
            self.chain_version = chain_version
        self.microbatches.append(microbatch)

    def range_done(self, done: RangeDone, chain_version: int) -> None:
        """Count progress in a lease, after whose push the table had this chain version."""
        self.chain_version = chain_version
        self.ranges.append(done)

    def pushed(self, result: PushResult) -> None:
        """Count one logical push."""
        if result.duplicate:
            self.duplicate += 1
        else:
            self.applied += 1
        self.staleness += result.staleness
        self.slices += result.slices


class Reporter:
    """Speaks for one worker with the scheduler of one run.

    ``run_address`` returns the address of the scheduler's primary by the current map. ``pending`` is
    the next report; ``useful`` is True once the scheduler has taken work from this worker.
    """

    def __init__(
        self,
        spec: RunSpec,
        me: PeerId,
        device: str,
        kind: str,
        fingerprint: str,
        pool: ConnectionPool,
        run_address: Callable[[], str],
    ) -> None:
        self._spec = spec
        self._me = me
        self.device = device
        self._kind = kind
        self._fingerprint = fingerprint
        self._pool = pool
        self._run_address = run_address
        self.pending = PendingReport()
        self.activity: str | None = None
        self.has_reported_work = False
        now = asyncio.get_running_loop().time()
        self._awake = PauseAwareClock(now, 2 * spec.timeout)  # beats and their answers
        self._answered = now
        self._unsent: list[tuple[Report, bytes]] = []
        self._reports = 0

    def __repr__(self) -> str:
        return f"<Reporter of {self._me}, {self._reports} reports, {len(self._unsent)} unsent>"

    @property
    def silence(self) -> float:
        """The seconds since the last answer, but for those in which this process stood still."""
        return self._awake.read(asyncio.get_running_loop().time()) - self._answered

    async def report(self, *, wants_work: bool) -> Ack | Work:
        """Report what was done and return the answer: work, if the worker ``wants_work`` some.

        Reports that got no answer are sent again first. One that the scheduler refuses is not: the next
        one can say why the worker stops.

        Raises:
            RequestFailed: the scheduler's primary did not answer.
            Evicted: this incarnation was dropped.
            ParamserverError: the scheduler refused a report, or failed at it.
        """
        done, self.pending = self.pending, PendingReport()
        self._reports += 1
        report = Report(
            run=self._spec.name,
            worker=self._me.name,
            incarnation=self._me.incarnation,
            device=self.device,
            data=self._fingerprint,
            wants_work=wants_work,
            number=self._reports,
            initialized=done.initialized,
            microbatches=done.microbatches,
            ranges=done.ranges,
            evaluated=done.evaluated,
            pushes=PushCounts(done.applied, done.duplicate, done.refused),
            versions=VersionStaleness(done.staleness, done.slices),
            repeated=done.repeated,
            non_finite_error=done.non_finite_error,
            transient_error=done.transient_error,
            fatal_error=done.fatal_error,
            kind=self._kind,
            chain_version=done.chain_version,
        )
        self._unsent.append((report, done.measured))
        while True:
            report, body = self._unsent[0]
            last = len(self._unsent) == 1
            try:
                answer = await self._ask(
                    report if last else replace(report, wants_work=False), body
                )
            except ParamserverError as error:
                if not isinstance(error, TRANSIENT_ERRORS):
                    self._unsent.pop(0)
                raise
            self._unsent.pop(0)
            self.has_reported_work |= bool(report.microbatches or report.ranges or report.evaluated)
            if last:
                return answer

    def set_activity(self, activity: str) -> None:
        """Set what heartbeats say that this worker is preparing; may be called from any thread."""
        self.activity = activity

    async def send_heartbeats(self) -> None:
        """Send heartbeats until cancelled, also while the worker computes.

        One that failed is sent again soon: its connection has used up much of the time after which
        the worker counts as silent.
        """
        delay = interval = self._spec.heartbeat_interval
        while True:
            await asyncio.sleep(delay)
            try:
                await self._ask(Heartbeat(self._spec.name, *self._me, self.activity))
                delay = interval
            except (RequestFailed, NotReady) as error:
                log.debug("heartbeat failed: %s", error)
                delay = min(MIN_RETRY_DELAY, interval)
            except ParamserverError as error:
                if self.activity is None:
                    raise
                log.debug("heartbeat rejected: %s", error)  # the first report handles the cause

    async def decline(self, reason: str) -> None:
        """Tell the scheduler why this worker cannot train, retrying `DECLINE_ATTEMPTS` times."""
        reason = " ".join(reason.split()).encode(errors="replace").decode()
        self.pending.fatal_error = reason[:MAX_ERROR_CHARS]
        for _ in range(DECLINE_ATTEMPTS):
            try:
                await self.report(wants_work=False)
                return
            except ParamserverError as error:
                log.debug("could not decline the run: %s", error)
                if not isinstance(error, TRANSIENT_ERRORS):
                    return
                await asyncio.sleep(2 * MIN_RETRY_DELAY)

    async def leave(self) -> None:
        """Send the last report, and leave the run."""
        await self.report(wants_work=False)
        await self._ask(
            Leave(run=self._spec.name, worker=self._me.name, incarnation=self._me.incarnation)
        )

    async def wait_for_pull_permit(self, iteration: int) -> int:
        """Wait until the worker may pull for an iteration of ssp, by chains of the chain version returned."""
        ask = RequestPull(
            run=self._spec.name,
            worker=self._me.name,
            incarnation=self._me.incarnation,
            step=iteration,
        )
        while True:
            answer = await self._ask(ask)
            if answer.ready:
                return answer.chain_version

    async def _ask(self, message: RequestMessage[A], body: bytes = b"") -> A:
        answer = await self._pool.request(
            self._run_address(),
            message,
            [body] if body else (),
            timeout=self._spec.timeout,
            attempt=self._spec.attempt,
        )
        self._answered = self._awake.read(asyncio.get_running_loop().time())
        return answer
