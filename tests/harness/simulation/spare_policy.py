"""Simulates the policy for spares by itself, for hours and with hundreds of hosts.

The true duration of a step is deliberately not the policy's model. Transfers overlap with computing,
and carry replicas; each host costs CPU time for its frames, and congests the links; checkpoints
and switches pause the run. The policy sees noisy measurements, old ones of the links, and none of a
spare's processor.
"""

from __future__ import annotations

import math
import random
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field, replace
from itertools import combinations
from statistics import mean

from paramserver.scheduler.messages import LinkSpeed, Speed
from paramserver.scheduler.spares.choice import SpareLimits
from paramserver.scheduler.spares.model import StepModel, WorkerCost
from paramserver.scheduler.spares.policy import Situation, SparePolicy, Switch

EXAMPLES = 4096
PROBE_SECONDS = 15.0
CHECKPOINT_SECONDS = 60.0
SIZES = (2, 3, 4, 8, 16, 64, 256)


@dataclass(frozen=True)
class Box:
    """A host. Each of its workers needs ``slowness`` times as long as a standard one."""

    slowness: float = 1.0
    mbit: float = 1000.0
    round_trip: float = 0.0003
    workers: int = 1


@dataclass(frozen=True)
class Physics:
    """The true costs of a run.

    Attributes:
        work: A standard worker's seconds for all examples of a step.
        megabytes: The size of a gradient.
        optimizer: The work that each worker repeats in every step, as a fraction of ``work``.
        validation: The same for validations, averaged over the steps.
        overhead: The seconds that computing a share takes beside its examples.
        overlap: The fraction of the shorter of computing and sending that the other hides.
        traffic: The bytes sent, as a multiple of ring all-reduce's.
        frame: The CPU seconds per step for each other worker.
        incast: The fraction by which the links slow down whenever the hosts double.
        leave: The pause when workers are set aside.
        enter: The pause when workers return.
        noise: The largest relative error of each measurement.
    """

    work: float = 0.4
    megabytes: float = 2.7
    optimizer: float = 0.002
    validation: float = 0.0
    overhead: float = 0.0
    overlap: float = 0.3
    traffic: float = 1.2
    frame: float = 0.0001
    incast: float = 0.04
    leave: float = 1.0
    enter: float = 5.0
    noise: float = 0.2

    def step(self, boxes: Collection[Box]) -> float:
        """Return the mean seconds of a step on these hosts."""
        compute = self.work / sum(box.workers / box.slowness for box in boxes)
        compute += self.overhead
        fixed = self.work * (self.optimizer + self.validation) * max(box.slowness for box in boxes)
        own = compute + fixed + self.frame * (sum(box.workers for box in boxes) - 1)
        count = len(boxes)
        if count == 1:
            return own
        megabits = 16 * self.megabytes * self.traffic * (count - 1) / count
        transfer = megabits / min(box.mbit for box in boxes) * (1 + self.incast * math.log2(count))
        latency = 2.4 * max(box.round_trip for box in boxes)
        return own + transfer + latency - self.overlap * min(compute, transfer)

    def best_step(self, boxes: list[Box]) -> float:
        """Return the step of the best hosts, of which there is one only for a gain of 1.25."""
        several = min(map(self.step, _contenders(boxes)))
        alone = min(self.step([box]) for box in boxes)
        return alone if several >= 1.25 * alone else several


def _contenders(boxes: list[Box]) -> Iterator[Collection[Box]]:
    """Yield all subsets of a few hosts. Of many, yield the fastest within each bound on the links."""
    if len(boxes) <= 8:
        for count in range(2, len(boxes) + 1):
            yield from combinations(boxes, count)
        return
    ranked = sorted(boxes, key=lambda box: box.slowness)
    for mbit in {box.mbit for box in boxes}:
        for round_trip in {box.round_trip for box in boxes}:
            able = [box for box in ranked if box.mbit >= mbit and box.round_trip <= round_trip]
            yield from (able[:count] for count in range(2, len(able) + 1))


