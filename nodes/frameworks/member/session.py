"""A member's link to the scheduler: the plans that it follows, and the progress that it reports."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

from nodes.frameworks.member.costs import StepCosts
from nodes.frameworks.member.join_status import JoinStatus
from paramserver.base import (
    MIN_REPORT_INTERVAL,
    MIN_RETRY_DELAY,
    POLL_INTERVAL,
    Backoff,
    Notifier,
    PeerId,
    cancel_and_wait,
    precise_clock,
)
from paramserver.config import ScriptRunSpec
from paramserver.errors import Evicted, ParamserverError, RunEnded, TryAgain, UserError
from paramserver.scheduler import Gap
from paramserver.scheduler.messages import (
    MAX_REASONS,
    MAX_RECORDS,
    MAX_RECORDS_BYTES,
    Activity,
    AwaitPlan,
    Cursor,
    LocalStepsReport,
    MemberPlan,
    MemberProgress,
    Outcome,
    Place,
    PlanState,
    Readiness,
    Rejection,
    ScriptRecord,
    Speed,
)
from paramserver.training import CompressionSwitch, PeerContext
from paramserver.worker import MAX_ERROR_CHARS, TRANSIENT_ERRORS, Reporter, SpeedMeter

log = logging.getLogger(__name__)

MAX_UNREPORTED = 1 << 16
"""The most records that a worker keeps. Beyond that, the run's statistics miss the oldest."""


