"""Detects label leakage: feature columns from which the label can be computed directly.

A leak is a single column or a simple formula of several columns. This module needs only NumPy.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np

from paramserver.base import Doubles

MIN_ROWS = 30
MIN_DEPENDENCE = 0.98
"""The share of the label's variation that a single column must explain to count as a leak."""
MIN_FORMULA_R2 = 0.9999
"""The R² from which a formula counts as a leak.

It allows only for rounding, because a linear model that merely fits well is not a leak.
"""
MAX_TERMS = 5
MAX_CANDIDATES = 256


@dataclass(frozen=True)
class Leak:
    """A likely target leak, which is a set of columns that (almost) determines the label.

    Attributes:
        columns: The names of the columns.
        score: The share of the label's variation that the columns explain, up to 1.
        formula: The label in terms of the columns, if it is a sum or a product.
    """

    columns: tuple[str, ...]
    score: float
    formula: str | None = None


def find_leaks(
    numbers: Mapping[str, Doubles],
    categories: Mapping[str, Doubles],
    label: Doubles,
    *,
    classes: bool,
) -> list[Leak]:
    """Return the likely leaks in a sample of rows.

    Args:
        numbers: The values [rows] of each column that has an order, with NaN for missing values.
        categories: The integer codes [rows] of each categorical column.
        label: The class code or regression target of each row. No label may be missing.
        classes: True for classification.
    """
    if len(label) < MIN_ROWS or label.min() == label.max():
        return []
    # Shuffled, so that ties do not keep the order of a file that is sorted by its label.
    order = np.random.default_rng(0).permutation(len(label))
    target = (label if classes else _ranks(label))[order]
    leaks = []
    for name, values in {**numbers, **categories}.items():
        score = _dependence(values[order], target, ordered=name in numbers, classes=classes)
        if score >= MIN_DEPENDENCE:
            leaks.append(Leak((name,), score))
    if not classes:
        alone = {leak.columns[0] for leak in leaks}
        others = {name: values for name, values in numbers.items() if name not in alone}
        formula = _find_formula(others, label, product=False)
        formula = formula or _find_formula(others, label, product=True)
        if formula is not None:
            leaks.append(formula)
    return leaks


def _ranks(values: Doubles) -> Doubles:
    ranks: Doubles = np.searchsorted(np.sort(values), values).astype(np.float64)
    return ranks


def _dependence(values: Doubles, label: Doubles, *, ordered: bool, classes: bool) -> float:
    """Return how well a column determines the label.

    The score compares the labels of rows that are neighbors in ``values`` with the labels of random
    rows.

    It is 1 if the label is a function of the column and about 0 for noise, and it fits no model
    (Chatterjee 2021, "A new coefficient of correlation"). A missing value is treated as one more
    distinct value.
    """
    values = np.nan_to_num(values, nan=np.inf)
    order = np.argsort(values, kind="stable")
    values = values[order]
    label = label[order]
    pairs = values[1:] == values[:-1]
    boundaries = 0
    counts = np.unique(label, return_counts=True)[1]
    if pairs.mean() < 0.9 and ordered:
        pairs[:] = True
        boundaries = len(counts) - 1
    elif pairs.mean() < 0.5:
        return 0.0
    steps = np.diff(label)[pairs]
    if not classes:
        return float(1 - np.square(steps).mean() / (2 * label.var()))
    expected = len(steps) * (1 - np.square(counts / len(label)).sum())
    if expected < 10 * max(boundaries, 1):  # so few changes of class could be chance
        return 0.0
    return float(1 - max(int(np.count_nonzero(steps)) - boundaries, 0) / expected)


def _find_formula(numbers: Mapping[str, Doubles], label: Doubles, *, product: bool) -> Leak | None:
    """Return a leak if the label is a weighted sum of a few columns, and otherwise None.

    With ``product``, the search runs on logarithms, and so finds a product of powers instead.
    """
    columns = dict(list(numbers.items())[: min(MAX_CANDIDATES, len(label) // 5)])
    if product:
        rows = label > 0
        columns = {name: _log(values[rows]) for name, values in columns.items()}
        label = np.log(label[rows])
    columns = {name: v for name, v in columns.items() if len(np.unique(v[~np.isnan(v)])) > 1}
    if not columns:
        return None
    names = list(columns)
    x = np.stack(list(columns.values()), axis=1)
    x = x - np.nanmean(x, axis=0)
    scale = np.nanstd(x, axis=0)
    x /= scale
    # A fit to all columns at once also finds a difference whose terms say nothing by themselves.
    ranking = np.argsort(-np.abs(_fit(np.nan_to_num(x), label)[0]), kind="stable")
    for count in range(1, min(MAX_TERMS, len(names)) + 1):
        chosen = np.sort(ranking[:count])
        complete = ~np.isnan(x[:, chosen]).any(axis=1)
        if complete.sum() < max(MIN_ROWS, len(label) // 2):
            return None
        weights, score = _fit(x[:, chosen][complete], label[complete])
        if score >= MIN_FORMULA_R2:
            terms = dict(zip((names[i] for i in chosen), weights / scale[chosen], strict=True))
            return Leak(tuple(terms), score, _format(terms, product=product))
    return None


def _log(values: Doubles) -> Doubles:
    logarithms: Doubles = np.log(np.where(values > 0, values, np.nan))
    return logarithms


def _fit(x: Doubles, y: Doubles) -> tuple[Doubles, float]:
    """Return the least-squares weights [columns] of a fit with an intercept, and its R²."""
    x = x - x.mean(axis=0)
    y = y - y.mean()
    weights = np.linalg.lstsq(x, y, rcond=None)[0].astype(np.float64)
    total = float(y @ y)
    return weights, 1 - float(np.square(y - x @ weights).sum()) / total if total else 0.0


def _format(terms: Mapping[str, float], *, product: bool) -> str:
    """Format a leak's formula, such as "a - 2 * b" or "a / b", without its constant term.

    ``terms`` maps column names to their weights, or to their exponents if ``product`` is true.
    """
    parts = []
    for name, weight in sorted(terms.items(), key=lambda term: term[1] < 0):
        size = f"{abs(weight):.3g}"
        if product:
            operator = "/" if weight < 0 else "*"
            term = f"{name}^{size}"
        else:
            operator = "-" if weight < 0 else "+"
            term = f"{size} * {name}"
        if size == "1":
            term = name
        parts.append(f"{operator} {term}")
    text = " ".join(parts)
    return f"1 {text}" if text.startswith("/") else text.removeprefix("+ ").removeprefix("* ")
