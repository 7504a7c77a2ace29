"""Measures our implementation and its baselines on the same cases, in alternating rounds."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass

from paramserver.errors import ParamserverError
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case, Measurements, Prepared, build_row

RESULT_TOLERANCE = 2e-3
"""Relative tolerance between contenders' results, which sum float32 values in different orders."""


class Contender:
    """One participant in a benchmark: our implementation or a baseline.

    Attributes:
        description: Version, device or similar details; empty if the name is enough.
    """

    description = ""

    async def prepare(self, case: Case) -> Prepared:
        """Set up a benchmark case and warm up, if that is necessary."""
        return Prepared()

    @abstractmethod
    async def measure(self) -> dict[str, float]:
        """Time one round; return seconds per run, in the format of `Measurements.rounds`."""

    async def wait_idle(self) -> None:
        """Wait until background work from the last round has stopped, if there is any."""


class Budget(Contender):
    """A baseline that always reports a fixed target time."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds

    async def measure(self) -> dict[str, float]:
        """Return the budget."""
        return {"seconds": self._seconds}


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
    for case in filter(reporter.selects, cases):
        prepared = {each: await _prepare(each, case) for each in (ours, *baselines.values())}
        for name, other in baselines.items():
            _check_results_match(
                f"{suite} {case.name}", prepared[ours].result, name, prepared[other].result
            )
        measured = await _alternate(reporter, f"{suite} {case.name}", prepared, rounds)
        others = {name: measured[other] for name, other in baselines.items()}
        reporter.add(build_row(suite, case, measured[ours], others))


async def compare_pairings(
    reporter: Reporter, suite: str, pairings: Sequence[Pairing], rounds: int
) -> None:
    """Like `compare`, for cases that share contenders whose rounds are expensive.

    A contender that several pairings name is prepared with the first of their cases, and is
    measured once per round.
    """
    pairings = [pairing for pairing in pairings if reporter.selects(pairing.case)]
    prepared: dict[Contender, Prepared] = {}
    for pairing in pairings:
        for contender in (pairing.ours, pairing.other):
            if contender not in prepared:
                prepared[contender] = await _prepare(contender, pairing.case)
    measured = await _alternate(reporter, suite, prepared, rounds)
    for pairing in pairings:
        baseline = {pairing.against: measured[pairing.other]}
        reporter.add(build_row(suite, pairing.case, measured[pairing.ours], baseline))


async def _prepare(contender: Contender, case: Case) -> Prepared:
    prepared = await contender.prepare(case)
    await contender.wait_idle()
    return prepared


async def _alternate(
    reporter: Reporter, case: str, prepared: Mapping[Contender, Prepared], rounds: int
) -> dict[Contender, Measurements]:
    """Measure each contender once per round."""
    samples: dict[Contender, list[dict[str, float]]] = {contender: [] for contender in prepared}
    for number in range(1, rounds + 1):
        reporter.show_progress(case, number, rounds)
        for contender in prepared:
            samples[contender].append(await contender.measure())
            await contender.wait_idle()
    return {
        c: Measurements(samples[c], ", ".join(filter(None, (c.description, p.variant))), p.threads)
        for c, p in prepared.items()
    }


def _check_results_match(case: str, mine: float | None, name: str, theirs: float | None) -> None:
    """Raise if a baseline's result differs from ours by more than `RESULT_TOLERANCE`."""
    if mine is None or theirs is None or abs(mine - theirs) <= RESULT_TOLERANCE * abs(theirs):
        return
    raise ParamserverError(
        f"{case}: result mismatch (ours {mine:.6g}, {name} {theirs:.6g}); timings are not comparable"
    )


async def alternate[T](
    reporter: Reporter,
    runs: Mapping[str, Callable[[], Awaitable[T]]],
    rounds: int,
    describe: Callable[[T], str] | None = None,
) -> dict[str, list[T]]:
    """Call each of ``runs`` once per round, for runs that yield the figures of several cases.

    With ``describe``, each result is printed as it comes.
    """
    results: dict[str, list[T]] = {name: [] for name in runs}
    for number in range(1, rounds + 1):
        for name, run in runs.items():
            reporter.show_progress(name, number, rounds)
            results[name].append(await run())
            if describe is not None:
                reporter.note(f"round {number}, {name}: {describe(results[name][-1])}")
    return results
