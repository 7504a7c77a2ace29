"""The steady-state throughput of two peers on each manager, against two local peers."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager
from pathlib import Path
from tempfile import TemporaryDirectory

from scripts.benchmarks.harness.commands import Command, running
from scripts.benchmarks.harness.comparison import Pairing, compare_pairings
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case
from scripts.benchmarks.harness.suite import Settings
from scripts.benchmarks.suites.jobs import PEERS, Job, prepare_jobs
from scripts.benchmarks.suites.managers.commands import ON_MANAGER, is_available, on_manager
from scripts.benchmarks.suites.steady_run import Period, Periods, SteadyRun

ROUNDS = 3
BATCH = 1024
"""LeNet computes such a batch for about 0.3 s, so that a step's fixed cost of 8 ms is small."""
PERIODS = Periods(warmup=Period(2.0, 3), window=Period(8.0, 16))
CASES = {
    manager: Case(f"throughput/{manager}", "examples/s", 1.0, target=0.9)
    for manager in ("ray", "spark", "slurm")
}


async def run(settings: Settings, reporter: Reporter) -> None:
    """Measure every manager and the local peers once per round."""
    managers = [
        name for name in CASES if reporter.selects(CASES[name]) and is_available(name, reporter)
    ]
    if not managers:
        return
    cores = tuple(dict.fromkeys(settings.pair))
    reporter.note(f"throughput: LeNet, batch {BATCH}, {PEERS} peers of one thread")
    reporter.note(f"these runs are {PERIODS.under(settings)}")
    with TemporaryDirectory(prefix="bench-") as name:
        _, lenet, _ = prepare_jobs(Path(name), settings, reporter)
        keys = {"train.batch_size": BATCH, "train.learning_rate": 0.01}
        job = lenet.with_keys({**keys, "cluster.peers": PEERS, "device.cores": 1})
        local = SteadyRun(settings, cores, job, PERIODS)
        pairings = [
            Pairing(CASES[name], ManagedRun(name, settings, cores, job), "local", local)
            for name in managers
        ]
        await compare_pairings(reporter, "managers", pairings, settings.rounds_or(ROUNDS, quick=1))


class ManagedRun(SteadyRun):
    """A `SteadyRun` that starts a cluster manager per round, so that none idles beside a run."""

    def __init__(self, manager: str, settings: Settings, cores: tuple[int, ...], job: Job) -> None:
        super().__init__(settings, cores, job, PERIODS)
        self._manager = manager

    def _start(self) -> AbstractAsyncContextManager[Command]:
        command = on_manager(self._manager, *self._job.command(ON_MANAGER))
        return running(command, self._cores, graceful=True)
