"""A worker's client of the scheduler: reports, heartbeats and SSP pull permits."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import TypeVar

from paramserver.base.clock import PauseAwareClock
from paramserver.base.identity import PeerId
from paramserver.base.timing import MIN_RETRY_DELAY
from paramserver.client.results import PushResult
from paramserver.config.spec.run import RunSpec
from paramserver.errors import (
    Moved,
    NotReady,
    ParamserverError,
    RequestFailed,
    UnknownTable,
    Unsupported,
    WrongAttempt,
)
from paramserver.rpc.pool import ConnectionPool
from paramserver.rpc.wire.registry import RequestMessage
from paramserver.scheduler.messages import (
    Ack,
    Heartbeat,
    Leave,
    MicrobatchDone,
    PushCounts,
    RangeDone,
    RangeEvaluated,
    Report,
    RequestPull,
    Speed,
    StepProgress,
    SyncProgress,
    SyncState,
    TimeBreakdown,
    VersionStaleness,
    Work,
)

A = TypeVar("A")

log = logging.getLogger(__name__)

MAX_ERROR_CHARS = 1000
DECLINE_ATTEMPTS = 20
TRANSIENT_ERRORS = (RequestFailed, NotReady, Moved, UnknownTable, Unsupported, WrongAttempt)
"""Errors that a worker retries: a peer is down, or two peers briefly have different cluster maps."""


@dataclass(slots=True)
class PendingReport:
    """The fields of the next `paramserver.scheduler.messages.Report`; ``measured`` is its body."""

    initialized: bool = False
    microbatches: list[MicrobatchDone] = field(default_factory=list)
    progress: StepProgress | None = None
    speed: Speed | None = None
    chain_version: int = 0
    ranges: list[RangeDone] = field(default_factory=list)
    evaluated: list[RangeEvaluated] = field(default_factory=list)
    measured: bytes = b""
    applied: int = 0
    duplicate: int = 0
    refused: int = 0
    staleness: int = 0
    slices: int = 0
    seconds: TimeBreakdown = field(default_factory=TimeBreakdown)
    repeated: int = 0
    non_finite_error: str | None = None
    transient_error: str | None = None
    fatal_error: str | None = None
    sync: SyncProgress | None = None
    full_shard: str | None = None

    def range_done(self, done: RangeDone, chain_version: int) -> None:
        """Add progress within an assignment; ``chain_version`` is the table's from after the push."""
        self.chain_version = chain_version
        self.ranges.append(done)

    def record_time(
        self, *, compute: float = 0.0, network: float = 0.0, waiting: float = 0.0
    ) -> None:
        """Add seconds of training time; see `TimeBreakdown`.

        A negative value counts as 0, because a difference of two clocks can be slightly negative.
        """
        spent = TimeBreakdown(max(compute, 0.0), max(network, 0.0), max(waiting, 0.0))
        self.seconds = self.seconds.plus(spent)

    def pushed(self, result: PushResult) -> None:
        """Add the outcome and staleness of one push."""
        if result.duplicate:
            self.duplicate += 1
        else:
            self.applied += 1
        self.staleness += result.staleness
        self.slices += result.slices


