"""Decides whether a file's labels or scores are too unusual to be learned. All functions are pure.

One rule judges every statistic. It is an anomaly if it is further from the median of the recent
periods, on either side, than all of three tolerances. Each prevents one kind of false alarm:

- a multiple of the periods' spread, because real days differ by more than chance;
- a multiple of the standard error for the file's size, because small files are noisy;
- the least difference that matters, because in a steady stream of huge files both of those are tiny.

The tolerances depend only on the history and on the file's number of rows. If they used the file's own
variance, say, then one absurd label would widen them enough to let itself pass.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import groupby, islice
from math import inf, log, sqrt
from operator import attrgetter
from statistics import fmean, median
from typing import NamedTuple

MIN_ROWS = 100
MAX_POOLED_ROWS = 1000
"""A small file is also judged together with those just before it, up to this many rows in all."""
MIN_PERIOD_ROWS = 200
MIN_PERIODS = 5
MAX_PERIODS = 50
SPREADS = 1.75
"""The tolerance in widths of the periods' interdecile range, which is 2.56 standard deviations."""
STANDARD_ERRORS = 4.0
TINY = 1e-30
"""Stands in for 0 where a logarithm or a division needs a positive number."""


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


class Anomaly(NamedTuple):
    """Why a file is unusual.

    If it ``scores_badly``, its labels are as usual, so the model may be at fault instead of the file.
    """

    reason: str
    scores_badly: bool


class _Statistic(NamedTuple):
    """A number by which files are compared.

    Attributes:
        name: What messages call it.
        read: Returns its value, or None if the rows have none.
        scale: Transforms a value so that equal differences matter equally.
        noise: Its standard error on that scale in a typical period, times the root of the rows.
        least: The least difference on that scale that matters.
        worse: For a score, the sign of a change for the worse. It is 0 for a statistic of the labels.
        most: The distance from the interdecile range, unscaled, that no spread excuses. A rate needs
            this limit, or a wide spread would tolerate every value from 0 to 1.
    """

    name: str
    read: Callable[[FileSummary], float | None]
    scale: Callable[[float], float]
    noise: float
    least: float
    worse: int = 0
    most: float = inf


def find_anomaly(file: FileSummary, recent: Sequence[RecentFile]) -> Anomaly | None:
    """Return why a file is unusual, or None if it is not, or if there is too little to tell.

    Args:
        file: The file to judge.
        recent: The earlier files of its partition, the newest first.
    """
    learned = [one for one in recent if not one.is_held]
    groups = list(islice(_periods(learned, file.rows), MAX_PERIODS))
    if len(groups) < MIN_PERIODS:
        return None
    periods = [_pool([one.summary for one in group]) for group in groups]
    reviewed = ([one.summary for one in group if one.is_accepted] for group in groups)
    accepted = [_pool(parts) for parts in reviewed if parts]
    parts = [file, *(one.summary for one in recent)]
    for doublings in range(len(parts).bit_length()):
        pooled = _pool(parts[: 2**doublings])
        if doublings and pooled.rows > MAX_POOLED_ROWS:
            break
        if pooled.rows < MIN_ROWS:
            continue
        for statistic in _statistics(periods, pooled):
            if anomaly := _judge(statistic, file, pooled, periods, accepted):
                return anomaly
    return None


