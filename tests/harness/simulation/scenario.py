"""Generates a scenario from a seed: a cluster, a run and a fault schedule."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from random import Random

from paramserver.base.identity import Consistency
from paramserver.cluster.leader.admission import checkpoint_bytes, gradient_bytes, table_bytes
from paramserver.config.spec.run import TableRunSpec
from paramserver.config.spec.slicing import MIN_SLICE_BYTES
from paramserver.config.spec.table import Optimizer, TableSpec
from tests.harness.simulation.arithmetic import LAYERS, MAX_PAUSE, WEIGHTED_RATE
from tests.harness.simulation.blobs import SimulatedData
from tests.harness.simulation.faults import KINDS, LOST_STATE, NOT_FINITE, TERMINATE, Fault
from tests.harness.simulation.neighbors import Neighbor, draw_neighbors
from tests.harness.simulation.network import MAX_SLOW_LATENCY
from tests.harness.simulation.rows import describe_rows, draw_limits, draw_rows

RECOVERY_TIMEOUT = 30.0
STARTUP_TIME = 1.5
"""Seconds allowed for cluster startup and shutdown."""
MESSAGES = 8
"""The sequential messages in a step with one replica."""
SOLVER_MESSAGES = 10
"""The sequential messages that a solver's step needs beyond `MESSAGES`."""
BACKUP_MESSAGES = 4
"""The sequential messages that each backup adds to a step."""
SOLVER_BACKUP_MESSAGES = 8
"""The sequential messages that each backup adds to a solver's step, beyond `BACKUP_MESSAGES`."""
SLOW_MARGIN = 3
"""Standard deviations by which the number of slow messages may exceed its mean."""
WEIGHTED_KINDS = (*KINDS, "crash", "crash", "slow device", "partition")
"""The fault kinds to sample from; those that find the most bugs are repeated."""
CORRELATION = 0.4
"""The probability that a fault closely follows the previous one."""
MAX_CORRELATED_GAP = 0.05
"""The largest gap between two correlated faults, as a fraction of the run."""
CATCH_UP_TIME = 8.0
"""Seconds from a member's restart until every slice is fully replicated again."""
RUN_VARIANTS = 4
"""One in this many seeds each uses a solver, elastic or many microbatches, or local steps (ASP).
Half as many validate after each epoch, and half as many clip their gradients (BSP).
"""
SERIAL_CRASH_RATE = 0.2
"""Fraction of scenarios in which shards crash one after another."""
RESIZE_EVERY = 11
"""One in this many seeds has late shards, drains, and a client's table."""
PUBLISH_EVERY = 2 * RESIZE_EVERY
PUBLISHING_SEEDS = 11, 15, 21
"""The seeds, modulo `PUBLISH_EVERY`, in which clients pull a synchronous table while it changes.

They include half of the seeds that resize the cluster, and are left out without a second shard.
"""
BLOBS_EVERY = 7
"""In one of this many seeds, unless it is fault-free, workers fetch blobs from the driver."""
CONTROLS_EVERY = 3
"""In one of this many seeds, unless it is fault-free, an operator changes the run's settings."""
WEIGHTS_EVERY = 3
"""In one of this many BSP seeds, workers send microbatch weights."""
SHARED_EVERY = 5
"""In one of this many seeds, several runs share the cluster."""
RESTORE_EVERY = 17
"""In one of this many seeds, unless it resizes or shares its cluster, the run loses a last replica."""
SMALL_EVAL_RANGES = "paramserver.scheduler.dispatch.evaluation.EVAL_RANGE_SIZE", 5
"""A limit that gives a validation several ranges, which a lone worker then gets as one task."""
LONE_EVERY = 19
"""In one of this many seeds, a peer trains alone in bursts, and a second one joins it for a while."""
ROWS_RATE = 0.2
"""Fraction of the runs that get sparse tables, unless they have a solver or local steps."""
SMALL_LIMITS_RATE = 0.4
"""Fraction of the scenarios with sparse tables in which even small transfers take several messages."""
HOSTS_RATE = 0.6
"""Fraction of the scenarios whose members are on several hosts."""
SWITCHES_RATE = 0.5
"""Fraction of the BSP runs on several hosts that set random workers aside."""
MOMENTUM_RATE = 0.8
"""Fraction of the BSP runs on several hosts whose optimizer has state, so that backups replay steps."""
MOVES_DURATION = 1.5
"""Seconds after a shard joins or starts to drain in which faults are likely to hit a move."""
MAX_WORK = 0.3
"""Maximum seconds per minibatch; long enough that a run outlasts a long fault."""