class Reporter:
    """Talks to a run's scheduler on behalf of one incarnation of a worker.

    Args:
        spec: The run.
        me: The worker's name and incarnation.
        device: The display name of its device.
        kind: Identifies devices that compute bit-identical results.
        fingerprint: The fingerprint of its dataset.
        pool: Connections to other peers.
        run_address: Returns the address of the scheduler's primary in the current cluster map.

    Attributes:
        pending: The next report, which the worker fills in.
        activity: What the worker is preparing; None once it trains.
        has_reported_work: True once the scheduler has acknowledged completed work.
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
        self._clock = PauseAwareClock(now, 2 * spec.timeout)
        self._last_reply = now
        self._unacked: list[tuple[Report, bytes]] = []
        self._reports = 0

    def __repr__(self) -> str:
        return f"<Reporter of {self._me}, {self._reports} reports, {len(self._unacked)} unacknowledged>"

    @property
    def seconds_since_reply(self) -> float:
        """Seconds since the scheduler last replied, not counting time when this process was
        suspended.
        """
        return self._clock.read(asyncio.get_running_loop().time()) - self._last_reply

    async def report(self, *, wants_work: bool, reserve: bool = False) -> Ack | SyncState | Work:
        """Send the pending report, after resending any earlier ones that were not acknowledged.

        A report that the scheduler rejects is discarded, so that the next one can explain the
        failure.

        Args:
            wants_work: Wait for an assignment.
            reserve: Ask for the assignment that follows the current one, without waiting for it.

        Returns:
            An assignment, a changed `StepPlan`, or `Ack` if there is neither.

        Raises:
            RequestFailed: The scheduler did not reply.
            Evicted: This incarnation was evicted.
            ParamserverError: The scheduler rejected the report.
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
            reserve=reserve,
            number=self._reports,
            initialized=done.initialized,
            microbatches=done.microbatches,
            progress=done.progress,
            speed=done.speed,
            ranges=done.ranges,
            evaluated=done.evaluated,
            pushes=PushCounts(done.applied, done.duplicate, done.refused),
            versions=VersionStaleness(done.staleness, done.slices),
            seconds=done.seconds,
            repeated=done.repeated,
            non_finite_error=done.non_finite_error,
            transient_error=done.transient_error,
            fatal_error=done.fatal_error,
            full_shard=done.full_shard,
            kind=self._kind,
            chain_version=done.chain_version,
            sync=done.sync,
        )
        self._unacked.append((report, done.measured))
        while True:
            report, body = self._unacked[0]
            last = len(self._unacked) == 1
            try:
                reply = await self._request(
                    report if last else replace(report, wants_work=False, reserve=False, sync=None),
                    body,
                )
            except ParamserverError as error:
                if not isinstance(error, TRANSIENT_ERRORS):
                    self._unacked.pop(0)
                raise
            self._unacked.pop(0)
            self.has_reported_work |= bool(report.microbatches or report.ranges or report.evaluated)
            if last:
                return reply

    def set_activity(self, activity: str) -> None:
        """Set what heartbeats say that this worker is preparing; may be called from any thread."""
        self.activity = activity

    async def send_heartbeats(self, transferred: Callable[[], int] = lambda: 0) -> None:
        """Send heartbeats until cancelled.

        A failed heartbeat is retried at once, because it has used up much of the eviction timeout.

        Args:
            transferred: Returns a byte count that grows while the worker's own pulls, pushes and
                downloads make progress. Other traffic of its peer would hide a hung device.
        """
        delay = interval = self._spec.heartbeat_interval
        progress = transferred()
        while True:
            await asyncio.sleep(delay)
            transferring, progress = transferred() > progress, transferred()
            try:
                await self._request(
                    Heartbeat(self._spec.name, *self._me, self.activity, transferring)
                )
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
        """Send the pending report, then leave the run."""
        await self.report(wants_work=False)
        await self._request(
            Leave(run=self._spec.name, worker=self._me.name, incarnation=self._me.incarnation)
        )

    async def wait_for_pull_permit(self, iteration: int) -> int:
        """Wait until SSP allows a pull for ``iteration``; return the minimum chain version to
        pull from.
        """
        ask = RequestPull(
            run=self._spec.name,
            worker=self._me.name,
            incarnation=self._me.incarnation,
            step=iteration,
        )
        while True:
            reply = await self._request(ask)
            if reply.ready:
                return reply.chain_version

    async def _request(self, message: RequestMessage[A], body: bytes = b"") -> A:
        reply = await self._pool.request(
            self._run_address(),
            message,
            [body] if body else (),
            timeout=self._spec.timeout,
            attempt=self._spec.attempt,
        )
        self._last_reply = self._clock.read(asyncio.get_running_loop().time())
        return reply
