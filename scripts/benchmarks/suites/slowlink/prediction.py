"""Compares what `paramserver plan` predicts with the steady-state throughput of real runs."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case, Row
from scripts.benchmarks.harness.suite import Settings
from scripts.benchmarks.suites.jobs import Job, image_keys, set_options, text_keys
from scripts.benchmarks.suites.slowlink.cluster import BOTH, Cluster
from scripts.benchmarks.suites.slowlink.network import equal_links, open_network
from scripts.benchmarks.suites.steady_run import Period, Periods, steady_state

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
        data = text_keys(directory) if is_text else image_keys(directory, quick=False)
        keys = {**data, **setup.keys, "train.epochs": EPOCHS, "train.learning_rate": LEARNING_RATE}
        async with (
            open_network(links, settings.cores) as network,
            Cluster(
                network, setup.roles, settings.device, {"cluster.replicas": setup.replicas}
            ) as cluster,
        ):
            await cluster.start()
            sets = (
                f"--set={text}" for text in set_options({**keys, "device.select": settings.device})
            )
            # `plan` runs on the last host, where it measures its step and its links.
            command = "paramserver", "plan", setup.recipe, "--json", *sets, *cluster.join_options
            async with network.hosts[-1].running(*command) as planning:
                plan = await planning.result()
            async with cluster.training(Job(setup.recipe, keys)) as training:
                measured = 1 / await steady_state(training, PERIODS.under(settings))
    predicted = plan["configured"]["examples_per_second"]
    ratio = max(1 - abs(predicted / measured - 1), 0.01)
    metadata = {key: plan[key] for key in ("configured", "link", "cluster", "timings")}
    figures = predicted, measured, "measured", case.unit, ratio, (ratio,)
    return Row("slowlink", case.name, *figures, metadata=metadata, target=TARGET)