@dataclass(frozen=True, slots=True)
class Scenario:
    """A cluster, its run and its faults.

    Attributes:
        members: The (is shard, is worker) roles of each peer.
        spec: The run.
        work: Maximum seconds per minibatch.
        slow: Fraction of messages that are delayed.
        lossy: Fraction of messages that are lost.
        saves: Seconds between checkpoints.
        faults: The fault schedule, in order of time.
        replicas: Target number of replicas per slice.
        joins: The (seconds into the run, name) of the members that start late.
        drains: The (seconds into the run, name) of the members that an operator drains.
        controlled: Whether an operator changes the learning rate and disables workers.
        neighbors: Other runs that share the cluster with ``spec``.
        shard_memory: Each shard's memory for slices, in bytes; None for plenty.
        limits: Smaller values for some of the product's constants, by name.
        speeds: For each member, how many times faster than ``work`` it is; by default 1.
        bandwidth: Bytes per second that a peer can send; None for no limit.
        stops_after: The step after which the user stops the run, and then resumes it.
        hosts: One letter for the host of each member; by default, all share one.
        publishes: Whether clients write and pull a synchronous table beside the run.
        switches: Whether BSP runs set random workers aside as spares, and use them again.
        has_gpus: Whether workers exchange deltas as often as if they did not train on the CPU.
    """

    members: tuple[tuple[bool, bool], ...]
    spec: TableRunSpec
    work: float
    slow: float
    lossy: float
    checkpoint_interval: float
    faults: tuple[Fault, ...]
    replicas: int
    joins: tuple[tuple[float, str], ...] = ()
    drains: tuple[tuple[float, str], ...] = ()
    controlled: bool = False
    neighbors: tuple[Neighbor, ...] = ()
    shard_memory: int | None = None
    limits: tuple[tuple[str, int], ...] = ()
    speeds: tuple[int, ...] = ()
    bandwidth: float | None = None
    stops_after: int | None = None
    hosts: str = ""
    publishes: bool = False
    switches: bool = False
    has_gpus: bool = False

    @property
    def is_fault_free(self) -> bool:
        """True if there are no faults, no message loss, no moves and no other runs."""
        return not (self.faults or self.lossy or self.resizes or self.neighbors or self.switches)

    @property
    def is_graceful(self) -> bool:
        """True if nothing goes wrong, although the run may be stopped, and workers may come and go."""
        visitors = {f"peer-{index}" for index, (shard, _) in enumerate(self.members) if not shard}
        faults = [one for one in self.faults if one.kind != TERMINATE or one.target not in visitors]
        joins = [join for join in self.joins if join[1] not in visitors]
        return replace(self, faults=tuple(faults), joins=tuple(joins)).is_fault_free

    @property
    def resizes(self) -> bool:
        """True if shards join late or are drained."""
        return bool(self.joins or self.drains)

    @property
    def has_library(self) -> bool:
        """True if clients use a table beside the run."""
        return self.resizes or self.publishes

    @property
    def shards(self) -> int:
        """The number of members that hold slices."""
        return sum(shard for shard, _ in self.members)

    @property
    def keeps_a_replica(self) -> bool:
        """True if a replica of every slice and of the scheduler survives all faults."""
        until = 0.0
        if self.resizes and not self.faults:
            return True
        for fault in self.faults:
            if fault.kind != "crash" or fault.target == "host" or fault.at < until:
                return False
            until = fault.at + fault.seconds + CATCH_UP_TIME
        return min(self.replicas, self.shards - len(self.joins) - len(self.drains)) > 1

    @property
    def max_duration(self) -> float:
        """Upper bound in seconds for the run, without faults or missed wakeups."""
        spec = self.spec
        workers = sum(worker for _, worker in self.members)
        steps = spec.epochs * spec.examples / spec.batch_size
        steps += 2 * spec.epochs * bool(spec.validation_examples)  # evaluate, and save the best
        rounds = -(-spec.table.microbatches // workers)
        replicas = min(self.replicas, self.shards)
        messages = MESSAGES
        forwarded = BACKUP_MESSAGES
        if spec.uses_solver:
            messages = messages + SOLVER_MESSAGES
            forwarded = forwarded + SOLVER_BACKUP_MESSAGES
        work = self.work
        if spec.table.rows:  # each microbatch first lists its ids, and pulls their rows
            messages = messages + 2 * rounds
            work = 2 * work
        if self.hosts:  # the pauses between layers, and a trip to a backup before or after the push
            messages = messages + 4
            work = work * (1 + LAYERS * MAX_PAUSE)
        if spec.has_async_deltas:  # after a step, a worker may read a fragment and merge another
            steps = 3 * steps
        if self.limits or self.bandwidth:
            return math.inf
        slow = steps * (messages + forwarded * (replicas - 1)) * self.slow
        delays = (slow + SLOW_MARGIN * math.sqrt(slow)) * MAX_SLOW_LATENCY
        return STARTUP_TIME + steps * (rounds * work + 0.02) + delays

    def __str__(self) -> str:
        spec = self.spec
        optimizer = self.spec.table.optimizer
        roles = "".join({(1, 1): "b", (1, 0): "s", (0, 1): "w"}[member] for member in self.members)
        return (
            f"{spec.table.consistency} {spec.table.combine} {roles} "
            f"{spec.epochs}x{spec.examples}/{spec.batch_size}x{spec.local_steps}, "
            f"{spec.table.size} elements, timeout {spec.timeout}, work {self.work:.3f}, "
            f"{self.replicas} replicas, slow {self.slow:.3f}, lossy {self.lossy:.4f}: "
            + ("; ".join(map(str, self.faults)) or "no faults")
            + "".join(f"; {name} joins at {at:.2f}" for at, name in self.joins)
            + "".join(f"; {name} drains at {at:.2f}" for at, name in self.drains)
            + f"; hosts {self.hosts}" * bool(self.hosts)
            + f"; momentum {optimizer.momentum}" * (optimizer.name == "momentum")
            + "; clipped" * optimizer.clips
            + "; publishes" * self.publishes
            + "; switches" * self.switches
            + "; controlled" * self.controlled
            + f"; stops after step {self.stops_after}" * (self.stops_after is not None)
            + "; auto local steps" * spec.auto_local_steps
            + f"; staleness {spec.staleness}" * (spec.table.consistency == "ssp")
            + "; validates" * bool(spec.validation_examples)
            + "; pretrains" * bool(spec.pretraining)
            + "; GPUs" * self.has_gpus
            + (f"; {spec.table.compression.codec}" if spec.table.compression else "")
            + f"; speeds {self.speeds}, bandwidth {self.bandwidth}" * bool(self.speeds)
            + "; weighted" * (optimizer.learning_rate == WEIGHTED_RATE)
            + "".join(f"; {neighbor}" for neighbor in self.neighbors)
            + f"; {self.shard_memory} bytes per shard" * bool(self.shard_memory)
            + f"; {describe_rows(spec.table)}" * bool(spec.table.rows)
            + "".join(
                f"; {name.removeprefix('paramserver.')} {value}" for name, value in self.limits
            )
        )


def generate_scenario(seed: int, *, rows: bool = False) -> Scenario:
    """Generate the scenario of a seed; with ``rows``, its run always has sparse tables."""
    rng = Random(seed)
    if seed % LONE_EVERY == LONE_EVERY - 1 and not rows:
        return _draw_lone_peer(rng)
    scenario = generate_dense(rng, seed, plain=rows)
    if seed % RESTORE_EVERY == RESTORE_EVERY - 1 and not (scenario.resizes or scenario.neighbors):
        scenario = with_lost_slices(rng, scenario)
    may_have_rows = not scenario.spec.uses_solver and scenario.spec.mode == "gradient"
    if may_have_rows and (rng.random() < ROWS_RATE or rows):
        scenario = with_rows(rng, scenario)
    if seed % PUBLISH_EVERY in PUBLISHING_SEEDS and scenario.shards > 1:
        scenario = replace(scenario, publishes=not (scenario.shard_memory or scenario.stops_after))
    scenario = with_hosts(rng, scenario)
    may_switch = bool(scenario.hosts) and scenario.spec.table.consistency == "bsp"
    return replace(scenario, switches=may_switch and rng.random() < SWITCHES_RATE)


def draw_hosts(rng: Random, members: int) -> str:
    """Return one letter for each member's host, or nothing if they all share the driver's host."""
    if rng.random() >= HOSTS_RATE:
        return ""
    hosts = "abcdefghij"[: members if rng.random() < 0.5 else rng.choice((2, 2, 3))]
    return (hosts * members)[:members]


def with_hosts(rng: Random, scenario: Scenario) -> Scenario:
    """Perhaps spread the members over hosts, where BSP steps are overlapped and replayed."""
    members = scenario.members
    spec = scenario.spec
    if not (hosts := draw_hosts(rng, len(members))):
        return scenario
    if members[0] == (True, True) and rng.random() < 0.3 and not scenario.resizes:
        # The worker of the first host becomes a peer of its own.
        members = ((True, False), *members[1:], (False, True))
        hosts = hosts + hosts[0]
    faults = scenario.faults
    workers = [i for i, (_, worker) in enumerate(members) if worker]
    is_quiet = not (faults or scenario.resizes or scenario.neighbors or scenario.stops_after)
    if is_quiet and spec.table.has_dense_steps and len(workers) > 1 and rng.random() < 0.5:
        at = rng.uniform(0.1, 0.3 + 3 * scenario.work)
        target = f"peer-{rng.choice(workers)}"
        faults = (Fault(NOT_FINITE, at, 0.0, target, "host"),)
        members = (*members, (False, True))
        hosts = hosts + rng.choice(hosts)
    runs = [spec, *(neighbor.spec for neighbor in scenario.neighbors)]
    changed = [_with_state(rng, run) for run in runs]
    growth = max(
        _memory_of(new.table, scenario.replicas) - _memory_of(old.table, scenario.replicas)
        for old, new in zip(runs, changed, strict=True)
    )
    growth += max(gradient_bytes(run.table, 1) for run in changed)
    return replace(
        scenario,
        members=members,
        hosts=hosts,
        faults=faults,
        spec=changed[0],
        neighbors=tuple(
            one._replace(spec=new) for one, new in zip(scenario.neighbors, changed[1:], strict=True)
        ),
        shard_memory=scenario.shard_memory and scenario.shard_memory + growth,
    )


def _with_state(rng: Random, spec: TableRunSpec) -> TableRunSpec:
    """Give most BSP runs momentum, and some of them clipping; see `Arithmetic` for why it is exact."""
    table = spec.table
    changes = dict[str, object]()
    if not table.has_dense_steps or rng.random() >= MOMENTUM_RATE:
        return spec
    # Only plain runs cancel a momentum: a codec would round that gradient, and weights rescale it.
    is_plain = table.optimizer.learning_rate != WEIGHTED_RATE and table.compression is None
    changes.update(name="momentum", momentum=0.5 if is_plain else 0.0)
    if rng.random() < 0.2:
        changes.update(clip_norm=1e6)
    if is_plain and rng.random() < 0.2:
        changes.update(clip_value=1 / spec.batch_size)
    table = table.model_copy(update={"optimizer": table.optimizer.model_copy(update=changes)})
    return spec.model_copy(update={"table": table})


def _memory_of(table: TableSpec, replicas: int) -> int:
    return table_bytes(table, replicas) + checkpoint_bytes(table)


def generate_dense(rng: Random, seed: int, *, plain: bool) -> Scenario:
    """Generate a scenario without sparse tables; if ``plain``, also without a solver."""
    scenario = _draw_scenario(rng)
    if rng.random() < SERIAL_CRASH_RATE:
        scenario = _with_serial_crashes(rng, scenario)
    if seed % RESIZE_EVERY == RESIZE_EVERY - 1:
        scenario = _with_resizing(rng, scenario)
    if seed % BLOBS_EVERY == BLOBS_EVERY - 1 and not scenario.is_fault_free:
        recipe = SimulatedData(4, relayed=seed % 2 == 0).recipe()
        scenario = replace(scenario, spec=scenario.spec.model_copy(update={"recipe": recipe}))
    if seed % CONTROLS_EVERY == CONTROLS_EVERY - 1 and not scenario.is_fault_free:
        scenario = replace(scenario, controlled=True)
    if seed % SHARED_EVERY == SHARED_EVERY - 1:
        scenario = _with_neighbors(rng, scenario)
    kind = seed % RUN_VARIANTS
    rest = seed // RUN_VARIANTS
    consistency = scenario.spec.table.consistency
    if kind == 0 and consistency == "bsp" and not plain:
        return _with_solver(scenario)
    if seed % WEIGHTS_EVERY == 0 and consistency == "bsp" and not scenario.controlled:
        scenario = _with_optimizer(scenario, learning_rate=WEIGHTED_RATE)
    if kind == 1 and consistency == "bsp":
        return _with_microbatches(scenario, 1, elastic=True)
    if kind == 2 and consistency == "bsp":
        return _with_microbatches(scenario, 4 + rest % 4, elastic=False)
    if kind == 3 and consistency == "bsp" and rest % 2:
        return replace(scenario, spec=scenario.spec.model_copy(update={"validation_examples": 16}))
    if kind == 3 and consistency == "bsp":
        return _with_clipping(scenario)
    return scenario


def with_rows(rng: Random, scenario: Scenario) -> Scenario:
    """Give every run sparse tables."""

    def add_rows(spec: TableRunSpec) -> TableRunSpec:
        return spec.model_copy(update={"table": draw_rows(rng, spec.table)})

    return replace(
        scenario,
        spec=add_rows(scenario.spec),
        neighbors=tuple(one._replace(spec=add_rows(one.spec)) for one in scenario.neighbors),
        work=scenario.work / 2,  # a minibatch takes two calls, and the faults should hit the run
        shard_memory=None,  # it was only enough for the dense elements
        limits=draw_limits(rng) if rng.random() < SMALL_LIMITS_RATE else (),
    )


def _with_neighbors(rng: Random, scenario: Scenario) -> Scenario:
    """Add runs that compete for the workers, and perhaps too little memory for all of them."""
    members = (*scenario.members, *[(False, True)] * rng.choice((0, 1, 2)))
    workers = sum(worker for _, worker in members) - len(scenario.drains)
    spec = scenario.spec.model_copy(update={"min_workers": 1})
    neighbors = draw_neighbors(rng, spec, workers, scenario.work)
    tables = [spec.table, *(neighbor.spec.table for neighbor in neighbors)]
    scarce = rng.random() < 0.3 and not scenario.resizes
    memory = max(_memory_of(table, scenario.replicas) for table in tables) if scarce else None
    # An operator may not disable a run's last worker, and which one that is keeps changing.
    return replace(
        scenario,
        members=members,
        spec=spec,
        neighbors=neighbors,
        shard_memory=memory,
        controlled=False,
    )


def _with_solver(scenario: Scenario) -> Scenario:
    """Switch a BSP run to a solver."""
    table = scenario.spec.table.model_copy(update={"combine": "solver"})
    return replace(scenario, spec=scenario.spec.model_copy(update={"table": table}))


def _with_microbatches(scenario: Scenario, count: int, *, elastic: bool) -> Scenario:
    """Start a BSP run with ``count`` microbatches, which adapt to the workers if ``elastic``."""
    table = scenario.spec.table.model_copy(update={"microbatches": count})
    update = {"table": table, "elastic_microbatches": elastic}
    return replace(scenario, spec=scenario.spec.model_copy(update=update))


def _with_clipping(scenario: Scenario) -> Scenario:
    """Make a BSP run exchange its norm. The limit is never reached, so the sums stay exact."""
    return _with_optimizer(scenario, clip_norm=1e6)


def _with_optimizer(scenario: Scenario, **changes: float) -> Scenario:
    optimizer = scenario.spec.table.optimizer.model_copy(update=changes)
    table = scenario.spec.table.model_copy(update={"optimizer": optimizer})
    return replace(scenario, spec=scenario.spec.model_copy(update={"table": table}))


def _with_serial_crashes(rng: Random, scenario: Scenario) -> Scenario:
    """Crash shards one after another, leaving time for replica catch-up in between."""
    members = [(True, True)] * rng.choice((2, 3, 4)) + [(True, False)] * rng.choice((0, 1))
    faults: list[Fault] = []
    at = 0.0
    in_bsp = scenario.spec.table.consistency == "bsp"
    for _ in range(rng.choice((1, 2, 3))):
        at += rng.uniform(0.2, 6.0)
        target = f"peer-{rng.randrange(len(members))}"
        seconds = rng.uniform(0.1, 3.0)
        other = rng.choice(("host", target))
        faults.append(Fault("crash", at, seconds, target, other, stalls=in_bsp))
        at += faults[-1].seconds + CATCH_UP_TIME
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
        replicas=rng.choice((2, 3)),
    )


