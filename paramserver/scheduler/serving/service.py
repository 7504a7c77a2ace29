"""The scheduler's request handlers for workers, drivers and operators."""

from __future__ import annotations

import asyncio
import logging
import math
import time
import weakref
from collections.abc import Callable, Iterable, Sequence
from typing import get_args

from paramserver.base import (
    LIVENESS_CHECKS_PER_TIMEOUT,
    LONG_POLL_FRACTION,
    MAX_MISSED_CHECKS,
    POLL_INTERVAL,
    PROBE_INTERVAL,
    Clock,
    Notifier,
    PauseAwareClock,
    PeerId,
)
from paramserver.cluster import MapView, has_exited
from paramserver.coordination import Member
from paramserver.errors import Evicted, NotReady, ParamserverError
from paramserver.rpc import (
    ConnectionPool,
    Handler,
    HandlerResult,
    Request,
    Requester,
    Response,
    await_response,
    collect_handlers,
    handles,
)
from paramserver.scheduler.dispatch.step import MAX_OPEN_EPOCHS
from paramserver.scheduler.machine.events import (
    ControlRequest,
    CutOff,
    Disconnected,
    EvalStatsReceived,
    Event,
    PlacementChanged,
    Query,
    RequestExpired,
    Stalled,
    Suspected,
    Tick,
    WorkerRequest,
)
from paramserver.scheduler.machine.instructions import (
    Assign,
    EvictWorker,
    Instruction,
    PermitPull,
    QueryResult,
    Reject,
    Respond,
    SnapshotDue,
    StatusChanged,
)
from paramserver.scheduler.machine.report import build_directive, describe, summarize
from paramserver.scheduler.machine.run import BaseRun
from paramserver.scheduler.messages import (
    Ack,
    AwaitDirective,
    AwaitPlan,
    AwaitSnapshot,
    AwaitStep,
    FetchEvalStats,
    Heartbeat,
    Leave,
    PullPermit,
    Report,
    ReportLink,
    RequestPull,
    RunStatus,
    SummarizeRun,
    WatchRun,
    Work,
)
from paramserver.scheduler.replicated.replicated_run import ReplicatedRun
from paramserver.scheduler.run_document import RunDocument
from paramserver.scheduler.serving.evictions import Evictions
from paramserver.scheduler.serving.links import reply_to_link_report
from paramserver.scheduler.serving.long_poll import LongPolls, Reply
from paramserver.scheduler.serving.placement import is_moving
from paramserver.scheduler.serving.probes import ShardProbes, responds
from paramserver.scheduler.spares.timing import SAMPLE_SECONDS
from paramserver.scheduler.state.journal import MAX_EVENTS

log = logging.getLogger(__name__)


MIN_DIRECTIVE_DELAY = 0.1
"""The seconds for which a new run holds back a directive that only reports progress.

The delay starts short so that a short run shows its progress too.
"""
MAX_DIRECTIVE_DELAY = 0.5
"""The most seconds for which the scheduler holds back a directive that only reports progress.

Directives are spaced out because each carries the run's whole status, and delays a worker on the same
machine by about 3 ms.
"""
DIRECTIVE_DELAY_FRACTION = 0.5
"""The delay of a directive that only reports progress, as a fraction of the training time so far."""
MAX_DRIVER_DELAY = 1.0
"""Seconds for which BSP training waits for a driver that would otherwise miss the ends of epochs."""


