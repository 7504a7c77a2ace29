"""A worker's client of the scheduler: reports, heartbeats and SSP pull permits."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from operator import add

from paramserver.base import MIN_RETRY_DELAY, PauseAwareClock, PeerId, Watchdog
from paramserver.client import PushResult
from paramserver.config import RunSpec
from paramserver.errors import (
    ModelTooLarge,
    Moved,
    NotReady,
    ParamserverError,
    RequestFailed,
    UnknownTable,
    Unsupported,
    WrongAttempt,
)
from paramserver.rpc import ConnectionPool, RequestMessage
from paramserver.scheduler.messages import (
    Ack,
    DeltaProgress,
    DriftReport,
    Heartbeat,
    KnownAnswer,
    Leave,
    MemberProgress,
    MicrobatchDone,
    PushCounts,
    RangeDone,
    RangeEvaluated,
    Report,
    RequestPull,
    Speed,
    StepProgress,
    TimeBreakdown,
    VersionStaleness,
    Work,
)
from paramserver_kernels.errors import DeviceOutOfMemory, HostOutOfMemory

log = logging.getLogger(__name__)

MAX_ERROR_CHARS = 1000
DECLINE_ATTEMPTS = 20
TRANSIENT_ERRORS = (RequestFailed, NotReady, Moved, UnknownTable, Unsupported, WrongAttempt)
"""Errors that a worker retries: a peer is down, or two peers briefly have different cluster maps."""


@dataclass
class PendingReport:
    """Accumulates the fields of the next `paramserver.scheduler.messages.Report`.

    ``measured`` is sent as the binary payload of that request.
    """

    initialized: bool = False
    microbatches: list[MicrobatchDone] = field(default_factory=list)
    progress: StepProgress | None = None
    speed: Speed | None = None
    chain_version: int = 0
    ranges: list[RangeDone] = field(default_factory=list)
    evaluated: list[RangeEvaluated] = field(default_factory=list)
    measured: bytes = b""
    pushes: PushCounts = field(default_factory=PushCounts)
    versions: VersionStaleness = field(default_factory=VersionStaleness)
    seconds: TimeBreakdown = field(default_factory=TimeBreakdown)
    repeated: int = 0
    non_finite_error: str | None = None
    transient_error: str | None = None
    fatal_error: str | None = None
    fatal_cause: str | None = None
    deltas: DeltaProgress | None = None
    cycles: int = 0
    cycle_steps: int = 0
    full_shard: str | None = None
    member: MemberProgress | None = None
    drift: DriftReport | None = None
    known_answer: KnownAnswer | None = None
    device_fault: str | None = None
    warning: str | None = None

    def record_fatal_error(self, error: Exception) -> None:
        """Record for the next report that ``error`` keeps this worker from working on the run."""
        line = " ".join(str(error).split()) or type(error).__name__
        self.fatal_error = line.encode(errors="replace").decode()[:MAX_ERROR_CHARS]
        if isinstance(error, MemoryError | DeviceOutOfMemory | HostOutOfMemory):
            self.fatal_cause = ModelTooLarge.__name__
        elif isinstance(error, ParamserverError):
            self.fatal_cause = error.cause

    def range_done(self, done: RangeDone, chain_version: int) -> None:
        """Record for the next report that the examples in ``done`` have been trained and pushed.

        ``chain_version`` is the table's chain version after that push.
        """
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
        self.count_pushes(applied=not result.duplicate, duplicate=bool(result.duplicate))
        total, slices = self.versions
        self.versions = VersionStaleness(total + result.staleness, slices + result.slices)

    def count_pushes(self, *, applied: int = 0, duplicate: int = 0, refused: int = 0) -> None:
        """Add to the numbers of pushes by outcome."""
        self.pushes = PushCounts(*map(add, self.pushes, (applied, duplicate, refused), strict=True))


@dataclass(eq=False, repr=False)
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
        host: The host part of the worker's address.

    Attributes:
        pending: The next report, which the worker fills in.
        activity: What the worker is preparing; None once it trains.
        has_reported_work: True once the scheduler has acknowledged completed work.
        compute_timeout: The seconds after which heartbeats report a call of the device as a stall.
    """

    spec: RunSpec
    me: PeerId
    device: str
    kind: str
    fingerprint: str
    pool: ConnectionPool
    run_address: Callable[[], str]
    host: str = ""

    def __post_init__(self) -> None:
        self.pending = PendingReport()
        self.activity: str | None = None
        self.has_reported_work = False
        self.compute_timeout = self.spec.timeout
        now = asyncio.get_running_loop().time()
        self._clock = PauseAwareClock(now, 2 * self.spec.timeout)
        self._last_reply = now
        self._unacked: list[tuple[Report, bytes]] = []
        self._reports = 0

    @property
    def seconds_since_reply(self) -> float:
        """Seconds since the scheduler last replied, excluding any pauses of this process."""
        return self._clock.read(asyncio.get_running_loop().time()) - self._last_reply

    async def report(self, *, wants_work: bool, reserve: bool = False) -> Ack | Work:
        """Send the pending report, after resending any earlier ones that were not acknowledged.

        A report that the scheduler rejects is discarded, so that the next report can explain the
        failure.

        Args:
            wants_work: Wait for an assignment.
            reserve: Ask for the assignment that follows the current one, without waiting for it.

        Returns:
            An assignment, a changed plan, or `Ack` if there is neither.

        Raises:
            RequestFailed: The scheduler did not reply.
            Evicted: This incarnation was evicted.
            ParamserverError: The scheduler rejected the report.
        """
        results = vars(self.pending)
        self.pending = PendingReport()
        body = results.pop("measured")
        self._reports += 1
        report = Report(
            run=self.spec.name,
            worker=self.me.name,
            incarnation=self.me.incarnation,
            device=self.device,
            data=self.fingerprint,
            wants_work=wants_work,
            reserve=reserve,
            number=self._reports,
            kind=self.kind,
            host=self.host,
            **results,
        )
        self._unacked.append((report, body))
        while True:
            report, body = self._unacked[0]
            last = len(self._unacked) == 1
            try:
                reply = await self._request(
                    report
                    if last
                    else replace(report, wants_work=False, reserve=False, deltas=None),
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

    async def report_in_background(self) -> Ack | Work | None:
        """Send the pending report while training continues, even if the scheduler is failing over.

        Returns:
            The reply, or None after a transient error. The next call sends that report again.

        Raises:
            ParamserverError: The error is permanent, or has lasted ``recovery_timeout`` seconds.
        """
        try:
            return await self.report(wants_work=False)
        except TRANSIENT_ERRORS as error:
            if self.seconds_since_reply > self.spec.recovery_timeout:
                raise
            log.debug("a report failed and will be sent again: %s", error)
            return None

    def record_non_finite(self, what: str) -> None:
        """Log that the worker's result for ``what`` is not finite, and report that next."""
        self.pending.non_finite_error = f"its {what} contained NaN or infinity"
        log.error("%s", self.pending.non_finite_error)

    def warn(self, message: str) -> None:
        """Log a warning, and let the next report show it to the user."""
        self.pending.warning = message
        log.warning("%s", message)

    def set_activity(self, activity: str) -> None:
        """Set the activity that heartbeats report, such as "loading data". Any thread may call this."""
        self.activity = activity

    async def send_heartbeats(
        self, transferred: Callable[[], int] = lambda: 0, watchdog: Watchdog | None = None
    ) -> None:
        """Send heartbeats until cancelled.

        A failed heartbeat is retried at once, because it has used up much of the eviction timeout.

        Args:
            transferred: Returns a byte count that grows while the worker's own pulls, pushes and
                downloads make progress. Other traffic of its peer would hide a hung device.
            watchdog: Watches the compute thread, which may be waiting for those transfers.
        """
        delay = interval = self.spec.heartbeat_interval
        progress = transferred()
        warned = False
        watchdog = watchdog or Watchdog()
        while True:
            await asyncio.sleep(delay)
            transferring = transferred() > progress
            progress = transferred()
            if transferring:
                watchdog.record_progress()
            stall = watchdog.check(asyncio.get_running_loop().time(), self.compute_timeout)
            try:
                await self._request(
                    Heartbeat(self.spec.name, *self.me, self.activity, transferring, stall)
                )
                delay = interval
            except (RequestFailed, NotReady) as error:
                if not warned and self.seconds_since_reply > self.spec.timeout:
                    warned = True
                    log.warning(
                        "no contact with the scheduler of run %s: %s", self.spec.name, error
                    )
                log.debug("heartbeat failed: %s", error)
                delay = min(MIN_RETRY_DELAY, interval)
            except ParamserverError as error:
                if self.activity is None:
                    raise
                log.debug("heartbeat rejected: %s", error)  # the first report handles the cause

    async def decline(self, reason: Exception) -> None:
        """Tell the scheduler why this worker cannot train, retrying `DECLINE_ATTEMPTS` times."""
        self.pending.record_fatal_error(reason)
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
        await self._request(Leave(self.spec.name, *self.me))

    async def wait_for_pull_permit(self, iteration: int) -> int:
        """Wait until SSP allows a pull for ``iteration``.

        Return the lowest chain version that the worker's cluster map must have for that pull.
        """
        while True:
            reply = await self._request(RequestPull(self.spec.name, *self.me, iteration))
            if reply.ready:
                return reply.chain_version

    async def _request[A](self, message: RequestMessage[A], body: bytes = b"") -> A:
        reply = await self.pool.request(
            self.run_address(),
            message,
            [body] if body else (),
            timeout=self.spec.timeout,
            attempt=self.spec.attempt,
        )
        self._last_reply = self._clock.read(asyncio.get_running_loop().time())
        return reply
