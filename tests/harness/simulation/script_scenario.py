"""Generates the cluster, the script and the faults of a seed of ``simulate --scripts``."""

from __future__ import annotations

from dataclasses import dataclass, replace
from random import Random

from paramserver.config.spec.run import ScriptRunSpec
from paramserver.config.spec.slicing import MIN_SLICE_BYTES
from paramserver.config.spec.table import Compression, TableSpec
from paramserver.scheduler.messages import Place
from paramserver_kernels.codec import CodecName
from tests.harness.simulation.faults import KINDS, TERMINATE, Fault
from tests.harness.simulation.scenario import RECOVERY_TIMEOUT

EXAMPLES, STEPS_PER_EPOCH = 12, 4
MUCH_LATER = 1.2 * RECOVERY_TIMEOUT
"""The seconds after which a replacement comes too late to be the successor of the main worker."""
FAULT_KINDS = (*KINDS, *["crash"] * 6, "freeze", "partition", TERMINATE, TERMINATE)
CODECS: tuple[CodecName, ...] = ("int4", "top_k", "int8", "bf16")
MID_EPOCH: tuple[Place, ...] = ("step", "loop_end")
ALWAYS: tuple[Place, ...] = (*MID_EPOCH, "epoch_start")
LIMITS = (
    ("paramserver.training.replica.layout.CHUNK_OVERHEAD", 10),
    ("paramserver.shard.reducer.service.MAX_INLINE_SIZE", 20),
    ("paramserver.shard.reducer.service.MAX_INLINE_BYTES", 150),
    ("paramserver.training.replica.collective.MAX_POLLS", 3),
    ("paramserver.training.replica.collective.MAX_UPLOADS", 2),
)
"""Small limits. With the last two, a worker that gets no replies would not reach every chunk."""