def with_lost_slices(rng: Random, scenario: Scenario) -> Scenario:
    """Crash a shard without backups after a checkpoint, from which the run must then restart.

    A random crash rarely does this: most spare a replica, or come before the first checkpoint.
    """
    at = rng.uniform(0.0, 1.0)
    seconds = rng.uniform(0.1, 3.0)
    crash = Fault(
        "crash", at, seconds, "peer-0", rng.choice(("host", "peer-0")), after_checkpoint=True
    )
    return replace(
        scenario,
        spec=scenario.spec.model_copy(update={"epochs": 3}),
        work=MAX_WORK,
        checkpoint_interval=0.2,
        faults=(*scenario.faults, crash),
        replicas=1,
    )


def _with_resizing(rng: Random, scenario: Scenario) -> Scenario:
    """Add late shards and perhaps a drain, with faults that start while slices move."""
    first = rng.choice((1, 2, 2, 3))
    late = rng.choice((1, 1, 2))
    members = [(True, True)] * (first + 1) + [(True, rng.random() < 0.5)] * (late - 1)
    names = [f"peer-{index}" for index in range(len(members))]
    joins = tuple((rng.uniform(1.0, 3.0), name) for name in names[first:])
    drains = ((rng.uniform(2.0, 5.0), rng.choice(names)),) * (rng.random() < 0.5)
    kinds = rng.choice(([], ["crash"], ["crash"], rng.choices(WEIGHTED_KINDS, k=2)))
    faults = [
        Fault(
            kind,
            rng.choice((*joins, *drains))[0] + rng.uniform(0.0, MOVES_DURATION),
            rng.choice((0.1, 0.5, 2.0)) * scenario.spec.timeout * rng.uniform(0.5, 1.0),
            *_two_of(rng, ["host", *names]),
        )
        for kind in kinds
    ]
    table = scenario.spec.table.model_copy(update={"size": scenario.spec.examples * 64})
    more = {"table": table, "min_workers": 1, "min_shards": first, "epochs": 3}
    return replace(
        scenario,
        members=tuple(members),
        spec=scenario.spec.model_copy(update=more),
        work=MAX_WORK,
        faults=tuple(sorted(faults, key=lambda fault: fault.at)),
        joins=joins,
        drains=drains,
    )