class SchedulerSession:
    """A script worker's link to its scheduler, through which it gets plans and reports progress.

    A session lasts for one incarnation of the worker, and owns that worker's background tasks.

    All workers keep the same records of the script's progress, but only the source sends them. The
    next source sends those that the scheduler has not confirmed, and the scheduler skips duplicates.

    Attributes:
        changes: Notified when the cluster map, ``state`` or ``error`` changes.
        state: The scheduler's latest reply to `AwaitPlan`.
        latest: The newest plan that this worker has heard of.
        error: Why the session has ended.
        acts_as_main: `is_main` as the script sees it; see `observe`.
        join_status: What this process knows about its admission.
        source: The source on which the workers have agreed; see `is_source`.
        holding: The place at which this worker waits for a new plan, if it does.
        switch: The number of the last `PlanSwitch` for which this worker has waited.
        switch_obstacle: Why this worker cannot restart in that switch, or None if it can.
        has_preview: True from this worker's first preview until it has the members' state.
        wanted_preview: The lowest number of a preview that this newcomer can use, or 0 for none.
        readiness: The kind of boundary at which this newcomer is ready to join, if any.
        cursor: The script's position after its last step.
        local_steps: Its last report about local steps, if it takes any.
        generation: The generation of the plan that this worker has adopted.
        collective: The number of the last collective that it has begun.
        step: The steps that its script has taken.
        failing: The time since which each request to a reducer has been failing, and its error.
        records: The records that the scheduler may not have yet.
        main_gaps: The gaps that this worker has found in the main worker's work.
        not_bit_identical: The reasons why the result may differ from that of other runs.
        warnings: The warnings about the script that this worker has logged.
        news: Fields of `MemberProgress` that only the next report carries.
    """

    def __init__(
        self,
        peer: PeerContext,
        spec: ScriptRunSpec,
        me: PeerId,
        device: str,
        kind: str,
        join_status: JoinStatus,
    ) -> None:
        self.peer = peer
        self.spec = spec
        self.me = me
        self.changes = Notifier()
        self.clock = precise_clock()
        self.meter = SpeedMeter()
        self.costs = StepCosts()
        self.compression = CompressionSwitch(spec.lossless_compression)
        self._speed: Speed | None = None  # as of the last microbatch
        self._has_stepped = False  # since the last report
        self.state = PlanState()
        self.latest = MemberPlan(0, [], [], [])
        self.error: ParamserverError | None = None
        self.acts_as_main = False
        self.join_status = join_status
        self.source: PeerId | None = None
        self.holding: Place | None = None
        self.switch = 0
        self.switch_obstacle: str | None = None
        self.has_preview = False
        self.wanted_preview = 1
        self.readiness: Readiness | None = None
        self.cursor: Cursor | None = None
        self.local_steps: LocalStepsReport | None = None
        self.generation = 0
        self.collective = 0
        self.step = 0
        self.failing: dict[object, tuple[float, str]] = {}
        self.records: deque[ScriptRecord] = deque(maxlen=MAX_UNREPORTED)
        self.main_gaps: list[Gap] = []
        self.not_bit_identical: list[str] = []
        self.warnings: list[str] = []
        self.news: dict[str, Any] = {}
        address = partial(peer.runs.address, spec.name)
        data = ""  # a script loads its own data, which therefore has no fingerprint
        host = peer.address.rpartition(":")[0]
        self._reporter = Reporter(spec, me, device, kind, data, peer.pool, address, host)
        self._activity: Activity = "script"
        self._since = self.clock()
        self._longest = 0.0
        self._longest_in_script = 0.0
        self._examples = 0
        self._step_examples = 0
        self._step_seconds = 0.0
        self._requested = 0  # the number of calls of `report_soon`
        self._flushed = 0  # the number of those whose report the scheduler has received
        self._wakeup = Notifier()
        self._goodbye: ParamserverError | None = None
        self._tasks: dict[asyncio.Task[None], None] = {}
        self._unsubscribe = peer.view.changes.subscribe(self.changes.notify)
        self.spawn(self._report())
        self.spawn(self._follow_plans())

    # The lifetime

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run a task until the session ends. An error in the task ends the session."""
        task = asyncio.create_task(work)
        self._tasks[task] = None
        task.add_done_callback(self._on_task_done)
        if self.error is not None:
            task.cancel()
        return task

    async def complete(self, work: Coroutine[Any, Any, None]) -> None:
        """Run ``work`` as `spawn` does, and wait for it; raise `error` if the session ends."""
        await asyncio.wait({self.spawn(work)})
        if self.error is not None:
            raise self.error.copy()

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        del self._tasks[task]
        if task.cancelled():
            return
        error = task.exception()
        if error is None:
            return
        if isinstance(error, TRANSIENT_ERRORS):
            self.end(TryAgain(f"lost contact with run {self.spec.name}: {error}"))
        elif isinstance(error, ParamserverError):
            self.end(error)
        else:
            log.error("a task of worker %s failed", self.me.name, exc_info=error)
            self.end(ParamserverError(f"internal error in worker {self.me.name}: {error!r}"))

    def end(self, error: ParamserverError) -> None:
        """End the session, unless it has ended. From now on, `until` raises ``error``."""
        if self.error is None:
            is_expected = isinstance(error, Evicted) or isinstance(self._goodbye, UserError)
            if is_expected and self._goodbye is not None:
                self.error = self._goodbye
            else:
                self.error = error.copy()
            self._unsubscribe()
            for task in self._tasks:
                task.cancel()
            self.changes.notify()

    async def close(self) -> None:
        """End the session, and wait for its tasks."""
        self.end(RunEnded(f"{self.me.name} has left run {self.spec.name}", status="left"))
        await cancel_and_wait(*self._tasks)

    async def until(self, predicate: Callable[[], object]) -> None:
        """Wait for a condition that changes with `changes`; raise `error` if the session ends.

        The wait is bounded by the scheduler, which evicts the workers that delay others, and by
        ``recovery_timeout``, after which failing requests end the session.
        """
        while not await self.changes.until(lambda: bool(self.error or predicate()), POLL_INTERVAL):
            pass
        if self.error is not None:
            raise self.error.copy()

    # Plans

    @property
    def is_main(self) -> bool:
        """True if the latest plan makes this worker the main worker, and it can act as that.

        The scheduler may promote a worker before it hears that this worker has skipped the set-up.
        """
        return self.latest.main == self.me and not self.join_status.skipped_setup

    @property
    def is_oldest(self) -> bool:
        """True if this worker is the first member of the latest plan."""
        return self.latest.members[:1] == [self.me]

    @property
    def is_source(self) -> bool:
        """True if this worker saves the state and reports the progress.

        Workers hear of a plan at different times, so the role passes between two live workers only
        where they adopt a plan. If the source is evicted, the oldest member stands in at once.
        """
        if self.source in self.latest.members:
            return self.source == self.me
        return self.is_oldest

    def observe(self) -> None:
        """Update `acts_as_main` from the latest plan.

        Call this only where the script is prepared for `is_main` to change, such as at a boundary.
        """
        self.acts_as_main = self.is_main

    def live(self, plan: MemberPlan) -> list[int]:
        """Return the ranks in ``plan`` that this worker does not know to be evicted."""
        members = set(self.latest.members)
        return [rank for rank, peer in enumerate(plan.members) if peer in members]

    def learn(self, plan: MemberPlan) -> None:
        """Store ``plan`` as `latest` if it is newer, and notify `changes`.

        If a newer plan no longer lists this worker after it has started, the session ends with
        `Evicted`.
        """
        if plan.generation > self.latest.generation:
            if self.generation and self.me not in plan.members:
                self.end(Evicted(f"{self.me.name} was evicted from run {self.spec.name}"))
                return
            self.latest = plan
            self._wakeup.notify()
        self.changes.notify()

    async def _follow_plans(self) -> None:
        """Poll the scheduler for new plans, and raise when the attempt or the run has ended."""
        peer = self.peer
        spec = self.spec
        backoff = Backoff()
        while peer.view.map.has_run(spec.name, spec.attempt):
            try:
                state = await peer.pool.request(
                    peer.runs.address(spec.name),
                    AwaitPlan(spec.name, *self.me, self.state.key),
                    timeout=spec.timeout,
                    attempt=spec.attempt,
                )
            except TRANSIENT_ERRORS:  # the reports give up if this lasts
                await peer.maps.wait_for_newer(peer.view.map.revision, backoff.next())
                continue
            backoff.reset()
            if state.status == "lost":
                break
            if state.status != "running":
                text = state.error or f"run {spec.name} is {state.status}"
                raise RunEnded(text, status=state.status)
            self.state = state
            while self.records and self.records[0].step < state.steps:
                self.records.popleft()
            self.learn(state.plan or self.latest)
        raise TryAgain(f"attempt {spec.attempt} of run {spec.name} has ended")

    # Progress

    def set_activity(self, activity: Activity, examples: int = 0) -> None:
        """Record what the script does from now on, and the ``examples`` that it has just computed."""
        if activity == self._activity:
            return
        now = self.clock()
        pending = self._reporter.pending
        seconds = now - self._since
        before = self._activity
        self._activity = activity
        self._since = now
        if before == "computing":
            pending.record_time(compute=seconds)
            self._longest = max(self._longest, seconds)
            if examples:
                self._step_seconds += seconds
            self._step_examples += examples
        elif before == "script":
            self.costs.seconds += seconds
            self._longest_in_script = max(self._longest_in_script, seconds)
            # JAX first compiles in a probe, and again in any microbatch that has a new shape.
            if not self._examples:
                self._longest = max(self._longest, seconds)
        elif before == "waiting":
            if self._step_examples and activity == "script":
                self.meter.record_transfer(seconds, now)
            network = min(seconds, self.meter.transfer)
            pending.record_time(network=network, waiting=seconds - network)

    def record_progress(self) -> None:
        """Restart the timer of the current activity, so that this worker does not seem to hang."""
        self._since = self.clock()

    @property
    def seconds_in_script(self) -> float:
        """The time since the script's last collective ended, or 0 during a collective."""
        return self.clock() - self._since if self._activity == "script" else 0.0

    def end_step(self, step: int, examples: int, seconds: float) -> None:
        """Record that ``step`` has ended, and update the estimate of this worker's speed.

        All collectives of the step count as one measurement, because they may differ in cost.
        ``examples`` and ``seconds`` describe any further computation outside of collectives.
        """
        self._step_examples += examples
        self._step_seconds += seconds
        self._reporter.pending.record_time(compute=seconds)
        self.step = step + 1
        now = self.clock()
        self.meter.start_microbatch(self._step_examples, 0, now - self._step_seconds)
        self.meter.end_microbatch(now, typical=True)
        if seconds:  # a local step is progress, even if it has no collective
            self.costs.seconds += now - self._since - seconds
            self.record_progress()
        self.costs.end_step(now)
        hosts = len(set(self.latest.hosts))
        self.compression.review(self.state.link, hosts, self.costs.add_to(Speed()), now)
        self._has_stepped = True
        self._examples += self._step_examples
        self._step_examples = 0
        self._step_seconds = 0.0

    def add_record(self, record: ScriptRecord) -> None:
        """Queue an event of the script, such as a finished step, for a report to the scheduler."""
        self.records.append(record)
        if len(self.records) == 1:
            self._wakeup.notify()

    def report_soon(self, **news: Any) -> int:
        """Have a report sent to the scheduler without delay, and return the number of this request.

        The keyword arguments are fields of `MemberProgress` to include in that report.
        """
        self.news |= news
        self._requested += 1
        self._wakeup.notify()
        return self._requested

    async def flush(self) -> None:
        """Wait until the scheduler has everything that this worker has to report."""
        request = self.report_soon()
        await self.until(lambda: self._flushed >= request)

    async def say_goodbye(self, reason: ParamserverError, outcome: Outcome | None) -> None:
        """Send this worker's last report to the scheduler, and end the session with ``reason``.

        ``outcome`` says how the worker ends. If it is None, ``reason`` is reported as a fatal error.
        """
        if outcome not in ("done", "stopped", "lost"):  # the scheduler responds with an eviction
            self._goodbye = reason
        await self.flush()
        problem, _, _ = str(reason).partition("\n")  # the driver shows the advice that follows
        text = " ".join(problem.split()).encode(errors="replace").decode()[:MAX_ERROR_CHARS]
        if outcome is None:
            self._reporter.pending.record_fatal_error(reason)
        else:
            self.news.update(outcome=outcome, reason=text)
        await self.flush()
        self.end(reason)

    def judge_failure(self, *, differs: bool) -> Rejection | None:
        """Decide whether a failed worker should join again later or exit; see `Rejection`.

        The result is None if joining cannot have caused the failure. ``differs`` is True if the failure
        is a difference from the older workers.
        """
        if self.has_preview:
            self.join_status.record_early_failure()
        elif self.generation and not self.is_oldest:
            self.join_status.record_failure(differs=differs)
        return self.join_status.rejection

    def fail(self, error: ParamserverError, *, differs: bool = False) -> None:
        """Tell the scheduler that this worker cannot continue, and then end with ``error``.

        ``differs`` says that the error is a difference from the older workers.
        """
        if self._goodbye is None and self.error is None:
            self._goodbye = error
            self.spawn(self.say_goodbye(error, self.judge_failure(differs=differs)))

    def _has_records(self) -> bool:
        return bool(self.records) and self.is_source

    async def _report(self) -> None:
        """Report until cancelled. The reports also serve as heartbeats."""
        interval = self.spec.heartbeat_interval
        backoff = Backoff(min(MIN_RETRY_DELAY, interval), interval)
        while True:
            requested = self._requested
            self._reporter.pending.member = self._progress()
            is_complete = not self._has_records()
            if await self._reporter.report_in_background() is None:
                await backoff.sleep()
                continue
            backoff.reset()
            if is_complete:
                self._flushed = requested
                self.changes.notify()
                pause = min(MIN_REPORT_INTERVAL, interval)
                await self._wakeup.until(lambda: self._requested > self._flushed, pause)
                await self._wakeup.until(
                    lambda: self._requested > self._flushed or self._has_records(), interval - pause
                )

    def _pop_speed(self) -> Speed | None:
        """Return this worker's speed, or None if no step has ended since the last call."""
        if not self._has_stepped:
            return None
        self._has_stepped = False
        self._speed = self.meter.pop_speed() or self._speed or Speed(warm=False)
        return self.costs.add_to(self._speed)

    def _progress(self) -> MemberProgress:
        """Build the next report, and remove the news and records that it carries from their queues."""
        now = self.clock()
        news = self.news
        self.news = {}
        since, error = min(self.failing.values(), default=(now, None))
        self._reporter.pending.transient_error = error
        members = self.peer.coordinator.members.current
        driver = members.get(self.spec.driver[0]) if self.spec.driver else None
        host = self._reporter.host
        return MemberProgress(
            generation=self.generation,
            collective=self.collective,
            step=self.step,
            examples=self._examples,
            activity=self._activity,
            seconds=max(now - self._since, 0.0),
            longest=self._longest,
            failing=max(now - since, 0.0),
            near_driver=driver is not None and driver.address.rpartition(":")[0] == host,
            speed=self._pop_speed(),
            records=pop_records(self.records) if self.is_source else [],
            longest_in_script=self._longest_in_script,
            confirmed=self.join_status.is_confirmed,
            is_deferred=self.join_status.is_deferred,
            holding=self.holding,
            cursor=self.cursor,
            wanted_preview=self.wanted_preview,
            readiness=self.readiness,
            skipped_setup=self.join_status.skipped_setup,
            main_gaps=self.main_gaps,
            not_bit_identical=self.not_bit_identical[:MAX_REASONS],
            warnings=self.warnings,
            switch=self.switch,
            switch_obstacle=self.switch_obstacle,
            delivers_files=self.join_status.delivers_files,
            has_main_code=self.join_status.has_main_code,
            local_steps=self.local_steps,
            **news,
        )


def pop_records(records: deque[ScriptRecord]) -> list[ScriptRecord]:
    """Remove and return as many of the oldest ``records`` as fit into one report."""
    taken: list[ScriptRecord] = []
    size = 0
    while records and len(taken) < MAX_RECORDS:
        size += records[0].size
        if size > MAX_RECORDS_BYTES:
            break
        taken.append(records.popleft())
    return taken
