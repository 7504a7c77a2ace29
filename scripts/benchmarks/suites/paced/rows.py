"""Turns the sides' times and runs into the rows and the notes of both paced suites."""

from __future__ import annotations

import itertools
import math
import statistics
from collections.abc import Sequence
from dataclasses import replace

from paramserver.errors import NotReady
from scripts.benchmarks.harness.journal import Record
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Row, describe, geomean
from scripts.benchmarks.suites.paced.sides import Side


def note_load_and_advice(reporter: Reporter, records: Sequence[Record], slowdown: float) -> None:
    """Note how busy the machine was in these runs, and the advice that they printed."""
    if slowdown > 1:
        reporter.note(
            f"  the runs were slowed up to {slowdown:g} times, and their seconds scaled back"
        )
    load = f"  the cores were {describe([record['cpu'] for record in records], '.0%')} busy"
    if overruns := [record["overrun"] for record in records if "overrun" in record]:
        load += f", and calls overran their pace by {describe(overruns, '.1%')}"
    reporter.note(load)
    for advice in dict.fromkeys(line for record in records for line in record["advice"]):
        reporter.note(f"  advice: {advice}")


def time_row(suite: str, case: str, ours: Side, other: Side, against: str = "one host") -> Row:
    """Compare the median seconds to the quality, which are infinite for a seed that never reached it.

    If our median is infinite, the ratio is 0. A baseline with one seed is compared with each of ours.

    Raises:
        NotReady: The other side has not reached the quality with every seed.
    """
    if not all(map(math.isfinite, other.times)):
        raise NotReady(f"{case}: {against} never reached the quality: choose a higher loss")
    mine = statistics.median(ours.times)
    theirs = statistics.median(other.times)
    pairs = zip(itertools.cycle(other.times), ours.times, strict=False)
    ratios = tuple(baseline / own for baseline, own in pairs)
    shown = mine if math.isfinite(mine) else None
    return Row(suite, case, shown, theirs, against, "s", theirs / mine, ratios)


def mean_row(rows: Sequence[Row], case: str, target: float | None) -> Row:
    """Return a row whose times and ratios are the geometric means of those of ``rows``."""

    def mean(times: Sequence[float | None]) -> float | None:
        known = [seconds for seconds in times if seconds is not None]
        return statistics.geometric_mean(known) if len(known) == len(times) else None

    ours = mean([row.ours for row in rows])
    other = mean([row.other for row in rows])
    return replace(
        geomean(rows), case=case, ours=ours, other=other, unit="s", extra={}, target=target
    )