def _draw_scenario(rng: Random) -> Scenario:
    members = [(True, True)] * rng.choice((1, 2, 2, 2, 3))
    members += [(True, False)] * rng.choice((0, 0, 0, 1)) + [(False, True)] * rng.choice((0, 0, 1))
    workers = sum(worker for _, worker in members)
    consistency: Consistency = rng.choice(("bsp", "bsp", "ssp", "asp"))
    examples = rng.choice((64, 128))
    batch = rng.choice((8, 16))
    spec = TableRunSpec(
        name="run",
        min_in_use=1024,
        table=TableSpec(
            size=examples * rng.choice((4, 12, 20)),
            consistency=consistency,
            microbatches=rng.randint(1, workers + 1) if consistency == "bsp" else 1,
            optimizer=Optimizer(name="sgd", learning_rate=1.0),
            min_slice_bytes=MIN_SLICE_BYTES,
            slice_multiple=2 if batch == 16 else 1,  # the same slices, which then share requests
        ),
        staleness=rng.randint(0, 3),
        batch_size=batch,
        examples=examples,
        epochs=rng.choice((1, 2, 3)),
        test_examples=rng.choice((0, 32)),
        min_workers=workers,
        min_shards=sum(shard for shard, _ in members),
        timeout=rng.choice((2.0, 4.0)),
        recovery_timeout=RECOVERY_TIMEOUT,
    )
    faults = _draw_faults(rng, len(members), spec.timeout)
    long = any(fault.seconds >= spec.timeout for fault in faults)
    work = MAX_WORK if long else rng.choice((0.005, 0.05, MAX_WORK))
    steps = spec.epochs * examples / batch
    max_duration = 0.2 + steps * work / 2 / (1 if consistency == "bsp" else workers)
    faults = [fault._replace(at=fault.at * max_duration) for fault in faults]
    return Scenario(
        tuple(members),
        spec,
        work,
        rng.choice((0.0, 0.02, 0.1)),
        rng.choice((0.0, 0.0, 0.003)),
        rng.choice((0.2, 1.0)),
        tuple(sorted(faults, key=lambda fault: fault.at)),
        rng.choice((1, 2, 2, 3)),
    )


