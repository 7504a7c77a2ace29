"""The scheduler's service: answers workers, drivers and operators, and drops silent workers."""

from __future__ import annotations

import asyncio
import logging
import math
import time
import weakref
from collections.abc import Callable, Iterable
from typing import TypeVar, get_args

from paramserver.base.clock import Clock, PauseAwareClock
from paramserver.base.identity import PeerId
from paramserver.base.timing import (
    LIVENESS_CHECKS_PER_TIMEOUT,
    LONG_POLL_FRACTION,
    MAX_MISSED_CHECKS,
    PROBE_INTERVAL,
)
from paramserver.base.waiting import Notifier
from paramserver.cluster.map import ClusterMap, Member
from paramserver.cluster.map_view import MapView
from paramserver.errors import NotReady, ParamserverError, UnknownTable, WrongAttempt
from paramserver.scheduler.commands.events import (
    Departed,
    Disconnected,
    EvalStatsReceived,
    Event,
    PrimaryLost,
    RequestExpired,
    Stalled,
    Tick,
)
from paramserver.scheduler.commands.instructions import (
    Assign,
    EvictWorker,
    Instruction,
    PermitPull,
    Reject,
    Respond,
    SnapshotDue,
    StatusChanged,
)
from paramserver.scheduler.replicated.replicated_run import ReplicatedRun
from paramserver.scheduler.report import describe, direct
from paramserver.scheduler.run import Run
from paramserver.scheduler.serving.evictions import Evictions
from paramserver.scheduler.serving.long_poll import Reply, Waiting
from paramserver.transport.pool import ConnectionPool
from paramserver.transport.requests import (
    Handler,
    HandlerResult,
    Request,
    Requester,
    Response,
    await_response,
    collect_handlers,
    handles,
)
from paramserver.wire.messages.cluster import Probe
from paramserver.wire.messages.run_document import RunDocument
from paramserver.wire.messages.scheduler import (
    Ack,
    AwaitDirective,
    AwaitSnapshot,
    AwaitStep,
    BestModelSaved,
    CheckpointDone,
    EvalStatsChunk,
    FetchEvalStats,
    Heartbeat,
    Leave,
    PullPermit,
    Report,
    RequestCheckpoint,
    RequestPull,
    ResumeRun,
    RunStatus,
    SetBatchSize,
    SnapshotAt,
    SolverStepDone,
    StepLoss,
    StopRun,
    TakeSnapshot,
    WatchRun,
    Work,
)

log = logging.getLogger(__name__)

A = TypeVar("A")

Order = (
    StopRun
    | TakeSnapshot
    | ResumeRun
    | BestModelSaved
    | RequestCheckpoint
    | CheckpointDone
    | SetBatchSize
    | SolverStepDone
)
"""What the driver and operators send, and the run handles as it is."""

MAX_CHUNK_BYTES = 1 << 19
"""The most bytes of what was measured in one answer."""


