"""Measures our implementation and its baselines on the same cases, in alternating rounds."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

from paramserver.errors import ParamserverError
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case, Measurements, Prepared, build_row

RESULT_TOLERANCE = 2e-3
"""Relative tolerance between contenders' results, which sum float32 values in different orders."""


class Contender(Protocol):
    """One participant in a benchmark: our implementation or a baseline."""

    @property
    def description(self) -> str:
        """Version, device or similar details; empty if the name is enough."""

    async def prepare(self, case: Case) -> Prepared:
        """Set up a benchmark case and warm up."""

    async def measure(self) -> dict[str, float]:
        """Time one round; return seconds per run, in the format of `Measurements.rounds`."""

    async def wait_idle(self) -> None:
        """Wait until background work from the last round has stopped."""


class Budget:
    """A baseline that always reports a fixed target time."""

    description = ""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds

    async def prepare(self, case: Case) -> Prepared:
        """Do nothing."""
        return Prepared()

    async def measure(self) -> dict[str, float]:
        """Return the budget."""
        return {"seconds": self._seconds}

    async def wait_idle(self) -> None:
        """Do nothing."""


@dataclass(frozen=True)
class Pairing:
    """A case with its own two contenders; ``against`` names the baseline, ``other``."""

    case: Case
    ours: Contender
    against: str
    other: Contender


async def compare(
    reporter: Reporter,
    suite: str,
    cases: Sequence[Case],
    ours: Contender,
    baselines: Mapping[str, Contender],
    rounds: int,
) -> None:
    """Measure every selected case with every contender, and report one row per case.

    Args:
        reporter: Receives the rows.
        suite: Name of the suite.
        cases: The cases to measure.
        ours: Our implementation.
        baselines: The baselines, by name.
        rounds: Number of rounds; each round times every contender once.

    Raises:
        ParamserverError: A contender failed, or the contenders computed different results.
    """
    cases = [case for case in cases if reporter.selects(case)]
    for number, case in enumerate(cases, 1):
        reporter.show_progress(f"{suite} {case.name}", number, len(cases))
        contenders = [ours, *baselines.values()]
        prepared = [await _prepare(contender, case) for contender in contenders]
        for name, theirs in zip(baselines, prepared[1:], strict=True):
            _check_results_match(f"{suite} {case.name}", prepared[0].result, name, theirs.result)
        mine, *others = await _alternate(contenders, prepared, rounds)
        reporter.add(build_row(suite, case, mine, dict(zip(baselines, others, strict=True))))


async def compare_pairings(
    reporter: Reporter, suite: str, pairings: Sequence[Pairing], rounds: int
) -> None:
    """Like `compare`, for cases that share contenders whose rounds are expensive.

    A contender that several pairings name is prepared with the first of their cases, and is
    measured once per round.
    """
    pairings = [pairing for pairing in pairings if reporter.selects(pairing.case)]
    prepared: dict[Contender, Prepared] = {}
    for number, pairing in enumerate(pairings, 1):
        reporter.show_progress(f"{suite} {pairing.case.name}", number, len(pairings))
        for contender in (pairing.ours, pairing.other):
            if contender not in prepared:
                prepared[contender] = await _prepare(contender, pairing.case)
    results = await _alternate(list(prepared), list(prepared.values()), rounds)
    measured = dict(zip(prepared, results, strict=True))
    for pairing in pairings:
        baseline = {pairing.against: measured[pairing.other]}
        reporter.add(build_row(suite, pairing.case, measured[pairing.ours], baseline))


async def _prepare(contender: Contender, case: Case) -> Prepared:
    prepared = await contender.prepare(case)
    await contender.wait_idle()
    return prepared


async def _alternate(
    contenders: Sequence[Contender], prepared: Sequence[Prepared], rounds: int
) -> list[Measurements]:
    """Measure each contender once per round."""
    all_samples: list[list[dict[str, float]]] = [[] for _ in contenders]
    for _ in range(rounds):
        for contender, samples in zip(contenders, all_samples, strict=True):
            samples.append(await contender.measure())
            await contender.wait_idle()
    return [
        Measurements(
            samples, ", ".join(filter(None, (contender.description, info.variant))), info.threads
        )
        for contender, samples, info in zip(contenders, all_samples, prepared, strict=True)
    ]


def _check_results_match(case: str, mine: float | None, name: str, theirs: float | None) -> None:
    """Raise if a baseline's result differs from ours by more than `RESULT_TOLERANCE`."""
    if mine is None or theirs is None or abs(mine - theirs) <= RESULT_TOLERANCE * abs(theirs):
        return
    raise ParamserverError(
        f"{case}: result mismatch (ours {mine:.6g}, {name} {theirs:.6g}); timings are not comparable"
    )