def _draw_lone_peer(rng: Random) -> Scenario:
    """Draw a BSP run with short steps on one peer. A second peer joins, and is drained or crashes."""
    scenario = _draw_scenario(rng)
    second = rng.choice(((True, True), (True, False), (False, True)))
    microbatches = rng.choice((1, 2, 3, 5))
    joins_at = rng.uniform(1.0, 2.0)
    table = scenario.spec.table.model_copy(
        update={"consistency": "bsp", "microbatches": microbatches}
    )
    changes = {
        "table": table,
        "elastic_microbatches": microbatches == 1,
        "epochs": 160 * scenario.spec.batch_size // scenario.spec.examples,
        "validation_examples": rng.choice((0, 16)),
        "min_workers": 1,
        "min_shards": 1,
    }
    leaves_at = joins_at + rng.uniform(0.3, 2.0)
    drains = second[0] and rng.random() < 0.5
    crash = Fault("crash", leaves_at, 3.0, rng.choice(("peer-0", "peer-1", "peer-1")), "host")
    return replace(
        scenario,
        members=((True, True), second),
        spec=_with_state(rng, scenario.spec.model_copy(update=changes)),
        work=0.08 / microbatches,
        faults=() if drains else (crash,),
        joins=((joins_at, "peer-1"),),
        drains=((leaves_at, "peer-1"),) if drains else (),
        hosts=draw_hosts(rng, 2),
        limits=(SMALL_EVAL_RANGES,)
        if changes["validation_examples"] and rng.random() < 0.5
        else (),
    )


def _draw_faults(rng: Random, members: int, timeout: float) -> list[Fault]:
    """Sample faults, with ``at`` as a fraction of the run; some are correlated in time."""
    names = ["host", *(f"peer-{index}" for index in range(members))]
    faults: list[Fault] = []
    for _ in range(rng.choice((0, 1, 1, 2, 2, 3, 4))):
        at = rng.choice((0.0, 1.0, 1.0, 1.0)) * rng.random()
        if faults and rng.random() < CORRELATION:
            at = faults[-1].at + rng.uniform(0.0, MAX_CORRELATED_GAP)
        seconds = rng.choice((0.1, 0.5, 2.0)) * timeout * rng.uniform(0.5, 1.0)
        kind = rng.choice(WEIGHTED_KINDS)
        if kind == "old map" and Random(seconds).random() < 0.5:
            kind = LOST_STATE
        faults.append(Fault(kind, at, seconds, *_two_of(rng, names)))
    return faults


def _two_of(rng: Random, names: list[str]) -> tuple[str, str]:
    first, second = rng.sample(names, 2)
    return first, second
