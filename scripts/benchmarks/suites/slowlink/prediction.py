"""Compares what `paramserver plan` predicts with the steady-state throughput of real runs."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from paramserver.base.waiting import cancel_and_wait
from paramserver.errors import NotReady
from scripts.benchmarks.harness import environments
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case, Row
from scripts.benchmarks.harness.suite import Settings
from scripts.benchmarks.suites.slowlink.cluster import BOTH, Cluster
from scripts.benchmarks.suites.slowlink.network import equal_links, open_network
from scripts.benchmarks.suites.steady_run import POLL_INTERVAL, Period, Periods, seconds_per_example
from scripts.benchmarks.suites.training_run import (
    RUN_TIMEOUT,
    data_keys,
    log_tail,
    prepare_data,
    prepare_text,
    set_options,
)

PERIODS = Periods(warmup=Period(3.0, 2), window=Period(9.0, 4))
EPOCHS = 1000
"""More than any measurement needs; the run is killed when its window is complete."""
LEARNING_RATE = 1e-3
"""No mode diverges with it."""
TARGET = 0.8
"""Of the ratio, which is 1 minus the relative error."""


@dataclass(frozen=True)
class Setup:
    """A ``recipe`` with ``keys``, on a host for each of ``roles``, at ``mbit`` and ``rtt`` ms."""

    recipe: str
    roles: tuple[str, ...]
    mbit: int
    rtt: int
    replicas: int
    keys: Mapping[str, Any] = field(default_factory=dict)

    def __str__(self) -> str:
        hosts = f"{len(self.roles)}p" if BOTH in self.roles else f"{len(self.roles) - 1}w"
        settings = "-".join(map(str, self.keys.values())) or "bsp"
        return f"{self.recipe}/{hosts}-r{self.replicas}-{self.mbit}M-{self.rtt}ms/{settings}"


def _peers(count: int) -> tuple[str, ...]:
    return (BOTH,) * count


def _workers(count: int) -> tuple[str, ...]:
    return "shard", *("worker",) * count


def _diloco(steps: int) -> dict[str, Any]:
    return {"mode": "diloco", "train.local_steps": steps}


CODEC, ASP = "train.compression", {"consistency": "asp"}
SETUPS = {
    "fitted": (
        Setup("mnist", _peers(2), 100, 50, 2),
        Setup("mnist", _peers(2), 1000, 0, 1, {"train.batch_size": 512}),
        Setup("mnist", _workers(2), 100, 10, 1, {CODEC: "int8"}),
        Setup("mnist", _peers(3), 100, 10, 2),
        Setup("charlm-transformer", _peers(2), 100, 50, 1, {CODEC: "int4"}),
        Setup("mnist", _peers(2), 100, 50, 2, _diloco(20)),
        Setup("mnist", _peers(2), 100, 20, 1, {**_diloco(100), CODEC: "int8"}),
        Setup("mnist", _peers(3), 100, 10, 2, ASP),
        Setup("mnist", _workers(2), 50, 40, 1, {**ASP, CODEC: "int8"}),
        Setup("lenet", _peers(2), 200, 10, 2, {CODEC: "int8"}),
        Setup("mnist", _peers(3), 50, 20, 1, {CODEC: "bf16"}),
        Setup("charlm-lstm", _workers(2), 300, 2, 1),
        Setup("lenet", _peers(2), 20, 80, 2, {**_diloco(10), CODEC: "bf16"}),
        Setup("mnist", _workers(2), 30, 40, 1, {**_diloco(30), CODEC: "bf16"}),
    ),
    "held-out": (
        Setup("lenet", _peers(2), 60, 30, 2, {CODEC: "bf16"}),
        Setup("mnist", _peers(3), 80, 16, 3, {CODEC: "int8"}),
        Setup("charlm-lstm", _workers(2), 100, 20, 1, {CODEC: "bf16"}),
        Setup("lenet", _workers(3), 40, 30, 1, {**ASP, CODEC: "int4"}),
        Setup("charlm-transformer", _peers(2), 100, 50, 2, {**_diloco(20), CODEC: "int4"}),
        Setup("lenet", _workers(2), 25, 60, 1, {**_diloco(20), CODEC: "int8"}),
    ),
}
"""The model was developed on the first. A held-out setup that leads to a change of it moves there."""


async def run(settings: Settings, reporter: Reporter) -> None:
    """Report the predicted and the measured examples per second of each setup."""
    for kind, setups in SETUPS.items():
        for setup in setups:
            case = Case(f"plan/{kind}/{setup}", "examples/s", target=TARGET)
            if reporter.selects(case):
                reporter.add(await _compare(case, setup, settings))


async def _compare(case: Case, setup: Setup, settings: Settings) -> Row:
    links = equal_links(len(setup.roles), setup.mbit * 1e6, setup.rtt / 1e3)
    with TemporaryDirectory(prefix="bench-") as name:
        directory, is_text = Path(name), setup.recipe.startswith("charlm")
        data, _ = prepare_text(directory) if is_text else prepare_data(directory, quick=False)
        keys = {**data_keys(data), **setup.keys, "train.epochs": EPOCHS}
        keys["train.learning_rate"] = LEARNING_RATE
        replicas = {"cluster.replicas": setup.replicas}
        async with (
            open_network(links, settings.cores) as network,
            Cluster(network, setup.roles, settings.device, replicas) as cluster,
        ):
            sets = set_options({**keys, "device.select": settings.device})
            plan = await _plan(cluster, setup.recipe, sets, directory / "plan.log")
            measured = await _measure(cluster, setup.recipe, keys, PERIODS.under(settings))
    predicted = plan["configured"]["examples_per_second"]
    ratio = max(1 - abs(predicted / measured - 1), 0.01)
    metadata = {key: plan[key] for key in ("configured", "link", "cluster", "timings")}
    return Row(
        "slowlink",
        case.name,
        predicted,
        measured,
        "measured",
        case.unit,
        ratio,
        (ratio,),
        metadata=metadata,
        target=TARGET,
    )


async def _plan(cluster: Cluster, recipe: str, sets: list[str], log: Path) -> dict[str, Any]:
    """Run `paramserver plan` on the last host, which measures its step and its links."""
    host = cluster.network.hosts[-1]
    arguments = "plan", recipe, "--json", *(f"--set={text}" for text in sets), *cluster.join_options
    env = environments.for_ours(len(host.cores))
    async with host.running("paramserver", *arguments, log=log, env=env) as process:
        try:
            out, _ = await asyncio.wait_for(process.communicate(), RUN_TIMEOUT)
        except TimeoutError:
            raise NotReady(f"paramserver plan timed out after {RUN_TIMEOUT:g} s") from None
    if process.returncode != 0:
        raise NotReady(f"paramserver plan exited with code {process.returncode}: {log_tail(log)}")
    return dict(json.loads(out))


async def _measure(
    cluster: Cluster, recipe: str, keys: Mapping[str, Any], periods: Periods
) -> float:
    """Train until the window is complete, and return its examples per second."""
    training = asyncio.create_task(cluster.train(recipe, keys))
    try:
        while True:
            await asyncio.wait([training], timeout=POLL_INTERVAL)
            if (seconds := seconds_per_example(cluster.events, periods)) is not None:
                return 1 / seconds
            if training.done():
                raise NotReady(f"paramserver train ended early: {training.result()['status']}")
    finally:
        await cancel_and_wait(training)
