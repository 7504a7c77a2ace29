"""The CPU time of a cycle, which the other rows hide, because their hosts are slowed down to fit."""

from __future__ import annotations

from scripts.benchmarks.harness.journal import Journal
from scripts.benchmarks.harness.results import Row
from scripts.benchmarks.harness.suite import Settings
from scripts.benchmarks.suites.paced.runs import Hosts, Trainer
from scripts.benchmarks.suites.paced.scenarios import Scenario
from scripts.benchmarks.suites.paced.sides import FIRST_SEED, QUICK_STEPS


async def cpu_row(suite: str, settings: Settings, journal: Journal, scenario: Scenario) -> Row:
    """Compare the CPU time of a worker's cycle with what one host needs for the same examples.

    Ours is that of the whole machine, so it includes the shards and the emulated network.
    """
    workload = scenario.workload
    steps = QUICK_STEPS if settings.quick else workload.needed_steps
    real_host = Hosts((1.0,), scenario.hosts.rate, pace=None)
    async with Trainer(settings, journal, workload, real_host) as trainer:
        alone = await trainer.alone(steps, FIRST_SEED)
    async with Trainer(settings, journal, workload, scenario.hosts) as trainer:
        together = await trainer.together(1.0, steps, FIRST_SEED)
    ours = 1e3 * together["cpu"] * len(settings.cores) * together["seconds"] / together["cycles"]
    other = 1e3 * alone["seconds"] / together["cycles"]
    return Row(suite, scenario.name, ours, other, "one host", "ms", other / ours, (other / ours,))
