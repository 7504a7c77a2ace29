"""Chooses the steps for columns that no explicit step turned into features."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import pyarrow.compute as pc

from nodes.builtin.data.config import Standardize
from nodes.builtin.data.pipeline.config import DatePart, Step
from nodes.builtin.data.pipeline.fitted import Column
from nodes.builtin.data.pipeline.inference import FEW_VALUES
from nodes.builtin.data.pipeline.operations.dates import DAY, DateParts
from nodes.builtin.data.pipeline.operations.lists import MAX_SCORE
from nodes.builtin.data.pipeline.operations.numbers import is_constant
from nodes.builtin.data.pipeline.values import Ragged, Strings, Value
from paramserver.base import Doubles

MARGIN = 2.0
"""How far a value may lie beyond the training range before it is clipped, in standard deviations."""
LONG_TAIL = 1.5
"""A column is long-tailed if its standard deviation is this many times what its quartiles suggest."""
MAX_LEVELS = 32
"""Integers with up to this many distinct values, such as hours, are also one-hot encoded."""
ROWS_PER_LEVEL = 30
"""The mean number of training rows per distinct value that an integer column needs to be one-hot."""
ROWS_PER_BIN = 250
"""The training rows per interval of a piecewise linear encoding. More intervals would overfit."""
MIN_BINS = 4
MAX_BINS = 48
MAX_EXTRA_FEATURES = 512
MAX_EXTRA_CELLS = 1 << 26
"""The limit on the number of piecewise linear features times the number of training rows."""
MAX_LEVEL_FEATURES = 1024
"""The limit on the one-hot features of all integer columns together."""
MANY_NUMBERS = 256
"""The number of numeric columns above which a long-tailed column is replaced by its quantile.

With fewer columns, the quantile is added as a second feature.
"""
MAX_CATEGORIES = 1000
MAX_CATEGORY_FEATURES = 8192
"""The limit on the one-hot features of all categorical columns together."""
MAX_TOKENS = 4096
WORD_NGRAMS = (1, 2)
CHAR_NGRAM = 4
MAX_SHORT_TEXT = 300
"""The mean size in bytes up to which a sparse model also reads a text's character n-grams.