@dataclass(frozen=True, slots=True)
class ScriptScenario:
    """A cluster, a script and its faults; the fields are those of `Scenario`.

    Attributes:
        steps: The script's steps.
        interrupts: The step in which a shard dies when only some replicas have its totals.
        kills_last_main: True if the main worker dies in the code that only it runs at the end.
        spoiled: The places at which a joining worker gets wrong weights.
        main_setup: True if the script asks in its set-up whether it is the main worker.
        kills_main_in: The step in which the main worker dies.
        replaced_after: The seconds after which that worker is replaced.
        orphans_newcomer: True if all other workers die as the first spoiled worker joins.
        rolls_back_in: The step in which the workers return to the last checkpoint, once.
    """

    members: tuple[tuple[bool, bool], ...]
    spec: ScriptRunSpec
    steps: int
    work: float
    speeds: tuple[int, ...] = ()
    slow: float = 0.0
    lossy: float = 0.0
    replicas: int = 2
    faults: tuple[Fault, ...] = ()
    joins: tuple[tuple[float, str], ...] = ()
    stops_after: int | None = None
    interrupts: int | None = None
    kills_last_main: bool = False
    limits: tuple[tuple[str, int], ...] = LIMITS
    hosts: tuple[str, ...] = ()
    spoiled: tuple[Place, ...] = ()
    main_setup: bool = False
    kills_main_in: int | None = None
    replaced_after: float = 0.5
    orphans_newcomer: bool = False
    rolls_back_in: int | None = None

    @classmethod
    def generate(cls, seed: int) -> ScriptScenario:
        """Generate the scenario of a seed."""
        rng = Random(seed)
        members = [(True, rng.random() < 0.3) for _ in range(rng.choice((1, 2, 2, 2)))]
        members += [(False, True)] * rng.choice((1, 2, 2, 3))
        names = [f"peer-{index}" for index in range(len(members))]
        workers = [name for name, (_, worker) in zip(names, members, strict=True) if worker]
        steps, work = rng.choice((4, 4, 8)), rng.choice((0.005, 0.05, 0.2))
        timeout, duration = rng.choice((2.0, 4.0)), 0.3 + steps * (work + 0.03)
        late = [name for name in workers[1:] if name != names[0] and rng.random() < 0.25]
        faults: list[Fault] = []
        for _ in range(rng.choice((0, 1, 1, 2, 2, 3))):
            at = rng.uniform(0.1, duration)
            if faults and rng.random() < 0.4:
                at = faults[-1].at + rng.uniform(0.0, 0.1)
            seconds = rng.choice((0.1, 0.5, 2.0)) * timeout * rng.uniform(0.5, 1.0)
            kind, (target, other) = rng.choice(FAULT_KINDS), rng.sample(["host", *names], 2)
            target = other if kind == TERMINATE and target == "host" else target
            faults.append(Fault(kind, at, seconds, target, other))
        if rng.random() < 0.1:  # all workers die, or leave
            kind, at = rng.choice(("crash", TERMINATE)), rng.uniform(0.1, duration)
            faults += [Fault(kind, at, rng.uniform(0.1, 2.0), name, name) for name in workers]
        spec = script_spec(
            rng.randint(1, len(workers) + 2),
            CODECS[seed // 4 % len(CODECS)] if seed % 4 == 3 else None,
            seed=seed,
            elastic_microbatches=rng.random() < 0.3,
            min_workers=rng.randint(1, len(workers) - len(late)),
            min_shards=sum(
                shard and name not in late for name, (shard, _) in zip(names, members, strict=True)
            ),
            timeout=timeout,
        )
        interrupts = rng.randrange(1, steps) if rng.random() < 0.25 else None
        scenario = cls(
            tuple(members),
            spec,
            steps,
            work,
            tuple(rng.choice((1, 1, 3)) for _ in members),
            rng.choice((0.0, 0.02, 0.1)),
            rng.choice((0.0, 0.0, 0.003)),
            rng.choice((1, 2, 2, 3)),
            tuple(sorted(faults, key=lambda fault: fault.at)),
            tuple((rng.uniform(0.2, duration), name) for name in late),
            rng.randrange(steps) if rng.random() < 0.1 else None,
            interrupts,
            rng.random() < 0.05,
            LIMITS if interrupts is None else LIMITS[:-2],
        )
        return scenario._with_newcomers(rng) if rng.random() < 0.5 else scenario

    def _with_newcomers(self, rng: Random) -> ScriptScenario:
        """Add failed admissions, successors and rollbacks, in a run that lasts long enough for them."""
        steps = 3 * STEPS_PER_EPOCH
        has_survivor = (True, True) not in self.members and self.members.count((False, True)) > 1
        return replace(
            self,
            steps=steps,
            work=max(self.work, rng.choice((0.05, 0.2))),
            spoiled=rng.choice(((), MID_EPOCH, ALWAYS)),
            main_setup=rng.random() < 0.6,
            kills_main_in=rng.choice((None, 1, 2, rng.randrange(steps))),
            replaced_after=MUCH_LATER if has_survivor and rng.random() < 0.3 else 0.1,
            rolls_back_in=rng.randrange(steps) if rng.random() < 0.2 else None,
            orphans_newcomer=rng.random() < 0.2,
        )

    def __str__(self) -> str:
        roles = "".join({(1, 1): "b", (1, 0): "s", (0, 1): "w"}[member] for member in self.members)
        return (
            f"script {roles}, {self.steps} steps of {self.spec.microbatches} microbatches, "
            f"timeout {self.spec.timeout}, work {self.work}, {self.replicas} replicas, slow "
            f"{self.slow}, lossy {self.lossy}, stops after {self.stops_after}, interrupts "
            f"{self.interrupts}, joins {self.joins}, spoiled {self.spoiled}, main set-up "
            f"{self.main_setup}, kills main in {self.kills_main_in}, rolls back in "
            f"{self.rolls_back_in}: {'; '.join(map(str, self.faults))}"
        )


def script_spec(
    microbatches: int, codec: CodecName | None = None, **settings: object
) -> ScriptRunSpec:
    """Return the specification of a script's run."""
    table = TableSpec(
        size=MIN_SLICE_BYTES,
        consistency="bsp",
        microbatches=microbatches,
        min_slice_bytes=MIN_SLICE_BYTES,
        compression=codec and Compression(codec=codec, density=0.1),
    )
    fixed = {
        "name": "run",
        "microbatches": microbatches,
        "compression": table.compression,
        "table": table,
    }
    return ScriptRunSpec.model_validate({**fixed, "recovery_timeout": RECOVERY_TIMEOUT, **settings})
