"""Generates the cluster, the script and the faults of a seed of ``simulate --scripts``."""

from __future__ import annotations

from dataclasses import dataclass, fields, replace
from random import Random
from typing import Literal, NamedTuple, get_args

from nodes.frameworks.description import Description
from nodes.frameworks.messages import CommitState, RegisterState
from nodes.frameworks.project.messages import ReturnFiles
from nodes.frameworks.settings import ScriptConfig
from paramserver.config.spec.rows import RowsSpec, SparseOptimizer
from paramserver.files.messages import WriteBlobs
from paramserver.scheduler.messages import Place
from paramserver_kernels.codec import CodecName
from tests.harness.simulation.faults import KINDS, TERMINATE, Fault
from tests.harness.simulation.scenario import RECOVERY_TIMEOUT
from tests.harness.simulation.training import MAX_RESTARTS

RUN = "run"
SCRIPT = "train.py"
SHARD = (True, False)
WORKER = (False, True)
MAIN = "the main worker"
OTHERS = "the other workers"
EXAMPLES = 12
STEPS_PER_EPOCH = 4
MUCH_LATER = 1.2 * RECOVERY_TIMEOUT
"""The seconds after which a replacement comes too late to be the new main worker."""
FAULT_KINDS = (*KINDS, *["crash"] * 6, "freeze", "partition", TERMINATE, TERMINATE)
CODECS: tuple[CodecName, ...] = ("int4", "top_k", "int8", "bf16")
MID_EPOCH: tuple[Place, ...] = ("step", "loop_end")
ALWAYS: tuple[Place, ...] = (*MID_EPOCH, "epoch_start")
Route = Literal["step", "epoch_start", "second_preview", "falls_behind"]
ROUTES: tuple[Route, ...] = ("step", "step", "step", *get_args(Route))
LIMITS = (
    ("paramserver.files.messages.CHUNK_SIZE", 32),
    ("nodes.frameworks.worker.cluster_group.WAKE_SIZE", 8),
    ("nodes.frameworks.member.layout.CHUNK_OVERHEAD", 10),
    ("nodes.frameworks.member.layout.MIN_SPREAD_BYTES", 200),
    ("paramserver.shard.reducer.service.MAX_INLINE_SIZE", 20),
    ("nodes.frameworks.member.collective.GATHER_ROOM", 150),
    ("paramserver.training.traffic.MIN_CHUNK_SIZE", 16),
    ("paramserver.training.traffic.MAX_OPEN_CHUNKS", 3),
    ("paramserver.training.traffic.ROUNDS", 1),
)
"""Small limits. With the last two, a worker that gets no replies would not reach every chunk."""
SMALL_WINDOW = ("nodes.frameworks.member.totals.WINDOW_SIZE", 200)
"""The limit with which the collectives of mixed types, and the compressed ones, are large."""


HangPlace = Literal["set-up", "optimizer", "validation", "saving", "end"]
SHORT_PROGRESS_TIMEOUT = 12.0


class HostLoss(NamedTuple):
    """The loss of the shards and workers of ``hosts``, ``delay`` seconds after ``step`` has begun.

    They lose power if ``is_silent``, and are killed otherwise. They come back after ``seconds``, or
    with None only if no other host is left. If ``only`` is `SHARD` or `WORKER`, each host loses just
    one such process.
    """

    step: int
    delay: float
    hosts: tuple[str, ...]
    is_silent: bool
    seconds: float | None = None
    only: tuple[bool, bool] | None = None