def _judge(
    statistic: _Statistic,
    file: FileSummary,
    pooled: FileSummary,
    periods: Sequence[FileSummary],
    accepted: Sequence[FileSummary],
) -> Anomaly | None:
    """Apply the module's rule to one statistic of the rows ``pooled``, which end with ``file``."""
    scale = statistic.scale
    value = statistic.read(pooled)
    history = sorted(one for one in map(statistic.read, periods) if one is not None)
    if value is None or len(history) < MIN_PERIODS:
        return None
    center = median(history)
    own = statistic.read(file)
    # The first good file after a bad day is pooled with bad ones, but is unlike them.
    if own is not None and abs(own - center) < abs(own - value):
        return None
    tenth = (len(history) + 4) // 10
    low = history[tenth]
    high = history[-1 - tenth]
    # A short history shows too little of the spread.
    spread = (scale(high) - scale(low)) * (1 + MIN_PERIODS / len(history))
    if max(low - value, value - high) > statistic.most:
        spread = 0.0
    standard_error = statistic.noise / sqrt(pooled.rows)
    tolerance = max(SPREADS * spread, STANDARD_ERRORS * standard_error, statistic.least)

    # All values between the median and those that the user has accepted count as central.
    central = [center, *(one for one in map(statistic.read, accepted) if one is not None)]
    nearest = min(max(value, min(central)), max(central))
    difference = scale(value) - scale(nearest)
    if abs(difference) <= tolerance:
        return None
    rows = f"its {pooled.rows:,}" if pooled is file else f"the last {pooled.rows:,}"
    usual = f"{low:.3g} to {high:.3g} in recent files"
    reason = f"the {statistic.name} is {value:.3g} in {rows} rows, against {usual}"
    return Anomaly(reason, scores_badly=difference * statistic.worse > 0)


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


def _statistics(periods: Sequence[FileSummary], file: FileSummary) -> Iterator[_Statistic]:
    """Yield the statistics of the labels, and then the scores.

    Of ``file``, only the number of rows and the names of the classes are used.
    """

    def ratios(per_row: float) -> Callable[[float], float]:
        """Return a logarithmic scale. It adds what one row contributes, so that 0 stays finite."""
        return lambda value: log(value + max(per_row / file.rows, TINY))

    loss = max(median(map(_loss, periods)), TINY)
    if not file.rates:
        variance = median(map(_variance, periods))
        yield _Statistic("mean label", _mean, float, noise=sqrt(variance), least=3 * sqrt(variance))
        # Long tails make a variance erratic. It shows labels that are all equal, or in another unit.
        yield _Statistic("labels' variance", _variance, ratios(variance), noise=10, least=log(100))
        yield _Statistic("mean absolute error", _loss, ratios(loss), noise=2, least=log(2), worse=1)
        return
    for label in sorted(file.rates, reverse=True):
        rate = partial(_rate, label)
        yield _Statistic(f"rate of label {label}", rate, _log_odds, noise=2, least=log(3), most=0.4)
    # A single rare class may come and go, but not all of them together. They are a Poisson count.
    noise = 1 / sqrt(max(median(map(_minority, periods)), TINY))
    yield _Statistic("rate of the rarer labels", _minority, ratios(1), noise, least=log(3))
    if weight := median(one.auc_weight / one.rows for one in periods):
        noise = 1 / sqrt(weight)
        # The first file with a leak gains only about 0.1, because the model has yet to rely on it.
        auc = median(one.auc for one in periods if one.auc_weight)
        least = _log_odds(auc + 0.04) - _log_odds(auc - 0.04)
        # The log odds have a slope of about 4 in the middle.
        yield _Statistic("ROC AUC", _auc, _log_odds, 4 * noise, least, worse=-1)
        # However much real days differ above chance, they hardly differ in how far they fall below it.
        # Chance reaches as far as its confidence interval. So a model with skill need not fall all
        # `STANDARD_ERRORS` below 0.5, which flipped labels often fail to do in 1,000 rows.
        chance = 0.5 + 2 * noise / sqrt(file.rows)
        yield _Statistic("ROC AUC", _auc, partial(min, chance), noise, least=0.05, worse=-1)
    # A small log loss comes from a few rows, each of which adds about 4.
    yield _Statistic("loss", _loss, ratios(4), noise=sqrt(4 / loss), least=log(2), worse=1)


_loss = attrgetter("loss")
_mean = attrgetter("mean")
_variance = attrgetter("variance")


def _log_odds(share: float) -> float:
    """Return log odds that are smoothed, so that the shares within 5 % of 0 or of 1 differ little."""
    return log((share + 0.05) / (1 - share + 0.05))


def _rate(label: str, summary: FileSummary) -> float:
    return summary.rates.get(label, 0.0)


def _minority(summary: FileSummary) -> float:
    return 1 - max(summary.rates.values())


def _auc(summary: FileSummary) -> float | None:
    return summary.auc if summary.auc_weight else None