class SchedulerService:
    """Serves one run. `monitor_workers` must run meanwhile, in a task of the caller's.

    The run's time is the time in which this peer ran. While the peer itself is frozen it hears no
    worker, so that time counts against none.
    """

    def __init__(
        self,
        chained: ReplicatedRun,
        pool: ConnectionPool,
        view: MapView,
        *,
        clock: Clock = time.monotonic,
    ) -> None:
        self.spec = spec = chained.spec
        self._chained = chained
        self._senders: dict[int, Callable[[Reply], None]] = {}
        self._settled = Notifier()
        self._clock = clock
        self._check = spec.timeout / LIVENESS_CHECKS_PER_TIMEOUT
        self._awake = PauseAwareClock(clock(), MAX_MISSED_CHECKS * self._check)
        self._idle = Waiting[Work]()
        self._pulling = Waiting[PullPermit]()
        self._followers = Notifier()
        self._snapshots = Notifier()
        self._evictions = Evictions(chained, pool, view, self.handle, self._check)
        self._pool = pool
        self._view = view
        self._wait = LONG_POLL_FRACTION * spec.timeout
        self._watched: set[tuple[Requester, PeerId]] = set()
        self._primaries = self._primaries_in(view.map)
        self._driver_deadline = self._awake.read(clock()) + spec.recovery_timeout

    def __repr__(self) -> str:
        return f"<SchedulerService {self.run!r}>"

    @property
    def run(self) -> Run:
        """The run's state machine."""
        return self._chained.run

    @property
    def handlers(self) -> dict[type, Handler]:
        """The handlers of this service, by message."""
        return {
            **collect_handlers(self),
            **dict.fromkeys((Heartbeat, Leave), self._notice),
            **dict.fromkeys(get_args(Order), self._order),
        }

    def _now(self) -> float:
        before = self._awake.stalled
        now = self._awake.read(self._clock())
        stalled = self._awake.stalled - before
        if stalled > 0:
            self._chained.handle(Stalled(stalled), now)
        if (
            stalled > self.spec.heartbeat_interval and not self.run.finished
        ):  # after it the clock is not read
            log.warning("this peer stood still for %.1f s: no worker is blamed for it", stalled)
        return now

    def handle(self, event: Event, sender: Callable[[Reply], None] | None = None) -> None:
        """Have the run handle an event; ``sender`` is told of it as soon as all members know it."""
        number = self._chained.handle(event, self._now())
        if sender is not None:
            self._senders[number] = sender
        self.go_on()

    def go_on(self) -> None:
        """Follow what the run said to events that all members know by now."""
        for settled in self._chained.settled():
            reply = self._obey(settled.instructions, settled.number)
            if (told := self._senders.pop(settled.number, None)) is not None:
                told(reply)
        self._settled.notify()

    async def _settle(self) -> None:
        """Wait until all members know what this one does, so that it may be shown.

        Raises:
            NotReady: they do not answer.
        """
        replica = self._chained.replica
        number = replica.last_index
        if not await self._settled.until(lambda: replica.commit_index >= number, self._wait):
            raise self._unsettled()

    def _unsettled(self) -> NotReady:
        return NotReady(f"other members of run {self.spec.name} do not answer: ask again")

    def _obey(self, instructions: list[Instruction], command: int) -> Reply:
        """Follow what the run says to a command; return the reply to the sender of its event."""
        reply: Reply = Ack()
        for instruction in instructions:
            match instruction:
                case Assign():
                    self._idle.answer(instruction.worker, instruction.work, command)
                case PermitPull():
                    admitted = PullPermit(True, instruction.min_step, instruction.chain_version)
                    self._pulling.answer(instruction.worker, admitted, command)
                case Respond():
                    reply = instruction.message
                case Reject():
                    reply = instruction.error
                case StatusChanged():
                    self._followers.notify()
                case SnapshotDue():
                    self._snapshots.notify()
                case EvictWorker():
                    log.debug("%s", instruction.refusal)
                    self._idle.settle(instruction.worker, instruction.refusal)
                    self._pulling.settle(instruction.worker, instruction.refusal)
                    self._evictions.notify()
        return reply

    def _answer(self, event: Event) -> HandlerResult:
        """Have the run handle an event, and answer its sender.

        Raises:
            ParamserverError: the run refuses the event.
        """
        reply: asyncio.Future[Reply] = asyncio.get_running_loop().create_future()
        self.handle(event, reply.set_result)
        return _response(reply.result()) if reply.done() else self._answer_later(reply)

    async def _answer_later(self, reply: asyncio.Future[Reply]) -> Response:
        """Wait until all members know the event."""
        await asyncio.wait((reply,), timeout=self._wait)
        if not reply.done():
            raise self._unsettled()
        return _response(reply.result())

    async def _wait_for(self, waiting: Waiting[A], ask: Report | RequestPull) -> A | None:
        """Have the run handle a worker's request, and return its answer; None: there is none in time.

        Raises:
            NotReady: a failover could forget the request, since not all members know it.
            ParamserverError: the run refuses the request, or drops the worker meanwhile.
        """
        who, known = PeerId(ask.worker, ask.incarnation), False

        def begin(told: Callable[[Reply], None]) -> None:
            def note(reply: Reply) -> None:
                nonlocal known
                known = True
                told(reply)

            self.handle(ask, note)

        answer = await waiting.ask(
            who,
            begin,
            lambda: self.handle(RequestExpired(*who, pulls=isinstance(ask, RequestPull))),
            self._wait,
            self._chained.replica.last_index + 1,
        )
        if answer is None and not known:
            raise self._unsettled()
        return answer

    def follow(self, placed: ClusterMap) -> None:
        """Note by a newer map if a slice of the run has another primary: the last one may have died."""
        before, self._primaries = self._primaries, self._primaries_in(placed)
        if before and self._primaries and before != self._primaries:
            self._primary_lost(placed)

    def departed(self, peers: Iterable[Member]) -> None:
        """Note that peers lost their slices to others: if they are workers, they may be dead."""
        for peer in peers:
            if peer.id in self.run.workers.active:
                self.handle(Departed(*peer.id))

    async def take_over(self, departed: Iterable[Member]) -> None:
        """Go on after another scheduler; peers have ``departed`` since it was well, and so has its own.

        A worker there that has died has no connection to this peer that could end. So each is asked for
        a sign of life.
        """
        self._primary_lost(self._view.map)
        gone = [peer for peer in departed if peer.id in self.run.workers.active]
        self.departed(gone)
        await asyncio.gather(*map(self._look_for, gone))

    async def _look_for(self, peer: Member) -> None:
        """Note if a worker's peer does not answer."""
        try:
            answer = await self._pool.request(peer.address, Probe(), timeout=PROBE_INTERVAL)
        except ParamserverError as error:
            log.debug("%s does not answer: %s", peer.id, error)
        else:
            if PeerId(answer.name, answer.incarnation) == peer.id:
                return
        self.handle(Disconnected(*peer.id))

    def _primary_lost(self, placed: ClusterMap) -> None:
        """Have work done again that may have died with a primary of the run's slices."""
        if (entry := placed.tables.get(self.spec.table_name)) is not None:
            self.handle(PrimaryLost(entry.chain_version))

    def _primaries_in(self, placed: ClusterMap) -> list[PeerId]:
        """Return the peer that serves each slice of the run; there are none without a table."""
        entry = placed.tables.get(self.spec.table_name)
        return [placed.members[chain[0]].id for chain in entry.chains] if entry is not None else []

    async def monitor_workers(self) -> None:
        """Drop silent workers, and lend their work and that of late ones again, until cancelled."""
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._evictions.run())
                while True:
                    self.handle(Tick())
                    await asyncio.sleep(self._check)
        finally:
            self._watched.clear()

    def describe(self) -> RunDocument:
        """Return the run's status for people."""
        return describe(self.run, self._chained.time(self._now()))

    def _check_run(self, name: str) -> None:
        if name != self.spec.name:
            raise UnknownTable(f"run {name!r} is not served here: this serves {self.spec.name!r}")

    def _check_worker(self, request: Request[Report | Heartbeat | RequestPull | Leave]) -> None:
        """Refuse a worker of another attempt, whose map is behind: its work is not this attempt's."""
        self._check_run(request.message.run)
        if request.attempt != self.spec.attempt:
            raise WrongAttempt(
                f"run {self.spec.name} is at attempt {self.spec.attempt}, not {request.attempt}",
                attempt=self.spec.attempt,
            )

    def _watch(self, connection: Requester, who: PeerId) -> None:
        """Note the end of a worker's connection: it is a sign that the worker died."""
        watched = (connection, who)
        if watched in self._watched:
            return
        self._watched.add(watched)

        this = weakref.ref(self)  # a connection outlives the runs it serves

        def lost() -> None:
            service = this()
            if service is not None and watched in service._watched:
                service._watched.remove(watched)
                service.handle(Disconnected(*who))

        connection.add_close_callback(lost)

    @handles(Report)
    async def _report(self, request: Request[Report]) -> Response:
        report = request.message
        self._check_worker(request)
        who = PeerId(report.worker, report.incarnation)
        if report.evaluated and request.body:
            self.handle(EvalStatsReceived(report.evaluated[0].lease, bytes(request.body)))
        self._watch(request.connection, who)
        if not report.wants_work:
            return await await_response(self._answer(report))
        work = await self._wait_for(self._idle, report)
        return Response(work or Ack())

    @handles(RequestPull)
    async def _admit(self, request: Request[RequestPull]) -> Response:
        ask = request.message
        self._check_worker(request)
        found = await self._wait_for(self._pulling, ask)
        return Response(found or PullPermit(ready=False, min_step=0))

    def _notice(self, request: Request[Heartbeat | Leave]) -> HandlerResult:
        self._check_worker(request)
        return self._answer(request.message)

    @handles(WatchRun)
    async def _follow(self, request: Request[WatchRun]) -> Response:
        ask = request.message
        self._check_run(ask.run)
        await self._followers.until(lambda: self.run.serial > ask.after, self._wait)
        silent = self._now() > self._driver_deadline
        status = RunStatus(self.run.serial, self.describe(), driver_silent=silent)
        await self._settle()  # after describing, so that no failover can take back a reported event
        return Response(status)

    @handles(AwaitDirective)
    async def _drive(self, request: Request[AwaitDirective]) -> Response:
        ask = request.message
        self._check_run(ask.run)
        await self._followers.until(lambda: self.run.serial > ask.after, self._wait)
        directive = direct(self.run, self._chained.time(self._now()))
        await self._settle()  # after describing, so that no failover can take back a reported event
        # The driver does not poll while it transfers weights, which may take arbitrarily long.
        busy = directive.initializing or directive.save_best is not None
        self._driver_deadline = math.inf if busy else self._now() + self.spec.recovery_timeout
        return Response(directive)

    @handles(AwaitSnapshot)
    async def _await_snapshot(self, request: Request[AwaitSnapshot]) -> Response:
        step = request.message.step
        self._check_run(request.message.run)
        await self._snapshots.until(lambda: self.run.snapshot_at(step) is not None, self._wait)
        await self._settle()
        return Response(self.run.snapshot_at(step) or SnapshotAt(step=step, state=None))

    @handles(AwaitStep)
    async def _await_step(self, request: Request[AwaitStep]) -> Response:
        step = request.message.step
        self._check_run(request.message.run)
        await self._followers.until(
            lambda: self.run.finished or self.run.step.number > step, self._wait
        )
        await self._settle()
        over = self.run.finished
        examples, loss = self.run.step.loss_of(step) or (0 if over else None, 0.0)
        return Response(StepLoss(examples, loss, over or self.run.stopped_because is not None))

    @handles(FetchEvalStats)
    def _ask_measured(self, request: Request[FetchEvalStats]) -> Response:
        ask = request.message
        self._check_run(ask.run)
        current = self.run.evaluations.current
        found = current.stats.get(ask.start, b"") if current is not None else b""
        chunk = found[max(ask.offset, 0) :][:MAX_CHUNK_BYTES]
        return Response(EvalStatsChunk(size=len(found), chunk=chunk))

    def _order(self, request: Request[Order]) -> HandlerResult:
        self._check_run(request.message.run)
        return self._answer(request.message)


def _response(reply: Reply) -> Response:
    if isinstance(reply, ParamserverError):
        raise reply
    return Response(reply)