@dataclass(frozen=True, slots=True)
class ScriptScenario:
    """A cluster, a script and its faults; the fields are those of `Scenario`.

    Attributes:
        members: `SHARD` or `WORKER` for each peer. A script's shards are processes of their own.
        steps: The script's steps.
        microbatches: The microbatches of a step, or None if they follow the workers.
        in_place: True if all workers see the driver's disk. Otherwise each has a working copy.
        has_rows: True if the script has a sparse table.
        mixes_types: True if each step also adds up 16-bit arrays.
        uses_main: True if the script has code under ``is_main``, which writes a file.
        claims_main: True if it asks before ``prepare`` whether it is the main worker.
        kills_claimant: True if the first worker that is granted that claim dies in its set-up.
        kills_source_at: The first worker that serves this range of a state dies as it does so.
        firewall: What happens to connections between workers, if they are not allowed.
        deposes_main_in: The step from which the main worker may freeze; see `Deposition`.
        deposed_before: The request before which it freezes.
        wakes_at_end: True if it wakes up at the last checkpoint, instead of at the next one.
        losses: The losses of whole hosts, in the order of their steps.
        interrupts: The step in which a shard dies when only some members have its totals.
        kills_last_main: True if the main worker dies in the code that only it runs at the end.
        seek: The seconds that a joining or resumed worker needs for each batch that it skips.
        route: How a newcomer gets from its first preview to the members.
        spoiled: The places at which a joining worker gets wrong weights.
        main_setup: True if the script asks in its set-up whether it is the main worker.
        waits_for_main: The setting ``wait_for_main``.
        kills_main_in: The step in which the main worker dies.
        replaced_after: The seconds after which that worker is replaced.
        orphans_newcomer: True if all other workers die as the first spoiled worker joins.
        rolls_back_in: The step in which the workers return to the last checkpoint, once.
        has_barriers: True if the workers read the main worker's files after a barrier in each step.
        spares: The steps in which the spares change, each with the new ones. `MAIN` stands for the
            main worker, and `OTHERS` for all other workers.
        switches_at_once: True if spares leave at the boundary that announces it, as with local steps.
        streams: True if a sum goes on in the background during each step, and the boundaries that no
            worker asks for are left out, as with local steps.
        hangs_in: Where the main worker hangs, or in the set-up any worker.
        hangs: How often that happens.
    """

    members: tuple[tuple[bool, bool], ...]
    steps: int
    work: float
    seed: int = 0
    microbatches: int | None = 2
    codec: CodecName | None = None
    min_workers: int = 1
    timeout: float = 2.0
    recovery_timeout: float = RECOVERY_TIMEOUT
    in_place: bool = True
    has_rows: bool = False
    uses_main: bool = True
    claims_main: bool = False
    kills_claimant: bool = False
    kills_source_at: int | None = None
    firewall: Literal["refuse", "drop"] | None = None
    deposes_main_in: int | None = None
    deposed_before: type = RegisterState
    wakes_at_end: bool = False
    losses: tuple[HostLoss, ...] = ()
    speeds: tuple[int, ...] = ()
    slow: float = 0.0
    lossy: float = 0.0
    replicas: int = 2
    faults: tuple[Fault, ...] = ()
    joins: tuple[tuple[float, str], ...] = ()
    stops_after: int | None = None
    interrupts: int | None = None
    kills_last_main: bool = False
    mixes_types: bool = False
    limits: tuple[tuple[str, int], ...] = LIMITS
    hosts: tuple[str, ...] = ()
    seek: float = 0.0
    route: Route = "step"
    spoiled: tuple[Place, ...] = ()
    main_setup: bool = False
    waits_for_main: bool = True
    kills_main_in: int | None = None
    replaced_after: float = 0.5
    orphans_newcomer: bool = False
    rolls_back_in: int | None = None
    has_barriers: bool = False
    spares: tuple[tuple[int, tuple[str, ...]], ...] = ()
    switches_at_once: bool = False
    streams: bool = False
    hangs_in: HangPlace | None = None
    hangs: int = 1
    progress_timeout: float = 1800.0

    @classmethod
    def generate(cls, seed: int) -> ScriptScenario:
        """Generate the scenario of a seed."""
        rng = Random(seed)
        if seed % 3 == 2:
            scenario = cls._with_host_losses(seed, rng)
        else:
            scenario = cls._with_random_faults(seed, rng)._with_transfers_and_claims(rng)
        if seed % 2 == 1:
            scenario = scenario._with_shared_hosts(Random(f"hosts {seed}"))
        if seed % 5 == 1:
            scenario = replace(scenario, mixes_types=True, limits=(*scenario.limits, SMALL_WINDOW))
        if seed % 7 < 3 and scenario.members.count(WORKER) > 1:
            scenario = scenario._with_spares(rng)
        # The invariants of host losses take every worker on the other hosts for healthy.
        if seed % 13 in (4, 5) and not scenario.losses:
            place = rng.choice(get_args(HangPlace))
            scenario = replace(scenario, hangs_in=place, progress_timeout=SHORT_PROGRESS_TIMEOUT)
        return replace(scenario, streams=seed % 17 in (9, 15))

    def _with_shared_hosts(self, rng: Random) -> ScriptScenario:
        """Put several workers on a host, so that their chunks pass through aggregators."""
        if not self.losses:
            shards = self.members.count(SHARD)
            places = [rng.randrange(2) for _ in self.members[shards:]]
            hosts = [f"host-{index}" for index in (*range(shards), *places)]
            # With these, a host still has an aggregator when the interruption has killed one.
            further = ("host-0", "host-1") if self.interrupts else ()
            members = (*self.members, *[SHARD] * len(further))
            return replace(self, members=members, hosts=(*hosts, *further))
        added = [*[WORKER] * rng.choice((1, 2, 3)), *[SHARD] * rng.randrange(2)]
        workers = self.members.count(WORKER) + added.count(WORKER)
        kinds = (None, SHARD, WORKER)
        return replace(
            self,
            members=(*self.members, *added),
            hosts=(*self.hosts, *(f"host-{rng.randrange(2)}" for _ in added)),
            microbatches=self.microbatches and rng.choice((workers, workers + 1)),
            min_workers=self.min_workers + added.count(WORKER),
            losses=tuple(loss._replace(only=rng.choice(kinds)) for loss in self.losses),
        )

    def _with_spares(self, rng: Random) -> ScriptScenario:
        """Set random workers aside and recall them, in a run that lasts long enough for that."""
        steps = 3 * STEPS_PER_EPOCH
        names = [f"peer-{index}" for index, one in enumerate(self.members) if one == WORKER]
        spares = []
        for step in (rng.randrange(2), *sorted(rng.sample(range(2, steps), 2))):
            some = tuple(rng.sample(names, rng.randrange(len(names))))
            spares.append((step, rng.choice(((MAIN,), (OTHERS,), some, some))))
        scenario = replace(self, steps=steps, work=max(self.work, 0.05), spares=tuple(spares))
        return replace(scenario, switches_at_once=rng.random() < 0.5)

    @classmethod
    def _with_host_losses(cls, seed: int, rng: Random) -> ScriptScenario:
        """Generate hosts with a shard and a worker each, of which any subset is lost once or twice."""
        count = rng.choice((2, 3, 3, 4, 4))
        hosts = [f"host-{index}" for index in range(count)]
        steps = 2 * STEPS_PER_EPOCH
        work = rng.choice((0.02, 0.2))
        late = rng.choice((0, 0, 1, count - 1))
        arrival = rng.uniform(0.2, 0.5 + steps * work / 2)
        losses = [
            HostLoss(
                step,
                round(rng.uniform(0.0, work), 3),
                tuple(
                    sorted(rng.sample(hosts, rng.choice((*range(1, count), *range(1, count + 1)))))
                ),
                is_silent=rng.random() < 0.5,
                seconds=rng.choice((None, None, 0.2, 3.0)),
            )
            for step in sorted(rng.choices(range(1, steps), k=rng.choice((1, 1, 2))))
        ]
        return cls(
            (SHARD, WORKER) * count,
            steps,
            work,
            seed,
            microbatches=rng.choice((None, count, count + 1)),
            min_workers=count - late,
            in_place=rng.random() < 0.2,
            has_rows=rng.random() < 0.2,
            uses_main=rng.random() < 0.2,
            losses=tuple(losses),
            slow=rng.choice((0.0, 0.02)),
            joins=tuple((arrival, f"peer-{i}") for i in range(2 * (count - late), 2 * count)),
            hosts=tuple(sorted(2 * hosts)),
        )

    def _with_transfers_and_claims(self, rng: Random) -> ScriptScenario:
        """Add concurrent joins, faults of the state's transfer, and faults of the main role."""
        scenario = self
        if self.joins and rng.random() < 0.6:
            arrival = self.joins[0][0]
            others = range(self.members.count(SHARD) + 1, len(self.members))
            joins = tuple((arrival, f"peer-{index}") for index in others)
            scenario = replace(scenario, joins=joins, min_workers=1)
        if not self.in_place:
            scenario = replace(
                scenario,
                hosts=tuple(f"host-{index}" for index in range(len(self.members))),
                kills_source_at=rng.randrange(2) if rng.random() < 0.25 else None,
                firewall=rng.choice((None, None, None, None, "refuse", "drop")),
            )
        if rng.random() < 0.25:
            scenario = replace(scenario, claims_main=True, kills_claimant=rng.random() < 0.3)
        elif self.members.count(WORKER) > 1 and not self.main_setup and rng.random() < 0.4:
            requests: list[type] = [RegisterState, RegisterState, CommitState]
            if not self.in_place:
                requests += [ReturnFiles, ReturnFiles, WriteBlobs]
            scenario = replace(
                scenario,
                work=0.2,
                deposes_main_in=rng.randrange(1, 3),
                deposed_before=rng.choice(requests),
                wakes_at_end=rng.random() < 0.5,
            )
        has_barriers = not self.in_place and self.seed % 2 == 0
        return replace(scenario, has_rows=rng.random() < 0.08, has_barriers=has_barriers)

    @classmethod
    def _with_random_faults(cls, seed: int, rng: Random) -> ScriptScenario:
        members = [SHARD] * rng.choice((1, 2, 2, 2)) + [WORKER] * rng.choice((1, 2, 2, 3, 3, 4))
        names = [f"peer-{index}" for index in range(len(members))]
        workers = names[members.count(SHARD) :]
        steps = rng.choice((4, 4, 8))
        work = rng.choice((0.005, 0.05, 0.2))
        timeout = rng.choice((2.0, 4.0))
        duration = 0.6 + steps * (work + 0.03)
        late = [name for name in workers[1:] if rng.random() < 0.25]
        faults: list[Fault] = []
        for _ in range(rng.choice((0, 1, 1, 2, 2, 3))):
            at = rng.uniform(0.1, duration)
            if faults and rng.random() < 0.4:
                at = faults[-1].at + rng.uniform(0.0, 0.1)
            seconds = rng.choice((0.1, 0.5, 2.0)) * timeout * rng.uniform(0.5, 1.0)
            kind = rng.choice(FAULT_KINDS)
            target, other = rng.sample(["host", *names], 2)
            target = other if kind == TERMINATE and target == "host" else target
            faults.append(Fault(kind, at, seconds, target, other))
        if rng.random() < 0.1:  # all workers die, or leave
            kind = rng.choice(("crash", TERMINATE))
            at = rng.uniform(0.1, duration)
            faults += [Fault(kind, at, rng.uniform(0.1, 2.0), name, name) for name in workers]
        interrupts = rng.randrange(1, steps) if rng.random() < 0.25 else None
        scenario = cls(
            tuple(members),
            steps,
            work,
            seed,
            microbatches=rng.randint(1, len(workers) + 2) if rng.random() < 0.7 else None,
            codec=CODECS[seed // 4 % len(CODECS)] if seed % 4 == 3 else None,
            min_workers=rng.randint(1, len(workers) - len(late)),
            timeout=timeout,
            seek=work * (0.0, 0.1, 0.5)[seed // 3 % 3],
            route=ROUTES[seed % len(ROUTES)],
            in_place=rng.random() < 0.4,
            speeds=tuple(rng.choice((1, 1, 3)) for _ in members),
            slow=rng.choice((0.0, 0.02, 0.1)),
            lossy=rng.choice((0.0, 0.0, 0.003)),
            replicas=rng.choice((1, 2, 2, 3)),
            faults=tuple(sorted(faults, key=lambda fault: fault.at)),
            joins=tuple((rng.uniform(0.2, duration), name) for name in late),
            stops_after=rng.randrange(steps) if rng.random() < 0.1 else None,
            interrupts=interrupts,
            kills_last_main=rng.random() < 0.05,
            limits=LIMITS if interrupts is None else LIMITS[:-2],
        )
        return scenario._with_newcomers(rng) if rng.random() < 0.5 else scenario

    def _with_newcomers(self, rng: Random) -> ScriptScenario:
        """Add failed admissions, new main workers and rollbacks, if the run lasts long enough."""
        steps = 3 * STEPS_PER_EPOCH
        has_survivor = self.members.count(WORKER) > 1
        return replace(
            self,
            steps=steps,
            work=max(self.work, rng.choice((0.05, 0.2))),
            spoiled=rng.choice(((), MID_EPOCH, ALWAYS)),
            main_setup=rng.random() < 0.6,
            waits_for_main=self.seed % 5 > 0,
            kills_main_in=rng.choice((None, 1, 2, rng.randrange(steps))),
            replaced_after=MUCH_LATER if has_survivor and rng.random() < 0.3 else 0.1,
            rolls_back_in=rng.randrange(steps) if rng.random() < 0.2 else None,
            orphans_newcomer=rng.random() < 0.2,
        )

    def settings(self) -> ScriptConfig:
        """Return the settings of ``paramserver run``."""
        density = {"top_k_density": 0.1} if self.codec == "top_k" else {}
        return ScriptConfig.model_validate(
            {
                "seed": self.seed,
                "wait_for_main": self.waits_for_main,
                "lossless_compression": self.seed // 2 % 2 == 0,
                "train": {
                    "microbatches": self.microbatches,
                    "compression": self.codec,
                    **density,
                    "max_restarts": MAX_RESTARTS,
                },
                "cluster": {
                    "timeout": self.timeout,
                    "recovery_timeout": self.recovery_timeout,
                    "progress_timeout": self.progress_timeout,
                    "replicas": self.replicas,
                    "min_in_use": 1024,
                },
                "checkpoint": {"every": 0.3, "keep": 2},
                "project": {"in_place": self.in_place},
            }
        )

    def description(self) -> Description:
        """Return what the script tells the driver in ``prepare``."""
        if not self.has_rows:
            return Description(framework="simulation")
        optimizer = SparseOptimizer(name="sgd", learning_rate=1.0)
        rows = RowsSpec(dim=1, optimizer=optimizer, init_scale=0.0)
        return Description(framework="simulation", rows={"counts": rows}, row_slices=2)

    def __str__(self) -> str:
        roles = "".join("s" if member == SHARD else "w" for member in self.members)
        settings = [
            f"{field.name} {getattr(self, field.name)}"
            for field in fields(self)
            if field.name not in ("members", "seed", "faults", "limits", "hosts")
            and getattr(self, field.name) != field.default
        ]
        return f"script {roles}, {', '.join(settings)}: {'; '.join(map(str, self.faults))}"
