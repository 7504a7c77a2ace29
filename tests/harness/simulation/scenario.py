"""What a seed stands for: a cluster, a run, and what they suffer."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from random import Random

from paramserver.base.identity import Consistency
from paramserver.spec.run import RunSpec
from paramserver.spec.table import Optimizer, TableSpec
from tests.harness.simulation.faults import KINDS, Fault
from tests.harness.simulation.network import SLOW

RECOVERY_TIMEOUT = 30.0
STARTS_WITHIN = 1.5
"""Seconds until a cluster trains, and from its last step to its end."""
MESSAGES, OF_A_SOLVER = 8, 10
"""Messages of a step that wait for each other with one copy, and a solver's on top of them."""
FORWARDED, OF_A_SOLVER_FORWARDED = 4, 8
"""How many more there are with each further copy, and how many more of a solver's."""
UNLUCKY = 3
"""Standard deviations by which more messages than expected may be slow."""
OFTEN = (*KINDS, "crash", "crash", "slow device", "silence")
"""The kinds of faults, as often as they are drawn: these find the most."""
TOGETHER, SOON = 0.4, 0.05
"""The share of faults that come with another one, and the most of the run between the two."""
FILLED_WITHIN = 8.0
"""Seconds after a member's return until every slice has all of its copies again."""
KINDS_OF_RUNS = 4
"""Of so many seeds, one has a solver if its run is in bsp, or workers with own steps if in asp."""
DEATHS = 0.2
"""The share of scenarios in which shards die one after the other."""
MAX_WORK = 0.3
"""The most seconds that a minibatch takes: so a run goes on while a long fault lasts, and after it."""