@dataclass
class PolicyWorld:
    """A run under the policy. A test may change or append ``boxes`` between calls of `advance`."""

    physics: Physics
    boxes: list[Box]
    seed: int = 0
    limits: SpareLimits | None = None
    total_steps: float = math.inf
    now: float = 0.0
    steps: int = 0
    spares: frozenset[str] = frozenset()
    switches: list[tuple[float, Switch]] = field(default_factory=list)

    def __post_init__(self) -> None:
        self._random = random.Random(self.seed)
        self._policy = SparePolicy()
        self._costs: dict[str, WorkerCost] = {}
        self._links: dict[str, LinkSpeed] = {}
        self._probe_at = 0.0
        self._checkpoint_at = CHECKPOINT_SECONDS / 4

    @property
    def quality(self) -> float:
        """The current speed, as a fraction of the best subset's."""
        return self.physics.best_step(self.boxes) / self._step()

    def advance(self, seconds: float) -> float:
        """Train for ``seconds``; return the progress as a fraction of the best subset's."""
        began = self.now
        first = self.steps
        paused = 0.0
        while self.now < began + seconds and self.steps < self.total_steps:
            step = self._noisy(self._step())
            count = math.ceil(1 / step)
            self.steps += count
            self.now += count * step
            if self.now >= self._checkpoint_at:
                self._checkpoint_at = self.now + CHECKPOINT_SECONDS
                self.now += 2
                paused += 2
            self._review(step)
        elapsed = self.now - began - paused
        return (self.steps - first) * self.physics.best_step(self.boxes) / elapsed

    def _in_use(self, host: int) -> list[str]:
        names = (f"{host}.{index}" for index in range(self.boxes[host].workers))
        return [name for name in names if name not in self.spares]

    def _step(self) -> float:
        boxes = [replace(box, workers=len(self._in_use(i))) for i, box in enumerate(self.boxes)]
        return self.physics.step([box for box in boxes if box.workers])

    def _noisy(self, value: float) -> float:
        return value * (1 + self.physics.noise * self._random.uniform(-1, 1))

    def _measure(self) -> StepModel:
        physics = self.physics
        shares = sum(box.workers for box in self.boxes) - len(self.spares)
        for host, box in enumerate(self.boxes):
            work = physics.work * box.slowness
            for name in self._in_use(host):
                speed = Speed(
                    self._noisy((work + shares * physics.overhead) / EXAMPLES),
                    fixed=self._noisy(work * physics.optimizer),
                    periodic=self._noisy(work * physics.validation),
                )
                self._costs[name] = WorkerCost(str(host), speed).smoothed(self._costs.get(name))
            if self.now >= self._probe_at:
                byte = self._noisy(8e-6 / box.mbit)
                self._links[str(host)] = LinkSpeed(byte, self._noisy(box.round_trip))
        if self.now >= self._probe_at:
            self._probe_at = self.now + PROBE_SECONDS
        return StepModel(self._costs, self._links, EXAMPLES, EXAMPLES, physics.megabytes * 1e6)

    def _review(self, step: float) -> None:
        policy = self._policy
        known = len(self._costs)
        model = self._measure().without_noise()
        if len(self._costs) > known:
            policy.interrupt(self.steps)
        if not policy.timer.record(self.steps, self.now, step, 0.0):
            return
        everyone = frozenset(model.workers)
        limits = self.limits or SpareLimits(lone_hosts=frozenset(model.hosts(everyone)))
        situation = Situation(model, everyone - self.spares, limits, self.total_steps - self.steps)
        switch = policy.review(situation, self.now)
        if switch is None:
            return
        policy.begin(switch, situation, self.now)
        self.switches.append((self.now, switch))
        has_returns = not self.spares.isdisjoint(switch.names)
        self.now += self.physics.enter if has_returns else self.physics.leave
        self.spares = everyone.difference(switch.names)


def random_box(rng: random.Random, workers: int) -> Box:
    """Return a host that has, one time in three, a slow processor, a slow link or a long one."""
    box = Box(rng.uniform(0.7, 1.5), workers=workers)
    faulty = [
        replace(box, slowness=rng.uniform(3, 30)),
        replace(box, mbit=rng.choice([20, 50, 100, 300])),
        replace(box, round_trip=rng.choice([0.005, 0.02, 0.1])),
    ]
    return rng.choice(faulty) if rng.random() < 1 / 3 else box


def random_world(hosts: int, seed: int) -> PolicyWorld:
    """Return a run whose steps would take from 5 ms to 3 s if all hosts helped fully."""
    rng = random.Random(f"{hosts} {seed}")
    workers = rng.choice([1, 1, 2, 4]) if hosts <= 16 else 1
    physics = Physics(
        work=0.005 * 600 ** rng.random() * hosts * workers,
        megabytes=0.01 * 2000 ** rng.random(),
        optimizer=rng.uniform(0, 0.1) / hosts / workers,
        validation=rng.choice([0, 0.1]) / hosts / workers,
        overlap=rng.uniform(0, 0.8),
        traffic=rng.uniform(1, 2),
        frame=rng.uniform(0.00005, 0.0005),
        incast=rng.uniform(0, 0.1),
        leave=rng.uniform(0.2, 3),
        enter=rng.uniform(1, 10),
    )
    return PolicyWorld(physics, [random_box(rng, workers) for _ in range(hosts)], seed)


def survey(hosts: int, seeds: range) -> dict[str, float]:
    """Simulate an hour for each seed, in which a tenth of the hosts change every ten minutes.

    Speeds are fractions of the best subset's: after the first minute (or 15 steps, if those take
    longer), over the hour with all its switches, and over the same hour without any spare.
    """
    settled = []
    overall = []
    unaided = []
    switches = []
    for seed in seeds:
        rng = random.Random(seed)
        world = random_world(hosts, seed)
        physics = world.physics
        world.advance(max(60, 15 * physics.step(world.boxes)))
        settled.append(world.quality)
        periods = []
        for _ in range(6):
            periods.append(world.advance(600))
            unaided.append(physics.best_step(world.boxes) / physics.step(world.boxes))
            for host in rng.sample(range(hosts), math.ceil(hosts / 10)):
                world.boxes[host] = random_box(rng, world.boxes[host].workers)
        overall.append(mean(periods))
        switches.append(len(world.switches) * 3600 / world.now)
    return {
        "hosts": hosts,
        "settled": mean(settled),
        "worst_settled": min(settled),
        "hour": mean(overall),
        "worst_hour": min(overall),
        "without_spares": mean(unaided),
        "switches_per_hour": mean(switches),
    }
