"""The steady-state throughput of two peers on each engine, against two local peers."""

from __future__ import annotations

from asyncio.subprocess import Process
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

from scripts.benchmarks.harness.comparison import Pairing, compare_pairings
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case
from scripts.benchmarks.harness.suite import Settings
from scripts.benchmarks.suites.engines.commands import ON_ENGINE, is_available, on_engine
from scripts.benchmarks.suites.steady_run import Job, Period, Periods, SteadyRun
from scripts.benchmarks.suites.training_run import PEERS, data_keys, prepare_data, terminate

ROUNDS = 3
BATCH = 1024
"""LeNet computes such a batch for about 0.3 s, so that a step's fixed cost of 8 ms is small."""
PERIODS = Periods(warmup=Period(2.0, 3), window=Period(8.0, 16))
CASES = {
    engine: Case(f"throughput/{engine}", "examples/s", 1.0, target=0.9)
    for engine in ("ray", "spark", "slurm")
}


async def run(settings: Settings, reporter: Reporter) -> None:
    """Measure every engine and the local peers once per round."""
    engines = [
        name for name in CASES if reporter.selects(CASES[name]) and is_available(name, reporter)
    ]
    if not engines:
        return
    cores = tuple(dict.fromkeys(settings.pair))
    reporter.note(f"throughput: LeNet, batch {BATCH}, {PEERS} peers of one thread")
    reporter.note(f"these runs are {PERIODS.under(settings)}")
    with TemporaryDirectory(prefix="bench-") as name:
        directory = Path(name)
        data, description = prepare_data(directory, quick=settings.quick)
        reporter.note(f"data: {description}")
        keys = {"train.batch_size": BATCH, "train.learning_rate": 0.01}
        job = Job("lenet", {**data_keys(data), **keys, "cluster.peers": PEERS, "device.cores": 1})
        local = SteadyRun(directory, settings, cores, job, PERIODS)
        pairings = [
            Pairing(CASES[name], EngineRun(name, directory, settings, cores, job), "local", local)
            for name in engines
        ]
        await compare_pairings(reporter, "engines", pairings, settings.rounds_or(ROUNDS, quick=1))


class EngineRun(SteadyRun):
    """A `SteadyRun` that starts an engine in every round, so that none idles beside another run."""

    def __init__(
        self, engine: str, directory: Path, settings: Settings, cores: tuple[int, ...], job: Job
    ) -> None:
        super().__init__(directory, settings, cores, job, PERIODS)
        self._engine = engine

    def _command(self, arguments: Sequence[str]) -> list[str]:
        return on_engine(self._engine, "paramserver", *arguments, ON_ENGINE)

    async def _stop(self, process: Process) -> None:
        await terminate(process)
