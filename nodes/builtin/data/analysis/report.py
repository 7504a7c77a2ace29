"""The classes that hold the report of ``paramserver analyze``, such as each column's statistics."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

import numpy as np

from nodes.builtin.data.analysis.leaks import Leak
from nodes.builtin.data.schema import RARE_CLASS_ADVICE
from paramserver.base import Doubles

QUANTILES = {"min": 0.0, "1%": 0.01, "25%": 0.25, "50%": 0.5, "75%": 0.75, "99%": 0.99, "max": 1.0}
BINS = 12
RARE_CLASS = 0.1
"""A class is rare if it has fewer rows than this fraction of the largest one's."""


@dataclass
class ColumnSummary:
    """Summary statistics of one column of tabular data, or of all values of an array.

    `missing`, `invalid`, `mean`, and the quantiles `min` and `max` cover all rows. The other statistics
    are computed from a sample of the rows.

    Attributes:
        name: The column's name.
        type: "number", "date", "category", "text", "tokens", "list" or "sparse".
        use: "feature", "label", or why training leaves it out: "dropped" (by the recipe),
            "identifier", "constant", "empty" or "unsupported".
        steps: The pipeline steps that training applies to it.
        features: The number of features that those steps produce.
        missing: The number of rows without a value.
        invalid: The number of rows whose value is not of the column's type.
        distinct: The number of distinct values; None for lists.
        mean: The mean of the numbers.
        quantiles: The quantiles of the column's values. Dates count as seconds since 1970, and texts
            and lists as their lengths.
        histogram: The row counts in equal intervals from the sample's minimum to its maximum. For a
            categorical column, it has the counts of the most frequent categories.
        top: The most frequent categories, with their share of the rows.
    """

    name: str
    type: str
    use: str = "feature"
    steps: list[str] = field(default_factory=list)
    features: int = 0
    missing: int = 0
    invalid: int = 0
    distinct: int | None = None
    mean: float | None = None
    quantiles: dict[str, float] | None = None
    histogram: list[int] = field(default_factory=list)
    top: dict[str, float] | None = None

    def describe_numbers(self, values: Doubles) -> None:
        """Set the column's `mean`, `quantiles` and `histogram` from a sample of its values.

        NaN marks a missing value, and is ignored.
        """
        values = values[~np.isnan(values)]
        if not len(values):
            return
        self.mean = float(values.mean())
        points = np.quantile(values, list(QUANTILES.values()), method="nearest")
        self.quantiles = dict(zip(QUANTILES, points.tolist(), strict=True))
        offsets = values - values.min()
        span = float(np.ptp(values))
        if span >= BINS or (offsets != np.floor(offsets)).any():  # else a bar for each integer
            offsets = np.minimum(offsets / span * BINS, BINS - 1)
        self.histogram = np.bincount(offsets.astype(np.int64)).tolist()


@dataclass
class Analysis:
    """What ``paramserver analyze --json`` prints.

    Attributes:
        data: The name of the data.
        rows: The number of examples.
        sampled_rows: The size of the uniform sample that quantiles, histograms and leaks are from.
        task: The value of `data.task`.
        label: The label column of tabular data, or a list of several.
        shape: The shape of one example as the model sees it; None if nothing can be trained.
        sparse: True if the model also reads ids, which `shape` does not count.
        columns: The columns of tabular data, or a summary of all input values.
        classes: The number of rows of each class, most frequent first.
        leaks: The columns that are likely to leak the label.
        warnings: Possible problems that the user should check before training, one line each.
    """

    data: str
    rows: int
    sampled_rows: int
    task: str
    label: str | list[str] | None = None
    shape: tuple[int, ...] | None = None
    sparse: bool = False
    columns: list[ColumnSummary] = field(default_factory=list)
    classes: dict[str, int] | None = None
    leaks: list[Leak] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)

    def set_classes(self, counts: Mapping[str, int]) -> None:
        """Store the number of rows in each class, and add a warning if the classes are imbalanced."""
        self.classes = dict(sorted(counts.items(), key=lambda item: (-item[1], item[0])))
        present = [name for name, count in self.classes.items() if count]
        if len(present) < 2:
            self.warnings.append("the label has fewer than two classes: there is nothing to learn")
        elif counts[present[-1]] < RARE_CLASS * counts[present[0]]:
            self.warnings.append(
                f"the classes are imbalanced: {present[0]!r} has {counts[present[0]]:,} rows and "
                f"{present[-1]!r} {counts[present[-1]]:,}: {RARE_CLASS_ADVICE}"
            )