class SchedulerService:
    """Serves one run on its primary. The caller must keep `monitor_workers` running.

    The run's clock stops while this process is paused, so heartbeats that were missed during the
    pause do not count against any worker.

    Args:
        replicated: The replicated state machine.
        pool: Connections to shards and workers.
        view: The current cluster map.
        clock: Returns monotonic seconds.
        address_of: Returns the address at which a worker can be probed, by name. That is empty if
            there is none, and None if the worker is no longer a member of the cluster.
        unreachable_from: Returns the names of the shards that a worker cannot connect to, by its name.
    """

    def __init__(
        self,
        replicated: ReplicatedRun,
        pool: ConnectionPool,
        view: MapView,
        *,
        clock: Clock = time.monotonic,
        address_of: Callable[[str], str | None] = lambda _: "",
        unreachable_from: Callable[[str], Sequence[str]] = lambda _: (),
    ) -> None:
        spec = replicated.spec
        self.spec = spec
        self._replicated = replicated
        self._reply_callbacks: dict[int, Callable[[Reply], None]] = {}
        self._commits = Notifier()
        self._clock = clock
        self._tick_interval = spec.timeout / LIVENESS_CHECKS_PER_TIMEOUT
        self._active_clock = PauseAwareClock(clock(), MAX_MISSED_CHECKS * self._tick_interval)
        self._idle = LongPolls[Work]()
        self._pulling = LongPolls[PullPermit]()
        self._status_changes = Notifier()
        self._snapshots = Notifier()
        self._directives = Notifier()
        self._directed_epochs: int | None = 0  # in the last directive; None for a silent driver
        self._directed_seq = 0  # of the newest event in the last directive
        self._directed_news = 0, 0  # the result of `_news` for the last directive
        self._evictions = Evictions(replicated, pool, view, self.handle, self._tick_interval)
        self._pool = pool
        self._address_of = address_of
        self._unreachable_from = unreachable_from
        self._disconnected: asyncio.Queue[PeerId] = asyncio.Queue()
        self._view = view
        self._probes = ShardProbes(pool, clock, spec.timeout)
        self._max_wait = LONG_POLL_FRACTION * spec.timeout
        self._watched: dict[tuple[Requester, PeerId], Callable[[], None]] = {}
        self._driver_deadline = self._active_clock.read(clock()) + spec.recovery_timeout

    def __repr__(self) -> str:
        return f"<SchedulerService {self.run!r}>"

    @property
    def run(self) -> BaseRun:
        """The run's state machine."""
        return self._replicated.run

    @property
    def handlers(self) -> dict[type, Handler]:
        """Request handlers by message type."""
        return {
            **collect_handlers(self),
            **dict.fromkeys((Heartbeat, Leave), self._worker_event),
            **dict.fromkeys(get_args(ControlRequest), self._control),
        }

    def _now(self) -> float:
        before = self._active_clock.stalled
        now = self._active_clock.read(self._clock())
        stalled = self._active_clock.stalled - before
        if stalled > 0:
            self._replicated.handle(Stalled(stalled), now)
        # A finished run no longer reads the clock regularly, so a gap is not a stall.
        if stalled > self.spec.heartbeat_interval and not self.run.finished:
            log.warning("the scheduler stalled for %.1f s; extending worker timeouts", stalled)
        return now

    def handle(self, event: Event, callback: Callable[[Reply], None] | None = None) -> None:
        """Apply an event to the run, and pass the reply to `callback` once it is committed."""
        number = self._replicated.handle(event, self._now())
        if callback is not None:
            self._reply_callbacks[number] = callback
        self.apply_committed()

    def apply_committed(self) -> None:
        """Execute the instructions of all newly committed commands."""
        for output in self._replicated.pop_committed():
            reply = self._execute(output.instructions, output.number)
            on_reply = self._reply_callbacks.pop(output.number, None)
            if on_reply is not None:
                on_reply(reply)
        self._commits.notify()

    async def _once_committed(self, message: object) -> Response:
        """Respond with a `message` that describes the current state, once that state is committed.

        The message must be built before the wait, because the run handles further commands meanwhile,
        which a failover may undo. For example, a solver could otherwise get the loss of a step that the
        next scheduler has not closed, and that scheduler would ignore the solver's `SolverStepDone`.

        Raises:
            NotReady: The backups did not acknowledge it in time.
        """
        replica = self._replicated.replica
        number = replica.last_index
        if not await self._commits.until(lambda: replica.commit_index >= number, self._max_wait):
            raise self._commit_timeout()
        return Response(message)

    def _commit_timeout(self) -> NotReady:
        return NotReady(f"timed out waiting for the backups of run {self.spec.name}: retry")

    def _execute(self, instructions: list[Instruction], command: int) -> Reply:
        """Execute a command's instructions, and return the reply for the peer that sent it."""
        reply: Reply = Ack()
        for instruction in instructions:
            match instruction:
                case Assign():
                    self._idle.deliver(instruction.worker, instruction.work, command)
                case PermitPull():
                    permit = PullPermit(True, instruction.min_step, instruction.chain_version)
                    self._pulling.deliver(instruction.worker, permit, command)
                case Respond():
                    reply = instruction.message
                case Reject():
                    reply = instruction.error
                case StatusChanged():
                    self._status_changes.notify()
                case SnapshotDue():
                    self._snapshots.notify()
                case EvictWorker():
                    log.debug("%s", instruction.error)
                    self._idle.complete(instruction.worker, instruction.error)
                    self._pulling.complete(instruction.worker, instruction.error)
                    self._evictions.notify()
        return reply

    def _submit(self, event: Event) -> HandlerResult:
        """Apply an event, and respond to its sender once it is committed.

        Raises:
            ParamserverError: The run rejected the event.
        """
        reply: asyncio.Future[Reply] = asyncio.get_running_loop().create_future()
        self.handle(event, reply.set_result)
        if reply.done():
            return _response(reply.result())
        return self._reply_when_committed(reply)

    async def _reply_when_committed(self, reply: asyncio.Future[Reply]) -> Response:
        """Wait for the reply to an event, which becomes available when the event is committed."""
        await asyncio.wait((reply,), timeout=self._max_wait)
        if not reply.done():
            raise self._commit_timeout()
        return _response(reply.result())

    async def _long_poll[A](self, waiting: LongPolls[A], query: Report | RequestPull) -> A | None:
        """Submit a worker's request and wait for its result; return None on timeout.

        Raises:
            NotReady: The request was not committed in time, so a failover could lose it.
            ParamserverError: The run rejected the request or evicted the worker.
        """
        peer = PeerId(query.worker, query.incarnation)
        committed = False

        def submit(on_reply: Callable[[Reply], None]) -> None:
            def on_commit(reply: Reply) -> None:
                nonlocal committed
                committed = True
                on_reply(reply)

            self.handle(query, on_commit)

        result = await waiting.poll(
            peer,
            submit,
            lambda: self.handle(RequestExpired(*peer, pulls=isinstance(query, RequestPull))),
            self._max_wait,
            self._replicated.replica.last_index + 1,
        )
        if result is None and not committed:
            raise self._commit_timeout()
        return result

    def suspect(self, peers: Iterable[Member]) -> None:
        """Mark the workers among `peers` as probably dead, as the leader removed their replicas."""
        for peer in peers:
            if peer.id in self.run.workers.active:
                self.handle(Suspected(*peer.id))

    async def take_over(self, removed: Iterable[Member]) -> None:
        """Take over after the previous scheduler failed.

        Args:
            removed: Peers that have been removed from the chains, including the previous scheduler.
                Workers among them are probed, because a dead worker has no connection to this peer
                whose closing would reveal its death.
        """
        suspects = [peer for peer in removed if peer.id in self.run.workers.active]
        self.suspect(suspects)
        await asyncio.gather(*map(self._probe, suspects))
        connected = {peer for _, peer in self._watched}
        for worker in [peer for peer in self.run.workers.active if peer not in connected]:
            if self._address_of(worker.name) is None:  # its session has ended
                self.handle(Disconnected(*worker))
            self._disconnected.put_nowait(worker)

    async def _probe(self, peer: Member) -> None:
        """Treat a worker as disconnected unless its peer responds to a probe."""
        if not await responds(self._pool, peer, PROBE_INTERVAL):
            self.handle(Disconnected(*peer.id))

    async def monitor_workers(self) -> None:
        """Check timeouts periodically and fence off evicted workers, until cancelled."""
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._evictions.run())
                group.create_task(self._probe_disconnected(group))
                group.create_task(self._evict_cut_off())
                probing: asyncio.Task[None] | None = None
                while True:
                    self._tick(shards_in_doubt=True)
                    is_stalled = self.run.has_stalled_worker and not self.run.finished
                    if is_stalled and (probing is None or probing.done()):
                        probing = group.create_task(self._evict_stalled())
                    # Ticks also time the steps, which a long timeout must not delay.
                    await asyncio.sleep(min(self._tick_interval, SAMPLE_SECONDS / 2))
        finally:
            for unwatch in self._watched.values():  # a connection outlives the runs it serves
                unwatch()
            self._watched.clear()

    def _tick(self, *, shards_in_doubt: bool) -> None:
        moving = is_moving(self.run, self._view.map)
        if moving != self.run.is_moving:
            self.handle(PlacementChanged(moving))
        self.handle(Tick(starved=self._withheld is not None, shards_in_doubt=shards_in_doubt))

    def _shards(self, *, with_backups: bool) -> set[Member]:
        """Return the run's reducers and primaries, and optionally the backups that a push waits for."""
        shards = set(self._view.map.reducers(self.spec.name))
        for chain in self._view.map.chains_of_run(self.spec.name):
            shards.update(chain.members if with_backups else chain.members[:1])
        return shards

    async def _evict_stalled(self) -> None:
        """Let the run evict the workers that make no progress, unless a shard may be the cause.

        The shards are probed twice. If one of them has just been replaced, the pause in between lets
        the workers resume and report that.
        """
        shards = self._shards(with_backups=True)
        if await self._probes.find_alive(shards) != shards:
            return
        await asyncio.sleep(self.spec.heartbeat_interval)
        if await self._probes.find_alive(shards) == shards == self._shards(with_backups=True):
            self._tick(shards_in_doubt=False)

    async def _evict_cut_off(self) -> None:
        """Evict the workers that cannot connect to a live primary or reducer, so that nobody waits.

        Both ends of a broken link report it, and the leader then moves the slices off one of them; see
        `paramserver.cluster.leader.partitions`. That helps the workers at the other end, so a worker is
        evicted only if a second check finds the same. If all workers are cut off, none is evicted.
        """
        earlier: list[CutOff] = []
        while True:
            await asyncio.sleep(POLL_INTERVAL)
            alive = await self._probes.find_alive({shard for _, shard in self._broken_links()})
            # The links are read again, because the map or a report may have changed during the probes.
            links = self._broken_links()
            found = [CutOff(*peer, shard.name) for peer, shard in links if shard in alive]
            is_everyone = len({peer for peer, _ in links}) == self.run.workers.enabled_count
            if not is_everyone and not self.run.finished:
                for event in found:
                    if event in earlier:
                        self.handle(event)
            earlier = found

    def _broken_links(self) -> list[tuple[PeerId, Member]]:
        """Return the (worker, shard) pairs in which a worker cannot connect to a primary or reducer.

        Disabled workers are left out.
        """
        workers = [worker.id for worker in self.run.workers.enabled]
        links = [(peer, name) for peer in workers for name in self._unreachable_from(peer.name)]
        if not links:
            return []
        shards = {shard.name: shard for shard in self._shards(with_backups=False)}
        return [(peer, shards[name]) for peer, name in links if name in shards]

    async def _probe_disconnected(self, group: asyncio.TaskGroup) -> None:
        """Evict each disconnected worker without a grace period if its process has exited.

        This is needed for workers that hold no slices. If a worker is also a shard, the leader removes
        it from its chains, which has the same effect.

        A worker is probed for as long as it has no connection whose closing would reveal its death.
        After a failover, that is true of every worker until its first report.
        """

        async def probe(peer: PeerId, address: str) -> None:
            while peer in self.run.workers.active and not self.run.finished:
                if await has_exited(self._pool, peer.name, address):
                    worker = self.run.workers.active.get(peer)
                    if worker and not worker.disconnected_at:
                        self.handle(Disconnected(*peer))
                    self.handle(Suspected(*peer))
                    self._tick(shards_in_doubt=True)
                    break
                await asyncio.sleep(self._tick_interval)
                if any(peer == connected for _, connected in self._watched):
                    break

        while True:
            peer = await self._disconnected.get()
            address = self._address_of(peer.name)
            if address:
                group.create_task(probe(peer, address))

    def describe(self) -> RunDocument:
        """Return the run's status document."""
        document = describe(self.run, self._replicated.time(self._now()))
        if self._withheld is not None and document["waits_for"] is not None:
            document["waits_for"] = self._withheld
        return document

    @property
    def _withheld(self) -> str | None:
        """The reason why the leader gives this run no workers, or None if the run may have workers."""
        entry = self._view.map.runs.get(self.spec.name)
        return entry.waits_for if entry is not None else None

    def _check_worker(self, request: Request[WorkerRequest | AwaitPlan]) -> None:
        """Reject a request from a worker that is on another attempt of the run."""
        request.require_attempt(self.spec.attempt, f"run {self.spec.name}")

    def _watch_connection(self, connection: Requester, peer: PeerId) -> None:
        """Emit `Disconnected` when a worker's connection closes, a hint that the worker died."""
        watched = (connection, peer)
        if watched in self._watched:
            return
        self._watched[watched] = lambda: None

        this = weakref.ref(self)  # a request may arrive after `monitor_workers` has ended

        def lost() -> None:
            service = this()
            if service is not None and watched in service._watched:
                del service._watched[watched]
                service.handle(Disconnected(*peer))
                service._disconnected.put_nowait(peer)

        unwatch = connection.add_close_callback(lost)
        if watched in self._watched:  # otherwise the connection has closed already
            self._watched[watched] = unwatch

    @handles(Report)
    async def _report(self, request: Request[Report]) -> Response:
        report = request.message
        self._check_worker(request)
        peer = PeerId(report.worker, report.incarnation)
        has_results = report.microbatches or (report.member and report.member.records)
        if has_results and self._driver_lags():
            await self._wait_for_driver()
        if report.evaluated and request.body:
            self.handle(EvalStatsReceived(report.evaluated[0].assignment, bytes(request.body)))
        self._watch_connection(request.connection, peer)
        if not report.wants_work:
            return await await_response(self._submit(report))
        work = await self._long_poll(self._idle, report)
        return Response(work or Ack())

    @handles(RequestPull)
    async def _request_pull(self, request: Request[RequestPull]) -> Response:
        query = request.message
        self._check_worker(request)
        result = await self._long_poll(self._pulling, query)
        return Response(result or PullPermit(ready=False, min_step=0))

    @handles(ReportLink)
    def _report_link(self, request: Request[ReportLink]) -> Response:
        report = request.message
        if report.link not in (None, self.run.workers.links.get(report.host)):
            self.handle(report)  # if a failover loses it, the host's next report repeats it
        return Response(reply_to_link_report(self.run, report.host))

    def _worker_event(self, request: Request[Heartbeat | Leave]) -> HandlerResult:
        self._check_worker(request)
        return self._submit(request.message)

    def _query(self, query: Query) -> QueryResult:
        return self._replicated.machine.query(self.run, query)

    async def _await_result(self, query: Query, changes: Notifier) -> Response:
        """Respond to a long poll once its result is ready, or else when the poll ends."""
        try:
            await changes.until(lambda: self._query(query).is_ready, self._max_wait)
        except Evicted:
            await self._once_committed(Ack())
            raise
        return await self._once_committed(self._query(query).message)

    @handles(AwaitPlan)
    async def _await_plan(self, request: Request[AwaitPlan]) -> Response:
        self._check_worker(request)
        return await self._await_result(request.message, self._status_changes)

    @handles(WatchRun)
    async def _watch_run(self, request: Request[WatchRun]) -> Response:
        query = request.message
        await self._status_changes.until(lambda: self.run.revision > query.after, self._max_wait)
        silent = self._now() > self._driver_deadline
        status = RunStatus(self.run.revision, self.describe(), driver_silent=silent)
        return await self._once_committed(status)

    @handles(SummarizeRun)
    async def _summarize_run(self, request: Request[SummarizeRun]) -> Response:
        return await self._once_committed(summarize(self.describe(), request.message.after))

    @handles(AwaitDirective)
    async def _await_directive(self, request: Request[AwaitDirective]) -> Response:
        query = request.message

        def has_changed() -> bool:
            return self.run.revision > query.after

        def is_due() -> bool:
            # Progress that arrives in the second half of the delay is sent at once, while it is fresh.
            return has_changed() and (self._needs_driver() or self._clock() - asked >= delay / 2)

        asked = self._clock()
        delay = self._directive_delay() if query.after >= 0 else 0.0
        if delay:
            await self._status_changes.until(is_due, delay)
        await self._status_changes.until(has_changed, self._max_wait - delay)
        directive = build_directive(self.run, self._replicated.time(self._now()))
        self._directed_epochs = self.run.statistics.epochs_done
        self._directed_seq = self.run.journal.last_seq
        self._directed_news = self._news()
        self._directives.notify()
        response = await self._once_committed(directive)
        # The driver does not poll while it transfers weights, which may take arbitrarily long.
        busy = directive.initializing or directive.save_best is not None
        self._driver_deadline = math.inf if busy else self._now() + self.spec.recovery_timeout
        return response

    def _directive_delay(self) -> float:
        """Return the most seconds to hold back a directive that only reports progress."""
        delay = max(DIRECTIVE_DELAY_FRACTION * self.run.seconds(self.run.time), MIN_DIRECTIVE_DELAY)
        return min(delay, MAX_DIRECTIVE_DELAY, self._max_wait / 2)

    def _needs_driver(self) -> bool:
        """Return True if the driver should get a directive at once.

        That is the case if the run waits for the driver, has a new notice or request for a checkpoint,
        or is about to drop events that the driver has not seen.
        """
        return (
            self.run.waits_for_driver or self._news() != self._directed_news or self._driver_lags()
        )

    def _news(self) -> tuple[int, int]:
        """Return the numbers of the last requested checkpoint and the last notice, such as a join."""
        notices = self.run.journal.notices
        last_notice = notices[-1]["seq"] if notices else 0
        return self.run.checkpoints.requested, last_notice

    def _driver_lags(self) -> bool:
        """Return True if the next report could displace events that the driver has not seen."""
        if self._directed_epochs is None:
            return False
        unseen = self.run.statistics.epochs_done - self._directed_epochs
        has_room = self.run.journal.has_room_for_report(self._directed_seq)
        return unseen + MAX_OPEN_EPOCHS >= MAX_EVENTS or not has_room

    async def _wait_for_driver(self) -> None:
        """Hold a report until the driver has caught up. A silent driver is waited for only once."""
        timeout = min(MAX_DRIVER_DELAY, self._max_wait / 2)
        if not await self._directives.until(lambda: not self._driver_lags(), timeout):
            self._directed_epochs = None

    @handles(AwaitSnapshot)
    async def _await_snapshot(self, request: Request[AwaitSnapshot]) -> Response:
        return await self._await_result(request.message, self._snapshots)

    @handles(AwaitStep)
    async def _await_step(self, request: Request[AwaitStep]) -> Response:
        return await self._await_result(request.message, self._status_changes)

    @handles(FetchEvalStats)
    def _fetch_eval_stats(self, request: Request[FetchEvalStats]) -> Response:
        return Response(self._query(request.message).message)

    def _control(self, request: Request[ControlRequest]) -> HandlerResult:
        return self._submit(request.message)


def _response(reply: Reply) -> Response:
    if isinstance(reply, ParamserverError):
        raise reply
    return Response(reply)
