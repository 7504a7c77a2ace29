"""Measures the training runs that the cases share, each on a network of its own."""

from __future__ import annotations

import asyncio
import itertools
import statistics
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import asdict
from pathlib import Path
from tempfile import mkdtemp
from typing import Any

from scripts.benchmarks.harness.cpu_load import cpu_load
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case, Row
from scripts.benchmarks.harness.suite import Settings
from scripts.benchmarks.suites.slowlink.cluster import (
    BOTH,
    POLL_INTERVAL,
    Cluster,
    run_driver,
    train,
)
from scripts.benchmarks.suites.slowlink.journal import Journal, Record
from scripts.benchmarks.suites.slowlink.network import Link, open_network
from scripts.benchmarks.suites.slowlink.settings import (
    QUICK,
    QUICK_LOCAL_STEPS,
    RECIPES,
    SEEDS,
    Keys,
)
from scripts.benchmarks.suites.training_run import data_keys, prepare_data, prepare_text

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
        self.settings, self.reporter, self.directory = settings, reporter, directory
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
            if values.get("mode") == "diloco":
                values["train.local_steps"] = QUICK_LOCAL_STEPS
        return values

    def data(self, model: str) -> Keys:
        """Return the keys of a model's data: with ``--quick`` there is no download."""
        if self.settings.quick and not self._data:
            images, _ = prepare_data(self.directory, quick=True)
            text, _ = prepare_text(self.directory)
            self._data = {"mnist": data_keys(images), "charlm": data_keys(text)}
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
            links: With only one, the run is a plain `paramserver train --peers 1`.
            roles: Those of each host's peer; by default both.
            kill_interval: Seconds between two kills of the peers that are only workers, in turn.

        Raises:
            NotReady: The run failed.
        """
        values, device = self.keys(model, keys, seed), self.settings.device
        roles = roles or [BOTH] * len(links)
        kills = 0

        async def kill(cluster: Cluster) -> None:
            nonlocal kills
            assert kill_interval is not None
            while not any(e.get("phase") == "train" for e in cluster.events):  # noqa: ASYNC110
                await asyncio.sleep(POLL_INTERVAL)
            start, victims = time.monotonic(), (i for i, r in enumerate(roles) if r == "worker")
            delays = itertools.count(kill_interval, kill_interval)
            for delay, victim in zip(
                [QUICK_KILL_DELAY] if self.settings.quick else delays, itertools.cycle(victims)
            ):
                await asyncio.sleep(start + delay - time.monotonic())
                if any(event.get("phase") == "finished" for event in cluster.events):
                    return
                await cluster.restart(victim)
                kills += 1

        async def measure() -> Record:
            recipe, everything = RECIPES[model], {**values, **self.data(model)}
            async with open_network(links, self.settings.pair) as network:
                if len(links) == 1:
                    output = Path(mkdtemp(dir=self.directory)) / "run"
                    options = "--peers=1", f"--device={device}"
                    host = network.hosts[0]
                    return _summarize(await run_driver(host, recipe, everything, output, *options))
                during = kill if kill_interval else None
                run = await train(
                    network, recipe, everything, roles=roles, device=device, during=during
                )
            measured = {"traffic": run.traffic, "delay_cpu_seconds": run.delay_cpu_seconds}
            return {**_summarize(run.result), **measured, "kills": kills}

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
    """Return the parts of a run's result that the cases use.

    ``curve`` has the training seconds and the loss of each validation, and ``compute`` the seconds
    that each worker spent in training steps.
    """
    history, workers = result["history"], result["time_breakdown"]["workers"]
    curve = zip(history["seconds"], history.get("val_loss", ()), strict=False)
    names = "accuracy", "examples", "repeated_examples", "seconds", "total_seconds"
    return {
        **{name: result[name] for name in names},
        "curve": [[seconds, loss] for seconds, loss in curve if loss is not None],
        "compute": [worker["compute"] for worker in workers.values()],
    }


def final_loss(record: Record) -> float:
    """Return the loss of a run's last validation."""
    return float(record["curve"][-1][1])


def cost_row(
    case: str,
    unit: str,
    ours: Sequence[float],
    against: str,
    other: Sequence[float],
    target: float | None = None,
) -> Row:
    """Return a row that compares the medians of a quantity of which less is better."""
    mine, theirs = statistics.median(ours), statistics.median(other)
    ratios = tuple(theirs / value for value in ours)
    spread = {"ours_min": min(ours), "ours_max": max(ours)}
    return Row(SUITE, case, mine, theirs, against, unit, theirs / mine, ratios, {}, spread, target)


def describe(values: Sequence[float], spec: str) -> str:
    """Format a median, with the minimum and the maximum if they differ."""
    spread = f" ({min(values):{spec}} to {max(values):{spec}})" if len(set(values)) > 1 else ""
    return f"{statistics.median(values):{spec}}{spread}"
