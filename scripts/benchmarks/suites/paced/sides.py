"""One side of a comparison: its time to the quality for each seed."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable

from scripts.benchmarks.harness.journal import Record
from scripts.benchmarks.harness.suite import Settings
from scripts.benchmarks.suites.paced.search import Outcome, grid_steps, time_to_quality
from scripts.benchmarks.suites.paced.workloads import Goal

SEEDS = 3
FIRST_SEED = 1
MANY_HOSTS = 16
"""From this many hosts on, a case has one seed, because it takes so long."""
QUICK_STEPS = 40
"""With ``--quick``, each side has one run of this length, whatever its quality."""


def seeds_for(settings: Settings, hosts: int) -> range:
    """Return the seeds of a case with this many ``hosts``."""
    count = 1 if hosts >= MANY_HOSTS else settings.rounds_or(SEEDS, quick=1)
    return range(FIRST_SEED, FIRST_SEED + count)


class Side:
    """The runs of one host, or of several, in one scenario.

    Args:
        train: Returns the record of a run, given its steps and its seed.
        goal: The quality to reach.
        first: The index of the length at which each search starts.
        quick: Whether this is a smoke test.

    Attributes:
        times: The seconds to the quality, for each seed so far.
        records: The runs of all searches so far.
    """

    def __init__(
        self, train: Callable[[int, int], Awaitable[Record]], goal: Goal, first: int, *, quick: bool
    ) -> None:
        self._train = train
        self._goal = goal
        self._first = first
        self._quick = quick
        self.times: list[float] = []
        self.records: list[Record] = []

    async def search(self, seed: int, limit: float = math.inf) -> str:
        """Add the time to the quality for a seed, and return a description of its runs.

        ``limit`` is as for `time_to_quality`.
        """
        runs = []

        async def train(index: int) -> Outcome:
            record, outcome = await self._run(index, seed)
            self.records.append(record)
            runs.append(
                f"{outcome.loss:.4f} in {self._steps(index):,} steps and {outcome.seconds:.1f} s"
            )
            return outcome

        if self._quick:
            seconds = (await train(self._first)).seconds
        else:
            seconds = await time_to_quality(train, self._goal.quality, self._first, limit)
        self.times.append(seconds)
        missed = "NEVER" if math.isinf(limit) else f"not within {limit:.1f} s"
        arrival = f"{seconds:.1f} s" if math.isfinite(seconds) else missed
        return f"{arrival} ({'; '.join(runs)})"

    def _steps(self, index: int) -> int:
        """Return the length of the run at an index of the grid."""
        return QUICK_STEPS if self._quick else grid_steps(self._goal.needed_steps, index)

    async def _run(self, index: int, seed: int) -> tuple[Record, Outcome]:
        """Train the run at an index of the grid."""
        record = await self._train(self._steps(index), seed)
        loss = record[self._goal.metric]
        return record, Outcome(record["seconds"], math.inf if loss is None else loss)
