"""Benchmark cases, their result rows, and the geometric mean of a suite."""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

GEOMEAN = "geomean"
COST_UNITS = {"s": 1.0, "ms": 1e3, "µs": 1e6, "MB": 1.0, "models": 1.0, "nats": 1.0, "calls": 1.0}
"""Conversion factors from seconds, megabytes, model sizes, nats or calls. Any other unit is a rate."""


@dataclass(frozen=True)
class Case:
    """One benchmark case, run by every contender.

    Attributes:
        name: Display name, such as ``adam/64KiB``.
        unit: A key of `COST_UNITS`, or a rate such as GFLOP/s.
        work: For a rate, the work per run in the unit's numerator, such as GFLOP.
        params: JSON values that are passed to each contender's ``prepare``.
        target: The ratio that the project aims for; None if there is none.
    """

    name: str
    unit: str
    work: float = 0.0
    params: Mapping[str, Any] = field(default_factory=dict)
    target: float | None = None

    def convert(self, seconds: float) -> float:
        """Convert the duration of one run to the case's unit."""
        return seconds * COST_UNITS[self.unit] if self.unit in COST_UNITS else self.work / seconds


@dataclass(frozen=True)
class Prepared:
    """What a contender reports after preparing a case.

    Attributes:
        result: Checksum of the output, to verify that all contenders compute the same thing; None
            if there is nothing to compare.
        variant: The variant selected by tuning, such as a memory layout.
        threads: The selected thread count; None if it is not configurable.
    """

    result: float | None = None
    variant: str = ""
    threads: int | None = None


@dataclass(frozen=True)
class Measurements:
    """One contender's timings for one case.

    Attributes:
        rounds: For each round, the seconds per run under the key "seconds". Other keys hold the
            timings of alternative implementations, which become extra columns.
        description: Version, device and variant of the contender.
        threads: Its thread count; None if it is not configurable.
    """

    rounds: Sequence[Mapping[str, float]]
    description: str = ""
    threads: int | None = None

    @property
    def seconds(self) -> list[float]:
        """Seconds per run, for each round."""
        return [sample["seconds"] for sample in self.rounds]

    @property
    def median(self) -> float:
        """Median seconds per run."""
        return statistics.median(self.seconds)


class Timeline(NamedTuple):
    """The progress of one run whose workers were killed. Both axes start at the first kill.

    Attributes:
        kills: The time of each kill, in seconds.
        progress: Pairs of a time and of the most examples that the weights have held until then.
    """

    kills: list[float]
    progress: list[tuple[float, int]]


@dataclass(frozen=True)
class Row:
    """The result of one benchmark case.

    Attributes:
        suite: Name of the suite.
        case: Name of the case.
        ours: Our median, in ``unit``.
        other: The fastest baseline's median, in ``unit``.
        against: Name of that baseline.
        unit: A time unit or a rate.
        ratio: Our speedup over the baseline; larger is better.
        ratios: The speedup in each round.
        extra: Additional columns, in ``unit``.
        metadata: Descriptions of the contenders, for ``--json``.
        target: The case's target ratio, if it has one.
    """

    suite: str
    case: str
    ours: float | None
    other: float | None
    against: str
    unit: str
    ratio: float
    ratios: tuple[float, ...]
    extra: Mapping[str, Any] = field(default_factory=dict)
    metadata: Mapping[str, Any] = field(default_factory=dict)
    target: float | None = None

    @property
    def spread(self) -> float:
        """Interquartile range of the per-round ratios, divided by their median."""
        if len(self.ratios) < 2:
            return 0.0
        low, middle, high = statistics.quantiles(self.ratios, n=4, method="inclusive")
        return (high - low) / middle if middle else 0.0

    def dump(self) -> dict[str, Any]:
        """Return the row for ``--json``, with numbers rounded to five significant digits."""
        return {
            "suite": self.suite,
            "case": self.case,
            "ours": _round_floats(self.ours),
            "other": _round_floats(self.other),
            "against": self.against,
            "unit": self.unit,
            "ratio": _round_floats(self.ratio),
            "spread": _round_floats(self.spread),
            **({} if self.target is None else {"target": self.target}),
            **{name: _round_floats(value) for name, value in self.extra.items()},
            **self.metadata,
        }


def build_row(
    suite: str, case: Case, ours: Measurements, baselines: Mapping[str, Measurements]
) -> Row:
    """Build a case's row, comparing our timings with the baseline that has the best median.

    With several baselines, the row also has one column per baseline.
    """
    against = min(baselines, key=lambda name: baselines[name].median)
    best = baselines[against]
    extra = {
        name: case.convert(statistics.median(sample[name] for sample in rounds))
        for rounds in (ours.rounds, best.rounds)
        for name in rounds[0]
        if name != "seconds"
    }
    if len(baselines) > 1:
        extra |= {
            name: case.convert(measurements.median) for name, measurements in baselines.items()
        }
    metadata = {
        "ours_info": ours.description,
        "other_info": best.description,
        "other_threads": best.threads,
    }
    return Row(
        suite=suite,
        case=case.name,
        ours=case.convert(ours.median),
        other=case.convert(best.median),
        against=against,
        unit=case.unit,
        ratio=best.median / ours.median,
        ratios=tuple(b / a for a, b in zip(ours.seconds, best.seconds, strict=True)),
        extra=extra,
        metadata={name: value for name, value in metadata.items() if value},
        target=case.target,
    )


def geomean(rows: Sequence[Row]) -> Row:
    """Return a suite's summary row: the geometric mean of the ratios, overall and per kind.

    A case's kind is its name up to the first slash. The spread is that of the per-round means.
    """
    kinds: dict[str, list[float]] = {}
    for row in rows:
        kinds.setdefault(row.case.partition("/")[0], []).append(row.ratio)
    worst = min(rows, key=lambda row: row.ratio)
    return Row(
        suite=rows[0].suite,
        case=GEOMEAN,
        ours=None,
        other=None,
        against=", ".join(dict.fromkeys(row.against for row in rows)),
        unit="ratio",
        ratio=_geometric_mean(row.ratio for row in rows),
        ratios=tuple(
            _geometric_mean(sample) for sample in zip(*(row.ratios for row in rows), strict=False)
        ),
        extra={
            "worst": worst.ratio,
            "worst_case": worst.case,
            "kinds": {kind: _geometric_mean(ratios) for kind, ratios in kinds.items()},
        },
    )


def describe(values: Sequence[float], spec: str) -> str:
    """Format a median, with the minimum and the maximum if they differ."""
    spread = f" ({min(values):{spec}} to {max(values):{spec}})" if len(set(values)) > 1 else ""
    return f"{statistics.median(values):{spec}}{spread}"


def _geometric_mean(ratios: Iterable[float]) -> float:
    """Return the geometric mean; 0 if a case has the ratio 0, because it never finished."""
    values = list(ratios)
    return statistics.geometric_mean(values) if all(values) else 0.0


def _round_floats(value: Any) -> Any:
    if isinstance(value, Mapping):
        return {name: _round_floats(inner) for name, inner in value.items()}
    if isinstance(value, float) and math.isfinite(value):
        return float(f"{value:.5g}")
    return value
