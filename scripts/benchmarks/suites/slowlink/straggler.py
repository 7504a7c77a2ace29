"""What one slow worker costs the others in DiLoCo, with emulated devices on loopback."""

from __future__ import annotations

import time
from dataclasses import asdict, dataclass
from functools import partial

from nodes.run.settings import DilocoConfig
from paramserver.config.spec.run import TableRunSpec
from paramserver.config.spec.slicing import MIN_SLICE_BYTES
from paramserver.config.spec.table import TableSpec
from paramserver.errors import NotReady
from scripts.benchmarks.harness.journal import Record
from scripts.benchmarks.harness.results import Case
from scripts.benchmarks.suites.scaling.emulated import Cluster, Scenario
from scripts.benchmarks.suites.scaling.emulated_task import (
    UNIT_EXAMPLES,
    UNIT_SECONDS,
    EmulatedTask,
)
from scripts.benchmarks.suites.slowlink.runner import Runner
from scripts.benchmarks.suites.slowlink.settings import (
    QUICK_LOCAL_STEPS,
    STRAGGLER_LOCAL_STEPS,
    STRAGGLER_SPEED,
    STRAGGLER_STEP_SECONDS,
    STRAGGLER_TARGET,
    STRAGGLER_WORKERS,
)
from scripts.benchmarks.suites.steady_run import Period

CASE = Case("straggler", "steps/s", 1.0, target=STRAGGLER_TARGET)
WARMUP_ROUNDS = 1
"""The rounds before the measurement.

A round is the time that a fast worker computes between two synchronizations of a weight.
"""
TIMED_ROUNDS = 4
"""The rounds over which the speed is measured."""


@dataclass(frozen=True)
class EmulatedDiloco(EmulatedTask):
    """An `EmulatedTask` in the mode "diloco", with its default settings."""

    local_steps: int = 1

    def spec(self, name: str, workers: int, microbatches: int | None) -> TableRunSpec:
        """Describe the run."""
        plain = super().spec(name, workers, microbatches)
        config = DilocoConfig()
        table = TableSpec(
            size=self.weights,
            optimizer=config.build_optimizer(),
            consistency="asp",
            min_slice_bytes=MIN_SLICE_BYTES,
        )
        return TableRunSpec(
            **plain.model_dump(include={"name", "epochs", "examples", "data_fingerprint"}),
            table=table,
            batch_size=self.batch_size,
            local_steps=self.local_steps,
            local_optimizer=plain.table.optimizer,
            diloco=config.build_spec(),
        )


async def run(runner: Runner) -> None:
    """Compare the steps per second of the workers that are not slowed, with and without it."""
    if not runner.selects(CASE.name):
        return
    batch_size = round(STRAGGLER_STEP_SECONDS / UNIT_SECONDS * UNIT_EXAMPLES)
    local_steps = QUICK_LOCAL_STEPS if runner.settings.quick else STRAGGLER_LOCAL_STEPS
    task = EmulatedDiloco(batch_size, None, local_steps=local_steps)
    records: dict[float, list[Record]] = {STRAGGLER_SPEED: [], 1.0: []}
    async with Cluster(runner.settings) as cluster:
        for seed in runner.seeds:
            runner.reporter.show_progress(CASE.name, seed, len(runner.seeds))
            for speed, rounds in records.items():
                speeds = (*[1.0] * (STRAGGLER_WORKERS - 1), speed)
                description = {"emulated": asdict(task), "speeds": speeds, "round": seed}
                measure = partial(_measure, cluster, task, speeds)
                rounds.append(await runner.record(description, measure))
    runner.reporter.note(
        f"{CASE.name}: all but one of {STRAGGLER_WORKERS} emulated devices, when that one has speed "
        f"{STRAGGLER_SPEED:g}; on loopback"
    )
    slowed, equal = ([record["seconds"] for record in rounds] for rounds in records.values())
    runner.reporter.add_costs(CASE, slowed, equal, "equal")


async def _measure(cluster: Cluster, task: EmulatedDiloco, speeds: tuple[float, ...]) -> Record:
    """Return the seconds per step of all workers but the last, together."""
    await cluster.provide(len(speeds))
    period = task.local_steps * STRAGGLER_STEP_SECONDS
    async with cluster.training(Scenario(speeds, 1), task) as training:
        await training.warm_up(Period(WARMUP_ROUNDS * period, 1))
        start = time.monotonic()
        await training.train_for(Period(TIMED_ROUNDS * period, 1))
        stop = time.monotonic()
        # Steps that were thrown away, or a slow worker that was left out, would flatter the result.
        await training.until(lambda: all(map(training.has_trained, training.names)), "all workers")
        if training.repeated_examples:
            raise NotReady(f"{CASE.name}: {training.repeated_examples:,} examples were repeated")
    steps = sum(start <= at < stop for times in training.worker_steps[:-1] for at in times)
    return {"seconds": (stop - start) / steps}
