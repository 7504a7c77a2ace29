"""Measures the training runs that the cases share, each on a network of its own."""

from __future__ import annotations

import asyncio
import itertools
import statistics
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

from paramserver.base.waiting import cancel_and_wait
from scripts.benchmarks.harness.commands import Command
from scripts.benchmarks.harness.journal import Journal, Record
from scripts.benchmarks.harness.machine import cpu_load
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case, Row
from scripts.benchmarks.harness.suite import Settings
from scripts.benchmarks.suites.jobs import Job, image_keys, text_keys
from scripts.benchmarks.suites.slowlink.cluster import BOTH, Cluster
from scripts.benchmarks.suites.slowlink.network import Link, open_network
from scripts.benchmarks.suites.slowlink.settings import QUICK, RECIPES, SEEDS, Keys

SUITE = "slowlink"
QUICK_KILL_DELAY = 0.3


class Runner:
    """Runs recipes, or finds their records in the journal.

    Attributes:
        settings: The command's options.
        reporter: Receives the rows.
        journal: The records so far.
        directory: For temporary files.
        seeds: One seed per round.
    """

    def __init__(self, settings: Settings, reporter: Reporter, directory: Path) -> None:
        self.settings = settings
        self.reporter = reporter
        self.directory = directory
        self.journal = Journal(settings.reuse)
        self.seeds = range(1, settings.rounds_or(SEEDS, quick=1) + 1)
        self._data: dict[str, Keys] = {}

    def selects(self, *names: str) -> bool:
        """Return True if any of these cases is to be reported."""
        return any(self.reporter.selects(Case(name, "")) for name in names)

    def keys(self, model: str, keys: Keys, seed: int) -> dict[str, Any]:
        """Return all overrides of a run, except where its data is."""
        values = {"cluster.replicas": 1, **keys, "seed": seed}
        if self.settings.quick:
            values |= QUICK[model]
        return values

    def data(self, model: str) -> Keys:
        """Return the keys of a model's data: with ``--quick`` there is no download."""
        if self.settings.quick and not self._data:
            images = image_keys(self.directory, quick=True)
            self._data = {"mnist": images, "charlm": text_keys(self.directory)}
        return self._data.get(model, {})

    async def record(
        self, run: Mapping[str, Any], measure: Callable[[], Awaitable[Record]]
    ) -> Record:
        """Like `Journal.get`; adds the machine's ``load`` just before the run."""

        async def with_load() -> Record:
            return {"load": await cpu_load(self.settings.pair), **await measure()}

        return await self.journal.get({**run, "quick": self.settings.quick}, with_load)

    async def train(
        self,
        model: str,
        keys: Keys,
        seed: int,
        links: Sequence[Link],
        roles: Sequence[str] | None = None,
        kill_interval: float | None = None,
    ) -> Record:
        """Return the record of a run on one host per link; see `_summarize`.

        Args:
            model: A key of `RECIPES`.
            keys: The recipe's overrides.
            seed: The run's seed.
            links: Those of the hosts.
            roles: Those of each host's peer; by default both.
            kill_interval: Seconds between two kills of the peers that are only workers, in turn.

        Raises:
            NotReady: The run failed.
        """
        values = self.keys(model, keys, seed)
        device = self.settings.device
        roles = roles or [BOTH] * len(links)
        job = Job(RECIPES[model], {**values, **self.data(model)})
        victims = [index for index, role in enumerate(roles) if role == "worker" and kill_interval]
        kills = 0

        async def kill(cluster: Cluster, run: Command) -> None:
            nonlocal kills
            await run.until(lambda: any(e.get("phase") == "train" for e in run.events), "train")
            for victim in victims[:1] if self.settings.quick else itertools.cycle(victims):
                await asyncio.sleep(QUICK_KILL_DELAY if self.settings.quick else kill_interval or 0)
                if any(event.get("phase") == "finished" for event in run.events):
                    return
                await cluster.start_peer(victim)
                kills += 1

        async def measure() -> Record:
            async with (
                open_network(links, self.settings.pair) as network,
                Cluster(network, roles, device, values) as cluster,
            ):
                await cluster.start()
                run = await cluster.enter_async_context(cluster.training(job))
                cluster.push_async_callback(
                    cancel_and_wait, asyncio.create_task(kill(cluster, run))
                )
                record = _summarize(await run.result())
                return {**record, "traffic": network.traffic, "kills": kills}

        description = {
            "recipe": RECIPES[model],
            "keys": values,
            "links": [asdict(link) for link in links],
            "roles": list(roles),
            "kill_interval": kill_interval,
            "device": device,
        }
        return await self.record(description, measure)


def _summarize(result: Mapping[str, Any]) -> Record:
    """Return the parts of a run's result that the cases use."""
    losses = [loss for loss in result["history"].get("val_loss", ()) if loss is not None]
    names = "accuracy", "examples", "repeated_examples"
    return {**{name: result[name] for name in names}, "losses": losses}


def final_loss(record: Record) -> float:
    """Return the loss of a run's last validation."""
    return float(record["losses"][-1])


def cost_row(
    case: str,
    unit: str,
    ours: Sequence[float],
    against: str,
    other: Sequence[float],
    target: float | None = None,
) -> Row:
    """Return a row that compares the medians of a quantity of which less is better."""
    mine = statistics.median(ours)
    theirs = statistics.median(other)
    ratios = tuple(theirs / value for value in ours)
    spread = {"ours_min": min(ours), "ours_max": max(ours)}
    return Row(SUITE, case, mine, theirs, against, unit, theirs / mine, ratios, {}, spread, target)