It always reads the words and the pairs of words.
"""

# Validating a step costs as much as fitting it to a short column, so all numbers share these.
_IMPUTE = Step("impute")
_CLIP = Step("clip", min=0.0, max=1.0)
_MIN_MAX = Step("min_max")
_STANDARDIZE = Step("standardize")


@dataclass(frozen=True)
class Defaults:
    """Chooses the default steps for one dataset. The choice never depends on the labels.

    Attributes:
        rows: The total number of training rows, even if the pipeline is fitted to only a sample of
            them.
        numbers: The number of numeric columns, which share a budget of features.
        categories: The number of categorical columns, which also share a budget of features.
        scaling: `data.standardize`. Unless it is True, each number becomes exactly one feature.
        sparse: The value of `data.sparse`. If True, the steps make ids instead of building
            vocabularies.
    """

    rows: int
    numbers: int
    categories: int
    scaling: Standardize = True
    sparse: bool = False

    def steps(self, name: str, column: Column, value: Value) -> list[Step]:
        """Return the default steps to apply next to the column ``name``, whose sample is ``value``.

        The caller asks again for each resulting column that is not yet a feature.
        """
        if self.sparse or column.kind == "id":
            steps = self._ids(name, column, value)
            if steps:
                return steps
        match column.kind, value:
            case "number", np.ndarray():
                calendar = any(isinstance(step, DateParts) for step in column.steps)
                max_levels = MAX_LEVELS if calendar else MAX_LEVEL_FEATURES // self.numbers
                return self._number(
                    name, np.asarray(value, np.float64), min(max_levels, MAX_LEVELS)
                )
            case "date", np.ndarray():
                days = span_in_days(np.asarray(value, np.float64))
                return [Step("date_parts", name, parts=["elapsed", *calendar_parts(days)])]
            case "category", Strings():
                few = len(value.distinct().dictionary) <= FEW_VALUES
                min_count = 1 if few else max(3, len(value.codes) // 5000)
                share = max(
                    FEW_VALUES, min(MAX_CATEGORIES, MAX_CATEGORY_FEATURES // self.categories)
                )
                return [Step("one_hot", name, min_count=min_count, max_features=share)]
            case "text", _:
                return [
                    Step("tfidf", name, min_count=2, max_features=MAX_TOKENS),
                ]
            case "image", _:
                return [Step("normalize", name)]
            case "tokens", _:
                return [Step("one_hot", name, min_count=2, max_features=MAX_TOKENS)]
            case "list", Ragged():
                lengths = np.unique(np.diff(value.indptr))
                return [Step("vector" if np.count_nonzero(lengths) == 1 else "summarize", name)]
        return [Step("sparse", name)]

    def _ids(self, name: str, column: Column, value: Value) -> list[Step]:
        """Return the steps that turn a column into ids, or no steps if its type cannot become ids."""
        match column.kind, value:
            case "category" | "id", _:
                return [Step("ids", name)]
            case "text", Strings():
                words = Step("tokenize", name, ngrams=WORD_NGRAMS)
                if (pc.mean(pc.binary_length(value.decode())).as_py() or 0) > MAX_SHORT_TEXT:
                    return [words]
                chars = Step("tokenize", name, unit="char", ngrams=CHAR_NGRAM, output="{}:chars")
                return [chars, words]
            case "tokens", _:  # so that long texts do not outweigh short ones
                return [Step("ids", name, scale="l2")]
            case "sparse", Ragged():
                large = bool(self.scaling and (np.abs(value.values) > MAX_SCORE).any())
                return [Step("ids", name, scale="log" if large else "none")]
        return []

    def _number(self, name: str, value: Doubles, max_levels: int) -> list[Step]:
        known = np.sort(value[~np.isnan(value)])
        constant = not len(known) or is_constant(known)
        if not len(known) or (self.scaling and constant and len(known) == len(value)):
            return [Step("drop", name)]
        if self.scaling is not True:
            scale = Step("min_max" if self.scaling else "passthrough", name)
            return [Step("impute", name, strategy="mean", indicator=False), scale]
        if constant:  # only its presence says something
            return [_IMPUTE, Step("drop", name)]
        distinct = known[np.append(True, known[1:] != known[:-1])]
        low = float(distinct[0])
        high = float(distinct[-1])
        if len(distinct) == 2:  # standardizing would blow up a rare flag
            return [_IMPUTE, _clip(low, high), _MIN_MAX]
        steps = []
        levels = len(distinct) <= min(max_levels, len(known) // ROWS_PER_LEVEL)
        if levels and (distinct == np.floor(distinct)).all():
            steps.append(Step("one_hot", name, output="{}:value"))
        elif (bins := self._bins) >= MIN_BINS:
            steps.append(Step("piecewise_linear", name, output="{}:bins", bins=bins))
        steps.append(_IMPUTE)
        mean = float(known.mean())
        std = float(known.std())
        first = known[len(known) // 4]
        third = known[-1 - len(known) // 4]
        if std > LONG_TAIL * (third - first) / 1.349 and not levels:
            if self.numbers > MANY_NUMBERS:
                return [*steps, Step("quantile", name)]
            steps.append(Step("quantile", name, output="{}:quantile"))
        low = max(low - MARGIN * std, mean - MAX_SCORE * std)
        high = min(high + MARGIN * std, mean + MAX_SCORE * std)
        return [*steps, _clip(low, high), _STANDARDIZE]

    @property
    def _bins(self) -> int:
        features = min(MAX_EXTRA_FEATURES, MAX_EXTRA_CELLS // self.rows)
        return min(MAX_BINS, self.rows // ROWS_PER_BIN, features // self.numbers)


def _clip(low: float, high: float) -> Step:
    return _CLIP.model_copy(update={"min": low, "max": high})


def span_in_days(seconds: Doubles) -> float:
    """Return the days between the earliest and the latest of some Unix times, ignoring NaN."""
    known = seconds[~np.isnan(seconds)]
    return float(np.ptp(known)) / DAY if len(known) else 0.0


def calendar_parts(days: float) -> list[DatePart]:
    """Return the calendar parts to extract from a column whose training dates span ``days``.

    A part is extracted only if the training dates span its cycle. For example, the month needs about a
    year of dates, since later dates would otherwise have months that the model has never seen.
    """
    cycles: dict[DatePart, float] = {"month": 360, "weekday": 6, "hour": 0}
    return [part for part, length in cycles.items() if days >= length]
