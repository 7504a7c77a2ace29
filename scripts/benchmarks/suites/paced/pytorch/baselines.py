"""Runs the baselines, one host and DDP, and finds the setting with which DDP is fastest."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import asdict
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory, mkdtemp
from typing import Any

from scripts.benchmarks.harness.commands import RUN_TIMEOUT
from scripts.benchmarks.harness.journal import Journal, Record
from scripts.benchmarks.harness.processes import BenchProcess, Children
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.suite import Settings
from scripts.benchmarks.suites.paced.pytorch.scenarios import (
    DDP_FIRST,
    DDP_SETTINGS,
    DdpSetting,
    Scenario,
    ScriptGoal,
    data_directory,
)
from scripts.benchmarks.suites.paced.search import grid_steps
from scripts.benchmarks.suites.paced.sides import FIRST_SEED, Side
from scripts.benchmarks.suites.paced.slowing import load_awake
from scripts.benchmarks.suites.slowlink.network import Link, Network, equal_links, open_network

FAST_RATE = 1e10
"""The bits per second of the links in a run that is not timed."""
WARM_UP = DdpSetting(4)
"""The untimed run before a task's first timed one, in which PyTorch sets up its kernels."""


class Baselines(AsyncExitStack):
    """Hosts with one process each, which start with the first run that the journal lacks.

    Args:
        settings: The command's options.
        journal: The records so far.
        hosts: Their number.
    """

    def __init__(self, settings: Settings, journal: Journal, hosts: int) -> None:
        super().__init__()
        self._hosts = hosts
        self._settings = settings
        self._journal = journal
        self._directory = self.enter_context(TemporaryDirectory(prefix="bench-"))
        self._started: tuple[Network, list[BenchProcess]] | None = None
        self._warm: set[str] = set()

    async def alone(self, goal: ScriptGoal, steps: int, seed: int) -> Record:
        """Return the ``loss`` of a plain loop, and the ``seconds`` that it takes at the goal's pace."""
        run = {"task": goal.task, "steps": steps, "seed": seed}

        async def measure() -> Record:
            _, ranks = await self._start()
            return await _train(ranks[0], run)

        record = await self._journal.get({**self._describe("alone", timed=False), **run}, measure)
        return {**record, "seconds": steps * goal.pace}

    async def best_ddp(
        self,
        scenario: Scenario,
        slowdown: float,
        reporter: Reporter,
        choices: Mapping[str, DdpSetting] = DDP_SETTINGS,
    ) -> Side:
        """Return the first seed's runs of DDP's best setting in ``choices``, and note how each did.

        Ranks run in lockstep, so what they learn depends on neither pace nor link. A setting's time is
        thus its steps, at full speed, times its seconds per step in a short run on the real hosts.
        The search skips the runs that cannot beat the best setting so far, and assumes that no setting
        needs fewer steps than the goal's ``needed_steps``. ``slowdown`` is that of our side.
        """
        goal = scenario.goal
        slowed = scenario.slowed(slowdown)
        paces = {
            name: await self._step_seconds(slowed, s) / slowdown for name, s in choices.items()
        }
        reporter.note(f"{scenario.name}, DDP: to a held-out loss of {goal.quality:g}")
        sides: dict[str, Side] = {}
        for name, pace in sorted(paces.items(), key=lambda item: item[1]):
            best = min((side.times[0] for side in sides.values()), default=math.inf)
            lengths = [grid_steps(goal.needed_steps, index) for index in range(DDP_FIRST)]
            first = sum(steps * pace < best for steps in lengths)
            if first == 0:
                found = f"slower even if it needed only {lengths[0]:,} steps"
            else:
                learn = partial(self._learn, goal.task, choices[name], pace)
                sides[name] = Side(learn, goal, first, quick=self._settings.quick)
                found = await sides[name].search(FIRST_SEED, limit=best)
            reporter.note(f"  DDP with {name}, {1e3 * pace:.1f} ms per step: {found}")
        winner = min(sides, key=lambda name: sides[name].times[0])
        reporter.note(f"  DDP at its best has {winner}")
        return sides[winner]

    async def _learn(
        self, task: str, setting: DdpSetting, pace: float, steps: int, seed: int
    ) -> Record:
        """Return the ``loss`` of DDP at full speed, and the ``seconds`` at ``pace`` for each step."""
        run = _ddp_run(task, setting, steps, seed)
        measure = partial(self._train_with_ddp, run, FAST_RATE, [0.0] * self._hosts)
        description = {**self._describe("ddp", timed=False), **run, "ranks": self._hosts}
        record = await self._journal.get(description, measure)
        return {**record, "seconds": steps * pace}

    async def _step_seconds(self, scenario: Scenario, setting: DdpSetting) -> float:
        """Return the seconds per step of DDP on a scenario's hosts."""
        goal = scenario.goal
        hosts = scenario.hosts
        # Settings that differ only in their learning rate share this run.
        run = _ddp_run(
            goal.task, setting._replace(rate_factor=1.0), setting.timed_steps, FIRST_SEED
        )

        async def measure() -> Record:
            paces = [goal.pace / speed for speed in hosts.speeds]
            if goal.task not in self._warm:
                self._warm.add(goal.task)
                warm_up = _ddp_run(goal.task, WARM_UP, WARM_UP.timed_steps, FIRST_SEED)
                await self._train_with_ddp(warm_up, FAST_RATE, paces)
            return await self._train_with_ddp(run, hosts.rate, paces, hosts.fixed)

        description = {**self._describe("ddp", timed=True), **run, "hosts": asdict(hosts)}
        record = await self._journal.get(description, measure)
        return float(record["seconds"]) / setting.timed_steps

    def _describe(self, side: str, *, timed: bool) -> dict[str, object]:
        """Return what identifies a run in the journal, apart from what it trains."""
        return {"side": side, "timed": timed, "quick": self._settings.quick}

    async def _train_with_ddp(
        self, run: Record, rate: float, paces: Sequence[float], fixed: float = 0.0
    ) -> Record:
        """Train on all hosts, with links of ``rate`` bits per second; return the first one's result."""
        network, ranks = await self._start()
        await asyncio.gather(*(network.reshape(host, Link(rate)) for host in network.hosts))
        rendezvous = Path(mkdtemp(dir=self._directory), "rendezvous").as_uri()
        run = {**run, "rendezvous": rendezvous, "fixed": fixed}
        training = asyncio.gather(
            *(_train(rank, {**run, "pace": pace}) for rank, pace in zip(ranks, paces, strict=True))
        )
        await load_awake(training, self._settings.cores)  # as our side trains
        return training.result()[0]

    async def _start(self) -> tuple[Network, list[BenchProcess]]:
        """Return the hosts and their processes, which stay until this context closes."""
        if self._started is None:
            opening = open_network(equal_links(self._hosts), self._settings.cores)
            network = await self.enter_async_context(opening)
            children = await self.enter_async_context(
                Children("paced.pytorch.ranks", self._settings)
            )
            data = str(data_directory())
            start = partial(children.start, "rank", ours=False, ranks=self._hosts, data=data)
            ranks = await asyncio.gather(
                *(start(rank=rank, prefix=host.prefix) for rank, host in enumerate(network.hosts))
            )
            self._started = network, ranks
        return self._started


def _ddp_run(task: str, setting: DdpSetting, steps: int, seed: int) -> dict[str, Any]:
    """Return the arguments of `ranks.Rank.prepare` that decide what DDP learns."""
    names = ("accumulate", "period", "matrix_rank", "rate_factor")
    options = {name: getattr(setting, name) for name in names}
    return {"task": task, "steps": steps, "seed": seed, **options}


async def _train(process: BenchProcess, run: Record) -> Record:
    """Have a process train a run, and return its result. The loss is None if it diverged."""
    await process.request("preparing a run", RUN_TIMEOUT, prepare=run)
    result = await process.request("training", RUN_TIMEOUT)
    return {name: value if math.isfinite(value) else None for name, value in result.items()}