@dataclass(frozen=True, slots=True)
class Scenario:
    """One cluster and its run.

    ``members`` has (shard, worker) of each, and each slice is to have ``replicas`` copies. A minibatch
    takes up to ``work`` seconds. ``slow`` and ``lossy`` are shares of all messages. The driver saves
    the run every ``saves`` seconds.
    """

    members: tuple[tuple[bool, bool], ...]
    spec: RunSpec
    work: float
    slow: float
    lossy: float
    saves: float
    faults: tuple[Fault, ...]
    replicas: int

    @property
    def is_calm(self) -> bool:
        """True if nothing breaks."""
        return not self.faults and not self.lossy

    @property
    def shards(self) -> int:
        """The number of members that hold slices."""
        return sum(shard for shard, _ in self.members)

    @property
    def keeps_a_copy(self) -> bool:
        """True if the faults leave a copy of each slice, and of the run."""
        until = 0.0
        for fault in self.faults:
            if fault.kind != "crash" or fault.who == "host" or fault.at < until:
                return False
            until = fault.at + fault.seconds + FILLED_WITHIN
        return min(self.replicas, self.shards) > 1

    @property
    def lasts(self) -> float:
        """The most seconds that the run takes if nothing breaks and nobody waits in vain."""
        spec = self.spec
        workers = sum(worker for _, worker in self.members)
        steps = spec.epochs * spec.examples / spec.batch_size
        turns = -(-spec.table.microbatches // workers)
        copies, messages, forwarded = min(self.replicas, self.shards), MESSAGES, FORWARDED
        if spec.uses_solver:
            messages, forwarded = messages + OF_A_SOLVER, forwarded + OF_A_SOLVER_FORWARDED
        slow = steps * (messages + forwarded * (copies - 1)) * self.slow
        late = (slow + UNLUCKY * math.sqrt(slow)) * SLOW
        return STARTS_WITHIN + steps * (turns * self.work + 0.02) + late

    def __str__(self) -> str:
        spec = self.spec
        roles = "".join({(1, 1): "b", (1, 0): "s", (0, 1): "w"}[one] for one in self.members)
        return (
            f"{spec.table.consistency} {spec.table.combine} {roles} "
            f"{spec.epochs}x{spec.examples}/{spec.batch_size}x{spec.local_steps}, "
            f"{spec.table.size} elements, timeout {spec.timeout}, work {self.work:.3f}, "
            f"{self.replicas} replicas, slow {self.slow:.3f}, lossy {self.lossy:.4f}: "
            + ("; ".join(map(str, self.faults)) or "no faults")
        )


def scenario_of(seed: int) -> Scenario:
    """Draw the scenario of a seed."""
    draw = Random(seed)
    scenario = _draw_scenario(draw)
    if draw.random() < DEATHS:
        scenario = _with_deaths(draw, scenario)
    kind, rest = seed % KINDS_OF_RUNS, seed // KINDS_OF_RUNS
    consistency = scenario.spec.table.consistency
    if kind == 0 and consistency == "bsp":
        return _with_solver(scenario)
    if kind == 1 and consistency == "asp":
        return _with_own_steps(scenario, 1 + rest % 2, 1 + rest % 5)
    return scenario


def _with_solver(scenario: Scenario) -> Scenario:
    """Have a solver make the weights of a run in bsp."""
    table = scenario.spec.table.model_copy(update={"combine": "solver"})
    return replace(scenario, spec=scenario.spec.model_copy(update={"table": table}))


def _with_own_steps(scenario: Scenario, local_steps: int, pull_every: int) -> Scenario:
    """Have the workers of a run in asp push and pull after so many steps of their own."""
    more = {"local_steps": local_steps, "pull_every": pull_every}
    return replace(scenario, spec=scenario.spec.model_copy(update=more))


def _with_deaths(draw: Random, scenario: Scenario) -> Scenario:
    """Have shards die one after the other, with time to fill a newcomer between two deaths."""
    members = [(True, True)] * draw.choice((2, 3, 4)) + [(True, False)] * draw.choice((0, 1))
    faults: list[Fault] = []
    at = 0.0
    for _ in range(draw.choice((1, 2, 3))):
        at += draw.uniform(0.2, 6.0)
        who = f"peer-{draw.randrange(len(members))}"
        faults.append(Fault("crash", at, draw.uniform(0.1, 3.0), who, draw.choice(("host", who))))
        at += faults[-1].seconds + FILLED_WITHIN
    spec = scenario.spec.model_copy(
        update={"min_workers": 1, "min_shards": len(members), "epochs": 3}
    )
    return replace(
        scenario,
        members=tuple(members),
        spec=spec,
        work=MAX_WORK,
        lossy=0.0,
        faults=tuple(faults),
        replicas=draw.choice((2, 3)),
    )


def _draw_scenario(draw: Random) -> Scenario:
    members = [(True, True)] * draw.choice((1, 2, 2, 2, 3))
    members += [(True, False)] * draw.choice((0, 0, 0, 1)) + [(False, True)] * draw.choice(
        (0, 0, 1)
    )
    workers = sum(worker for _, worker in members)
    consistency: Consistency = draw.choice(("bsp", "bsp", "ssp", "asp"))
    examples, batch = draw.choice((64, 128)), draw.choice((8, 16))
    spec = RunSpec(
        name="run",
        table=TableSpec(
            size=examples * draw.choice((4, 12, 20)),
            consistency=consistency,
            microbatches=draw.randint(1, workers + 1) if consistency == "bsp" else 1,
            optimizer=Optimizer(name="sgd", learning_rate=1.0),
        ),
        staleness=draw.randint(0, 3),
        batch_size=batch,
        examples=examples,
        epochs=draw.choice((1, 2, 3)),
        test_examples=draw.choice((0, 32)),
        min_workers=workers,
        min_shards=sum(shard for shard, _ in members),
        timeout=draw.choice((2.0, 4.0)),
        recovery_timeout=RECOVERY_TIMEOUT,
    )
    faults = _draw_faults(draw, len(members), spec.timeout)
    long = any(fault.seconds >= spec.timeout for fault in faults)
    work = MAX_WORK if long else draw.choice((0.005, 0.05, MAX_WORK))
    steps = spec.epochs * examples / batch
    lasts = 0.2 + steps * work / 2 / (1 if consistency == "bsp" else workers)
    faults = [fault._replace(at=fault.at * lasts) for fault in faults]
    if any(fault.kind == "crash" for fault in faults):
        # Together they may leave nobody but the driver who knows the newest map.
        faults = [fault for fault in faults if fault.kind != "old map"]
    return Scenario(
        tuple(members),
        spec,
        work,
        draw.choice((0.0, 0.02, 0.1)),
        draw.choice((0.0, 0.0, 0.003)),
        draw.choice((0.2, 1.0)),
        tuple(sorted(faults, key=lambda fault: fault.at)),
        draw.choice((1, 2, 2, 3)),
    )


def _draw_faults(draw: Random, members: int, timeout: float) -> list[Fault]:
    """Draw faults, each ``at`` a share of the run; some come together, as one brings the next."""
    names = ["host", *(f"peer-{index}" for index in range(members))]
    faults: list[Fault] = []
    for _ in range(draw.choice((0, 1, 1, 2, 2, 3, 4))):
        at = draw.choice((0.0, 1.0, 1.0, 1.0)) * draw.random()
        if faults and draw.random() < TOGETHER:
            at = faults[-1].at + draw.uniform(0.0, SOON)
        seconds = draw.choice((0.1, 0.5, 2.0)) * timeout * draw.uniform(0.5, 1.0)
        faults.append(Fault(draw.choice(OFTEN), at, seconds, *draw.sample(names, 2)))
    return faults
