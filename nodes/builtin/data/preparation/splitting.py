"""Deterministic, stratified splitting of a stream of rows into training, validation and test rows."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import numpy.typing as npt

from nodes.builtin.data.blocks.manifest import SplitName
from nodes.builtin.data.config import DataConfig
from nodes.errors import EmptySplit
from nodes.run import TEST_SPLIT_STREAM, VALIDATION_SPLIT_STREAM, shuffle

TRAIN = 0
VALIDATION = 1
TEST = 2
SPLIT_CODES: dict[SplitName, int] = {"train": TRAIN, "validation": VALIDATION, "test": TEST}
STRATUM_ROWS = 1 << 16
"""The number of consecutive rows of a class that form a stratum.

The held-out fraction is drawn from each stratum separately, which bounds the memory for the draw.
"""

Counts = Sequence[int] | npt.NDArray[np.integer]


class Splitter:
    """Assigns each row of a stream to a split, in memory that does not grow with the rows.

    The fraction `data.test` of each class is held out for testing, and then the fraction
    `data.validation` of the rest for validation. Each class keeps at least one training row. The result
    depends on `data.split_seed` and on the sequence of the labels, but not on the batches; use a new
    splitter for each pass over the rows.

    Args:
        name: The dataset's name, for messages.
        config: The fractions and the seed.
        counts: The number of rows of each class, or ``[rows]`` in a regression.
        test: False if the data has its own test split.
        validation: False if the data has its own validation split.

    Attributes:
        sizes: The number of rows that each split gets.

    Raises:
        EmptySplit: The requested validation split would be empty.
    """

    def __init__(
        self,
        name: str,
        config: DataConfig,
        counts: Counts,
        *,
        test: bool = True,
        validation: bool = True,
    ) -> None:
        seed = config.split_seed
        fraction = config.validation if validation else 0.0
        self._test = _HoldOut(counts, config.test if test else 0.0, TEST_SPLIT_STREAM, seed)
        self._validation = _HoldOut(self._test.kept, fraction, VALIDATION_SPLIT_STREAM, seed)
        self.sizes: dict[SplitName, int] = {
            "train": sum(self._validation.kept),
            "validation": sum(self._validation.held),
            "test": sum(self._test.held),
        }
        if fraction and not self.sizes["validation"]:
            raise EmptySplit(
                f"{name}: data.validation = {fraction:g} gives an empty validation split: "
                "increase it"
            )

    def assign(self, labels: npt.NDArray[np.integer] | int) -> npt.NDArray[np.uint8]:
        """Return `TRAIN`, `VALIDATION` or `TEST` for each of the next rows.

        Args:
            labels: The class index of each row. In a regression, pass the number of rows instead.

        Raises:
            ValueError: A class has more rows than ``counts`` said.
        """
        if isinstance(labels, int):
            return self._assign(0, labels)
        splits = np.empty(len(labels), np.uint8)
        # NumPy sorts 16-bit integers in linear time.
        narrow = labels.astype(np.uint16) if len(self._test.kept) <= 1 << 16 else labels
        order = np.argsort(narrow, kind="stable")
        start = 0
        counts = np.bincount(labels)
        for label in np.flatnonzero(counts).tolist():
            count = int(counts[label])
            splits[order[start : start + count]] = self._assign(label, count)
            start += count
        return splits

    def _assign(self, label: int, count: int) -> npt.NDArray[np.uint8]:
        splits = np.full(count, TEST, np.uint8)
        kept = np.flatnonzero(~self._test.take(label, count))
        splits[kept] = self._validation.take(label, len(kept))  # True is `VALIDATION`
        return splits


class _HoldOut:
    """Decides which rows are held out from training, so that each class loses the same fraction."""

    def __init__(self, counts: Counts, fraction: float, stream: int, seed: int) -> None:
        self._counts = [int(count) for count in counts]
        self.held = [min(round(count * fraction), max(count - 1, 0)) for count in self._counts]
        self.kept = [count - held for count, held in zip(self._counts, self.held, strict=True)]
        self._stream = stream
        self._seed = seed
        self._ranks = np.cumsum(np.array(self._counts) > 0) - 1  # absent classes change nothing
        self._strata = [0] * len(self._counts)
        self._ahead = [np.zeros(0, bool)] * len(self._counts)

    def take(self, label: int, count: int) -> npt.NDArray[np.bool_]:
        """Return whether each of the next ``count`` rows of a class is held out."""
        parts = [self._ahead[label]]
        available = len(self._ahead[label])
        while available < count:
            parts.append(self._next_stratum(label))
            available += len(parts[-1])
        mask = np.concatenate(parts) if len(parts) > 1 else parts[0]
        self._ahead[label] = mask[count:]
        return mask[:count]

    def _next_stratum(self, label: int) -> npt.NDArray[np.bool_]:
        stratum = self._strata[label]
        total = self._counts[label]
        held = self.held[label]
        self._strata[label] += 1
        start = stratum * STRATUM_ROWS
        stop = min((stratum + 1) * STRATUM_ROWS, total)
        if start >= stop:
            raise ValueError(f"class {label} has more than the {total:,} rows that were counted")
        mask = np.zeros(stop - start, bool)
        if count := held * stop // total - held * start // total:
            index = int(self._ranks[label]) + (stratum << 32)
            mask[shuffle(self._seed, self._stream, index, len(mask))[:count]] = True
        return mask
