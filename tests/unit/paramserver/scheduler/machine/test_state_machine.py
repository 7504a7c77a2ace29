"""Property-based test of a run under random joins, reports, timeouts, crashes and restarts."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass
from itertools import pairwise

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from paramserver.base.identity import PeerId
from paramserver.scheduler.machine.events import (
    Disconnected,
    Event,
    EvictionConfirmed,
    RequestExpired,
    Tick,
)
from paramserver.scheduler.machine.instructions import (
    Assign,
    EvictWorker,
    Instruction,
    PermitPull,
    Reject,
    Respond,
)
from paramserver.scheduler.machine.kinds import TABLE_MACHINE
from paramserver.scheduler.machine.report import describe
from paramserver.scheduler.machine.table.run import TableRun
from paramserver.scheduler.messages import (
    Ack,
    BestModelSaved,
    Calibrate,
    Evaluate,
    Finished,
    Heartbeat,
    InitWeights,
    Leave,
    Report,
    RequestPull,
    Speed,
    StepPlan,
    StepProgress,
    StopRun,
    TakeSnapshot,
    TrainRange,
    Work,
)
from paramserver.scheduler.replicated.replicated_run import LogEntry
from paramserver.scheduler.state.serialization import dumps, loads
from tests.harness.runs import metrics_of, spec

EXAMPLES = 100
VALIDATION = 1500
EPOCHS = 2
STALENESS = 1
names = st.sampled_from(["a", "b", "c", "d"])


def loss(start: int, stop: int) -> float:
    """Return the summed loss of a range. Each example's loss is unique, which exposes omissions."""
    return float(sum(range(start + 1, stop + 1)))


@dataclass
class SimulatedWorker:
    """A simulated worker, with its current task and pending requests."""

    who: PeerId
    work: Work | None = None
    waiting: bool = False
    pulls: int | None = None
    may_pull: int = -1
    step: int = 0
    reports: int = 0
    speed: Speed | None = None


