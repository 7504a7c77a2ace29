"""Traffic against quality: two hosts train on equal examples with each setting."""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from paramserver.errors import NotReady
from scripts.benchmarks.harness.journal import Record
from scripts.benchmarks.harness.results import describe
from scripts.benchmarks.suites.slowlink.network import equal_links
from scripts.benchmarks.suites.slowlink.runner import Runner, cost_row, final_loss
from scripts.benchmarks.suites.slowlink.settings import (
    ACCURACY_TOLERANCE,
    INT8_TARGET,
    LOSS_TOLERANCE,
    TRAFFIC,
)

BASELINES = {1: "none", 2: "none-r2"}
"""Uncompressed BSP, by the number of replicas. Both compute the same weights."""
QUALITY = {"mnist": "% error", "charlm": "nats"}


class Outcome(NamedTuple):
    """One setting's traffic and its error or loss, for each seed."""

    megabytes: Sequence[float]
    costs: Sequence[float]
    replicas: int


async def run(runner: Runner) -> None:
    """Report the traffic and the quality of the selected settings."""
    for model in TRAFFIC:
        if outcomes := await _measure(runner, model):
            runner.reporter.note(f"{model}: whole runs on two hosts that already have the data")
            _report(runner, model, outcomes, _limit(model, outcomes[BASELINES[1]]))


async def _measure(runner: Runner, model: str) -> dict[str, Outcome]:
    """Return the outcomes of the selected settings and of their baselines."""
    table = TRAFFIC[model]
    replicas = {name: int(keys.get("cluster.replicas", 1)) for name, keys in table.items()}
    wanted = {name for name in table if runner.selects(*_cases(model, name))}
    if runner.selects(f"traffic/{model}/best"):
        wanted |= {name for name in table if replicas[name] == 1}
    wanted |= {BASELINES[count] for name in wanted for count in (1, replicas[name])}
    outcomes = {}
    examples = set()
    for name in (name for name in table if name in wanted):
        seeds = runner.seeds[:1] if name == BASELINES[2] else runner.seeds
        records = []
        for seed in seeds:
            runner.reporter.show_progress(f"traffic/{model}/{name}", seed, len(seeds))
            records.append(await runner.train(model, table[name], seed, equal_links(2)))
        examples |= {record["examples"] for record in records}
        if len(examples) > 1:
            raise NotReady(
                f"traffic/{model}/{name}: unequal numbers of examples: {sorted(examples)}"
            )
        megabytes = [record["traffic"] / 1e6 for record in records]
        outcomes[name] = Outcome(megabytes, [_cost(model, r) for r in records], replicas[name])
    return outcomes


def _report(runner: Runner, model: str, outcomes: Mapping[str, Outcome], limit: float) -> None:
    reporter = runner.reporter
    unit = QUALITY[model]
    exact = outcomes[BASELINES[1]]
    for name, outcome in outcomes.items():
        reporter.note(
            f"{model}/{name}: {describe(outcome.megabytes, ',.1f')} MB, "
            f"{describe(outcome.costs, '.3f')} {unit}"
        )
        traffic, quality = _cases(model, name)
        if not runner.selects(traffic, quality):
            continue
        against = BASELINES[outcome.replicas]
        target = INT8_TARGET if name == "int8" else None
        other = outcomes[against].megabytes
        reporter.add(cost_row(traffic, "MB", outcome.megabytes, against, other, target))
        if name != against:
            worst = max(exact.costs) if name == "int8" else limit
            target = statistics.median(exact.costs) / worst
            reporter.add(cost_row(quality, unit, outcome.costs, BASELINES[1], exact.costs, target))
    if runner.selects(case := f"traffic/{model}/best"):
        good = {
            name: outcome.megabytes
            for name, outcome in outcomes.items()
            if outcome.replicas == 1 and statistics.median(outcome.costs) <= limit
        }
        best = min(good, key=lambda name: statistics.median(good[name]))
        reporter.note(f"{model}/best: {best} has the least traffic within {limit:.3f} {unit}")
        reporter.add(cost_row(case, "MB", good[best], BASELINES[1], exact.megabytes))


def _cases(model: str, name: str) -> tuple[str, str]:
    """Return the names of a setting's rows; selecting either reports both."""
    return f"traffic/{model}/{name}", f"quality/{model}/{name}"


def _cost(model: str, record: Record) -> float:
    return 100 * (1 - float(record["accuracy"])) if model == "mnist" else final_loss(record)


def _limit(model: str, baseline: Outcome) -> float:
    """Return the worst quality that counts as that of the baseline."""
    median = statistics.median(baseline.costs)
    return median + ACCURACY_TOLERANCE if model == "mnist" else median * (1 + LOSS_TOLERANCE)
