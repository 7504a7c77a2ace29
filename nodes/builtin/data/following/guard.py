"""Decides whether a file's labels or scores are too unusual to be learned. All functions are pure.

A statistic is an anomaly only if it passes three tests, each against one kind of false alarm:

- It is beyond Tukey's fences around the recent values, because real days differ by more than chance.
- The difference is significant for the file's size, because small files are noisy.
- The difference is large, because in a huge file every difference is significant.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby, islice
from statistics import fmean, median
from typing import NamedTuple

MIN_ROWS = 100
MAX_POOLED_ROWS = 1000
"""A small file is also judged together with those just before it, up to this many rows in all."""
MIN_PERIOD_ROWS = 200
MIN_PERIODS = 5
MAX_PERIODS = 50
SIGNIFICANCE = 3.0
"""The number of standard errors by which an anomaly is outside the usual range."""
RATE_SIGNIFICANCE = 3.7
"""A rate must also be this many standard errors from the median: 0 positives where 7 are due."""
ONE_CLASS_SIGNIFICANCE = 2.5
"""Replaces `SIGNIFICANCE` if all rows have one label, which is what a broken join leaves."""
FENCE = 2.0
"""The distance of a fence from the usual range, in widths of that range."""


@dataclass(frozen=True, slots=True)
class FileSummary:
    """The labels of some rows, and the scores of a model that had not learned them.

    Attributes:
        rows: The number of rows.
        loss: The log loss, or in a regression the mean absolute error.
        rates: The share of the rows of each frequent class. It is empty in a regression.
        auc: The ROC AUC.
        auc_weight: The inverse of its variance under random labels, or 0 if there is no AUC.
        mean: The mean label of a regression.
        variance: The variance of those labels within a file.
    """

    rows: int
    loss: float
    rates: dict[str, float]
    auc: float = 0.0
    auc_weight: float = 0.0
    mean: float = 0.0
    variance: float = 0.0


class RecentFile(NamedTuple):
    """An earlier file of the same partition, which the guard may have held, or the user accepted."""

    summary: FileSummary
    folder: str
    is_held: bool = False
    is_accepted: bool = False


Statistic = Callable[[FileSummary], float]


class _Usual(NamedTuple):
    """The range of a statistic in the recent periods, without the most extreme tenth on each side."""

    low: float
    middle: float
    high: float
    periods: int

    def nearest(self, value: float) -> float:
        return min(max(value, self.low), self.high)

    def distance(self, value: float) -> float:
        """Return the squared distance of a share from the median, in widths of the range."""
        return ((value - self.middle) / max(self.high - self.low, 0.05)) ** 2

    def is_far(self, value: float, least: float, scale: Callable[[float], float] = float) -> bool:
        """Return True if a value is beyond the fences, and ``least`` from the range, on a scale."""
        width = scale(self.high) - scale(self.low)
        fence = FENCE * width * (1 + MIN_PERIODS / self.periods)  # a short history shows too little
        return abs(scale(value) - scale(self.nearest(value))) > max(fence, least)


def find_anomaly(file: FileSummary, recent: Sequence[RecentFile]) -> str | None:
    """Return why a file is unusual, or None if it is not, or if there is too little to tell.

    Args:
        file: The file to judge.
        recent: The earlier files of its partition, the newest first.
    """
    learned = [one for one in recent if not one.is_held]
    periods = list(islice(_periods(learned, file.rows), MAX_PERIODS))
    if len(periods) < MIN_PERIODS:
        return None
    history = _History(periods)
    parts = [file, *(one.summary for one in recent)]
    for doublings in range(len(parts).bit_length()):
        pooled = _pool(parts[: 2**doublings])
        if doublings and pooled.rows > MAX_POOLED_ROWS:
            break
        if pooled.rows < MIN_ROWS:
            continue
        for name, statistic, usual in history.anomalies(pooled):
            value = statistic(pooled)
            # The first good file after a bad day is pooled with bad ones, but does not resemble them.
            if abs(statistic(file) - value) <= abs(statistic(file) - usual.middle):
                rows = f"the last {pooled.rows:,}" if doublings else f"its {pooled.rows:,}"
                return (
                    f"the {name} is {value:.3g} in {rows} rows, "
                    f"against {usual.low:.3g} to {usual.high:.3g} in recent files"
                )
    return None


def _periods(files: Sequence[RecentFile], rows: int) -> Iterator[list[RecentFile]]:
    """Group consecutive files into the periods with which a file of ``rows`` rows is compared.

    A small file is only part of a period, so that a few bad rows cannot redefine what is usual. A
    dated folder is never split if there are enough of them, because the 200 parts of one day say
    nothing about how days differ.
    """
    groups = [list(group) for _, group in groupby(files, lambda one: one.folder)]
    if len(groups) < MIN_PERIODS:
        groups = [[one] for one in files]
    total = sum(one.summary.rows for one in files)
    size = max(MIN_PERIOD_ROWS, min(0.75 * rows, total / (2 * MIN_PERIODS)))
    period: list[RecentFile] = []
    filled = 0
    for group in groups:
        period += group
        filled += sum(one.summary.rows for one in group)
        if filled >= size:
            yield period
            period = []
            filled = 0


def _pool(parts: Sequence[FileSummary]) -> FileSummary:
    if len(parts) == 1:
        return parts[0]
    rows = [one.rows for one in parts]
    counts = defaultdict[str, float](float)
    for one in parts:
        for label, rate in one.rates.items():
            counts[label] += rate * one.rows
    auc_weight = sum(one.auc_weight for one in parts)
    return FileSummary(
        rows=sum(rows),
        loss=fmean([one.loss for one in parts], rows),
        rates={label: count / sum(rows) for label, count in counts.items()},
        auc=sum(one.auc * one.auc_weight for one in parts) / (auc_weight or 1),
        auc_weight=auc_weight,
        mean=fmean([one.mean for one in parts], rows),
        variance=fmean([one.variance for one in parts], rows),
    )


class _History:
    """The recent periods of a partition, against which it tests each statistic of a file."""

    def __init__(self, periods: Sequence[Sequence[RecentFile]]) -> None:
        self._periods = [_pool([one.summary for one in period]) for period in periods]
        accepted = ([one.summary for one in period if one.is_accepted] for period in periods)
        self._accepted = [_pool(parts) for parts in accepted if parts]

    def _usual(self, statistic: Statistic) -> _Usual:
        """Return a statistic's usual range, which always includes what the user has accepted."""
        values = sorted(map(statistic, self._periods))
        extreme = (len(values) + 4) // 10
        kept = [values[extreme], values[-1 - extreme], *map(statistic, self._accepted)]
        return _Usual(min(kept), median(values), max(kept), len(values))

    def anomalies(self, file: FileSummary) -> Iterator[tuple[str, Statistic, _Usual]]:
        """Yield the name, the function and the usual range of each statistic that is an anomaly."""
        tests: list[tuple[str, Statistic, Callable[[FileSummary, float, _Usual], bool]]] = [
            (f"rate of label {label}", _rate_of(label), self._rate_has_moved)
            for label in sorted(file.rates, reverse=True)
        ]
        if file.auc_weight:
            tests.append(("ROC AUC", lambda one: one.auc, self._auc_has_fallen))
        if not file.rates:
            tests.append(("mean label", lambda one: one.mean, self._mean_has_moved))
            tests.append(("labels' variance", lambda one: one.variance, self._is_constant))
        loss = "loss" if file.rates else "mean absolute error"
        tests.append((loss, lambda one: one.loss, self._loss_has_risen))
        for name, statistic, test in tests:
            usual = self._usual(statistic)
            if test(file, statistic(file), usual):
                yield name, statistic, usual

    def _rate_has_moved(self, file: FileSummary, rate: float, usual: _Usual) -> bool:
        prior = 0.5 / median(one.rows for one in self._periods)

        def log_odds(share: float) -> float:
            return math.log((share + prior) / (1 - share + prior))

        def standard_errors(expected: float) -> float:
            """Return the root of the binomial deviance, which suits rare classes too."""
            expected = min(max(expected, prior), 1 - prior)
            shares = (rate, expected), (1 - rate, 1 - expected)
            divergence = sum(seen * math.log(seen / due) for seen, due in shares if seen > 0)
            return math.sqrt(2 * file.rows * abs(divergence))

        edge = usual.nearest(rate)
        if rate == edge or standard_errors(usual.middle) < RATE_SIGNIFICANCE:
            return False
        if rate == 1:  # the odds are infinite, and so beyond any fence
            return standard_errors(edge) > ONE_CLASS_SIGNIFICANCE
        if len(file.rates) > 2 and abs(rate - edge) < 0.15:  # minor classes come and go
            return False
        is_far = abs(rate - edge) > 0.5 or usual.is_far(rate, math.log(2), log_odds)
        return is_far and standard_errors(edge) > SIGNIFICANCE

    def _auc_has_fallen(self, file: FileSummary, auc: float, usual: _Usual) -> bool:
        if (usual.low - auc) * math.sqrt(file.auc_weight) < SIGNIFICANCE:
            return False
        if usual.is_far(auc, max(0.1, 0.7 * (usual.low - 0.5))):
            return True
        # The fences of a weak model enclose even an AUC below 0.5. Such a file is still an anomaly
        # if its two labels look swapped, which mirrors both the AUC and the rate at 0.5.
        if len(file.rates) != 2 or not auc < 0.5 < usual.low:
            return False
        label, rate = max(file.rates.items())
        rates = self._usual(_rate_of(label))
        given = usual.distance(auc) + rates.distance(rate)
        swapped = usual.distance(1 - auc) + rates.distance(1 - rate)
        return given - swapped > 0.8  # for normal values, a likelihood ratio of about 15

    def _mean_has_moved(self, file: FileSummary, mean: float, usual: _Usual) -> bool:
        variance = median(one.variance for one in self._periods)
        noise = SIGNIFICANCE * math.sqrt(max(variance, file.variance) / file.rows)
        return usual.is_far(mean, max(noise, math.sqrt(variance) / 2))

    def _is_constant(self, file: FileSummary, variance: float, usual: _Usual) -> bool:
        enough = min(MAX_POOLED_ROWS, *(one.rows / 2 for one in self._periods))
        return variance == 0 and usual.low > 0 and file.rows >= enough

    def _loss_has_risen(self, file: FileSummary, loss: float, usual: _Usual) -> bool:
        if not 0 < usual.low <= usual.high < loss:
            return False
        # A small log loss comes from a few rows, each of which adds about 4.
        variance = 4 * loss if file.rates else file.variance
        is_significant = loss - usual.high > SIGNIFICANCE * math.sqrt(variance / file.rows)
        has_tripled = not file.rates and loss > 3 * usual.high  # a trend makes the fences wide
        return is_significant and (has_tripled or usual.is_far(loss, math.log(1.5), math.log))


def _rate_of(label: str) -> Statistic:
    return lambda summary: summary.rates.get(label, 0.0)