class Cluster(RuleBasedStateMachine):
    """A run and its simulated workers. A crashed worker just goes silent."""

    def __init__(self) -> None:
        super().__init__()
        self.now = 0.0
        self.members: dict[str, SimulatedWorker] = {}
        self.incarnations = 0
        # The shards of a BSP run: the microbatches that they hold by step, and their step.
        self.pushed: defaultdict[int, set[int]] = defaultdict(set)
        self.committed = 0
        self.history: list[tuple[LogEntry, list[Instruction]]] = []

    @initialize(
        consistency=st.sampled_from(["bsp", "ssp", "asp"]),
        validation=st.sampled_from([0, VALIDATION]),
        elastic=st.booleans(),
    )
    def start(self, consistency: str, validation: int, elastic: bool) -> None:
        self.spec = spec(
            consistency,
            microbatches=3 if consistency == "bsp" and not elastic else 1,
            elastic_microbatches=elastic and consistency == "bsp",
            examples=EXAMPLES,
            validation_examples=validation,
            epochs=EPOCHS,
            staleness=STALENESS,
            recovery_timeout=1e9,
        )
        self.run = TableRun(self.spec, 0.0)

    # Rules

    def handle(self, event: Event) -> list[Instruction]:
        """Apply an event and deliver the resulting instructions to the workers."""
        step = self.run.step.number
        instructions = TABLE_MACHINE.handle(self.run, event, self.now)
        assert step <= self.run.step.number <= self.committed, "only committed steps are closed"
        self.history.append((LogEntry(self.run.commands, self.now, event), instructions))
        for one in instructions:
            if isinstance(one, Assign | PermitPull | EvictWorker):
                member = self.members.get(one.worker.name)
                if member is None or member.who != one.worker:
                    continue  # it is dead, which the run may not know yet
                if isinstance(one, Assign):
                    assert member.waiting, f"{one} is for a worker that does not wait"
                    member.waiting = False
                    member.work = one.work
                    if isinstance(one.work, TrainRange):
                        member.step = one.work.step
                    elif isinstance(one.work, Evaluate) and one.work.step is not None:
                        assert one.work.step == self.committed, "the weights stand still"
                elif isinstance(one, PermitPull):
                    assert member.pulls is not None, f"{one} is for a worker that does not wait"
                    self.check_bound(member.pulls)
                    member.may_pull = member.pulls
                    member.pulls = None
                else:
                    del self.members[one.worker.name]
        return instructions

    def check_bound(self, step: int) -> None:
        """Assert that a pull for `step` is within the staleness bound of every assigned worker."""
        active = self.run.workers.active.values()
        steps = [
            one.step for one in active if one.assignment is not None and not one.assignment.evaluate
        ]
        assert step - min(steps, default=step) <= STALENESS

    def report(
        self, member: SimulatedWorker, *, wants_work: bool = True, **done: object
    ) -> list[Instruction]:
        member.reports += 1
        member.waiting = wants_work
        member.work = None if wants_work else member.work
        values = {"run": "run", "device": "", "data": "", "number": member.reports, **done}
        worker = {"worker": member.who.name, "incarnation": member.who.incarnation}
        return self.handle(Report(wants_work=wants_work, **worker, **values))  # type: ignore[arg-type]

    @rule(name=names, seconds=st.sampled_from([0.01, 0.011, 0.1]))
    def join(self, name: str, seconds: float = 0.01) -> None:
        """A worker joins, or restarts as a new incarnation."""
        self.incarnations += 1
        earlier = self.members.pop(name, None)
        member = self.members[name] = SimulatedWorker(PeerId(name, self.incarnations))
        member.speed = Speed(seconds, 0.001, 16 * seconds)
        dropped = [one for one in self.report(member) if isinstance(one, EvictWorker)]
        assert earlier is None or [one.worker for one in dropped] == [earlier.who]

    @rule(name=names, complete=st.booleans())
    def work(self, name: str, complete: bool) -> None:
        """A worker completes its task, or in BSP just one microbatch of it."""
        member = self.members.get(name)
        if member is None or member.waiting or member.pulls is not None:
            return
        work = member.work
        if isinstance(work, InitWeights):
            self.report(member, initialized=True)
        elif isinstance(work, StepPlan):
            self.do_step(member, work, complete=complete)
        elif isinstance(work, Calibrate):
            self.report(member, speed=member.speed)
        elif isinstance(work, Evaluate):
            size = work.stop - work.start
            self.report(
                member,
                evaluated=[(work.assignment, size, {"loss": loss(work.start, work.stop)}, None)],
            )
        elif isinstance(work, TrainRange):
            self.do_minibatch(member, work)
        elif work is None:
            self.report(member)

    def do_step(self, member: SimulatedWorker, plan: StepPlan, *, complete: bool) -> None:
        """Push microbatches of the shards' step, and report them at once, so that none are lost."""
        step = self.committed
        done = []
        remaining = None
        for window, _ in plan.windows:
            if not window.step <= step < window.end:
                continue
            own = [one for one in metrics_of(plan, step) if one.microbatch not in self.pushed[step]]
            for one in own if complete else own[:1]:
                span = window.microbatch(step, one.microbatch)
                done.append(one._replace(sums={"loss": loss(span.start, span.stop)}))
                self.pushed[step].add(one.microbatch)
            remaining = 30.0 if len(done) < len(own) else None  # invites a takeover
            self.committed += len(self.pushed[step]) == window.microbatches
        ended = all(window.end <= self.committed for window, _ in plan.windows)
        progress = StepProgress(self.committed, self.committed, plan.revision, remaining)
        speed = member.speed if done else None
        fields = {"microbatches": done, "progress": progress, "speed": speed}
        for one in self.report(member, wants_work=ended, **fields):
            assert not isinstance(one, Reject)
            if isinstance(one, Respond) and isinstance(one.message, StepPlan):
                member.work = one.message

    def do_minibatch(self, member: SimulatedWorker, work: TrainRange) -> None:
        if self.spec.table.consistency == "ssp" and member.may_pull < member.step:
            member.pulls = member.step
            ask = RequestPull("run", member.who.name, member.who.incarnation, member.step)
            self.handle(ask)
            return
        stop = min(work.start + work.batch_size, work.stop)
        done = [(work.assignment, stop, stop - work.start, {"loss": loss(work.start, stop)})]
        member.step += 1
        if stop == work.stop:
            self.report(member, ranges=done)
            return
        member.work = TrainRange(
            work.assignment, work.epoch, stop, work.stop, work.batch_size, member.step
        )
        if Respond(Ack(revoked=True)) in self.report(member, wants_work=False, ranges=done):
            member.work = None

    @rule(name=names)
    def die(self, name: str) -> None:
        self.members.pop(name, None)

    @rule(name=names)
    def leave(self, name: str) -> None:
        if (member := self.members.get(name)) is not None:
            self.handle(Leave("run", *member.who))

    @rule(name=names)
    def disconnect(self, name: str) -> None:
        if (member := self.members.get(name)) is not None:
            self.handle(Disconnected(*member.who))

    @rule(name=names)
    def expire_request(self, name: str) -> None:
        """A worker's long poll times out."""
        if (member := self.members.get(name)) is not None and (member.waiting or member.pulls):
            self.handle(RequestExpired(*member.who, pulls=not member.waiting))
            member.waiting = False
            member.pulls = None

    @rule(seconds=st.sampled_from([0.1, 3.0]), times=st.integers(1, 4))
    def wait(self, seconds: float, times: int) -> None:
        """Time passes, and live workers send heartbeats."""
        for _ in range(times):
            self.now += seconds
            for member in list(self.members.values()):
                self.handle(Heartbeat("run", *member.who))
            self.handle(Tick())

    @rule(highest=st.sampled_from([-1, 10**6]))
    def confirm_evictions(self, highest: int) -> None:
        for who in list(self.run.ranges.withheld):
            self.handle(EvictionConfirmed(*who, highest))

    @rule()
    def save_best_model(self) -> None:
        """The driver saves the best model if the run is waiting for that."""
        if (number := self.run.evaluations.pending_best) is not None:
            self.handle(BestModelSaved("run", number))

    @rule(ahead=st.integers(1, 3))
    def take_snapshot(self, ahead: int) -> None:
        self.handle(TakeSnapshot("run", ahead))

    @precondition(lambda self: len(self.history) > 60)
    @rule()
    def stop(self) -> None:
        self.handle(StopRun("run", "Ctrl-C"))

    # Invariants

    @invariant()
    def no_worker_waits_while_there_is_work_for_it(self) -> None:
        for member in list(self.members.values()):
            if member.waiting:
                again = Report("run", *member.who, "", "", wants_work=True, number=0)
                self.handle(again)
                assert member.waiting, f"{member} waited, though there was work for it"

    @invariant()
    def open_steps_are_contiguous_and_each_microbatch_has_one_worker(self) -> None:
        if not hasattr(self, "run"):
            return
        steps = self.run.step
        active = self.run.workers.active
        for before, after in pairwise(item.window for item in steps.assignments):
            assert before.end == after.step
        for item in steps.assignments:
            assert item.ranges.keys() <= active.keys()
            owned = [i for own in item.ranges.values() for s in own for i in range(s.start, s.stop)]
            # A stop ends a run that has no worker, and a worker that joins later gets no work.
            is_abandoned = not active or (self.run.finished and not owned)
            assert sorted(owned) == list(range(0 if is_abandoned else item.window.microbatches))
        assert all(steps.number <= step < steps.horizon for step in steps.results)

    @invariant()
    def each_example_of_an_epoch_is_counted_once(self) -> None:
        if not hasattr(self, "run"):
            return
        for end in self.run.journal.epochs:
            assert end["metrics"]["loss"] == loss(0, EXAMPLES) / EXAMPLES
        for found in self.run.journal.validations:
            assert found["metrics"]["loss"] == loss(0, VALIDATION) / VALIDATION
        validated = [found["epoch"] for found in self.run.journal.validations]
        assert validated == list(range(1, len(validated) + 1)), "each epoch is validated once"

    def teardown(self) -> None:
        if not hasattr(self, "run"):
            return
        self.end()
        run = self.run
        assert run.status in ("done", "stopped")
        assert not any(worker.assignment for worker in run.workers.active.values())
        assert run.ranges.bound.min_step is None
        assert not run.idle
        if run.status == "done":
            assert run.statistics.examples == EPOCHS * EXAMPLES
        self.replay()

    def end(self) -> None:
        """Let the remaining workers finish the run."""
        for _ in range(400):
            if self.run.finished and all(
                isinstance(one.work, Finished) for one in self.members.values()
            ):
                return
            if not self.members and not self.run.finished:
                self.join("a")
            for name in list(self.members):
                self.work(name, complete=True)
            self.confirm_evictions(-1)
            self.save_best_model()
            self.wait(0.1, 1)
            self.no_worker_waits_while_there_is_work_for_it()
        raise AssertionError(f"the run does not end: {self.run!r}, {self.members}")

    def replay(self) -> None:
        """Assert that replaying the log yields the same instructions and state.

        Every seventh command, the replica is replaced by one that is loaded from a snapshot.
        """
        again = TableRun(self.spec, 0.0)
        for command, instructions in self.history:
            number, at, event = LogEntry.decode(command.encode())
            if number % 7 == 0:
                before = again
                again = loads(TableRun, dumps(again), self.spec)
                assert again == before
            assert number == again.commands + 1
            assert comparable(TABLE_MACHINE.handle(again, event, at)) == comparable(instructions)
        assert again.progress(self.now) == self.run.progress(self.now)
        assert describe(again, self.now) == describe(self.run, self.now)


def comparable(instructions: list[Instruction]) -> list[object]:
    """Return instructions with exceptions replaced by their repr, so that they can be compared."""
    return [
        [repr(x) if isinstance(x, Exception) else x for x in one]
        if isinstance(one, EvictWorker | Reject)
        else one
        for one in instructions
    ]


def test_worker_that_joins_a_stopped_run_gets_none_of_its_open_steps() -> None:
    cluster = Cluster()
    cluster.start("bsp", 0, elastic=False)
    cluster.join("a", 0.01)
    cluster.work("a", complete=True)
    cluster.leave("a")
    cluster.stop()
    cluster.join("b", 0.01)
    assert cluster.run.step.assignments
    assert isinstance(cluster.members["b"].work, Finished)
    cluster.open_steps_are_contiguous_and_each_microbatch_has_one_worker()


TestCluster = Cluster.TestCase
TestCluster.settings = settings(max_examples=60, stateful_step_count=60, deadline=None)
