"""An in-memory dataset, and minibatch extraction from it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt
import xxhash

from nodes.data.config import Task
from nodes.data.sampling import permutation
from nodes.data.schema import Schema
from nodes.data.transforms.scaling import Transform
from nodes.data.types import Features, Labels
from paramserver.base.arrays import Doubles, Floats
from paramserver.base.wording import pluralize

PIXEL_SCALE = 1.0 / 255.0


@dataclass(frozen=True, repr=False, eq=False)
class Dataset:
    """Training, validation and test splits in memory. All values are finite and all labels in range.

    Features are [rows, features]. They are either float32 and already preprocessed, or uint8 and
    preprocessed per minibatch; all splits have the same dtype. Labels are int32 class indices
    [rows], or [rows, positions] for sequences. Regression targets are float32 [rows, outputs],
    standardized if `schema.target` is set.

    Attributes:
        name: The name used in messages.
        schema: The shapes, class names and preprocessing.
        train_x: Training features.
        train_y: Training labels or targets.
        validation_x: Validation features; may have no rows.
        validation_y: Validation labels or targets.
        test_x: Test features; may have no rows.
        test_y: Test labels or targets.
    """

    name: str
    schema: Schema
    train_x: Features
    train_y: Labels
    validation_x: Features
    validation_y: Labels
    test_x: Features
    test_y: Labels

    def __repr__(self) -> str:
        nouns = ("class", "classes") if self.task == "classification" else ("target",)
        held_out = f"{len(self.test_x):,} test rows"
        if len(self.validation_x):
            held_out = f"{len(self.validation_x):,} validation and {held_out}"
        separator = ", " if len(self.validation_x) else " and "
        return (
            f"<Dataset {self.name}: {len(self.train_x):,} training{separator}{held_out}, "
            f"{pluralize(self.features, 'feature')}, {pluralize(self.outputs, *nouns)}>"
        )

    @property
    def task(self) -> Task:
        """Classification or regression."""
        return self.schema.task

    @property
    def features(self) -> int:
        """The number of features per example."""
        return self.schema.features

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of one example before flattening."""
        return self.schema.shape

    @property
    def outputs(self) -> int:
        """The number of classes or regression targets."""
        return self.schema.outputs

    @property
    def class_names(self) -> tuple[str, ...]:
        """The class names; empty if the classes are integers from 0."""
        return self.schema.class_names

    @property
    def transform(self) -> Transform:
        """The feature preprocessing, applied at load time, or per minibatch for uint8 features."""
        return self.schema.transform

    @property
    def examples(self) -> int:
        """The number of training examples per epoch."""
        return len(self.train_x)

    @property
    def test_targets(self) -> Labels | Doubles:
        """The test labels, or the test regression targets in their original units."""
        target = self.schema.target
        return self.test_y if target is None else target.inverse(self.test_y)

    @property
    def scale(self) -> float:
        """The factor applied to the stored features per minibatch; 1 unless they are uint8."""
        return self.transform.scale if self.train_x.dtype == np.uint8 else 1.0

    def class_counts(self) -> npt.NDArray[np.int64]:
        """Return the number of training examples per class."""
        return np.bincount(self.train_y, minlength=self.outputs)

    def order(self, seed: int, epoch: int) -> npt.NDArray[np.int64]:
        """Return an epoch's shuffled training row indices, which depend only on seed and epoch."""
        return permutation(seed, epoch, self.examples)

    def buffers(self, rows: int) -> tuple[Floats, Labels]:
        """Allocate zeroed feature and label arrays for a minibatch of ``rows`` examples.

        Returns:
            float32 features [rows, features], and labels or targets with the dtype and trailing
            shape described in `Dataset`.
        """
        x = np.zeros((rows, self.features), np.float32)
        if self.task == "regression":
            return x, np.zeros((rows, self.outputs), np.float32)
        positions = self.schema.positions
        return x, np.zeros(rows if positions == 1 else (rows, positions), np.int32)

    def batch(self, indices: npt.NDArray[np.int64], x: Floats, y: npt.NDArray[Any]) -> None:
        """Copy the preprocessed training rows ``indices`` into ``x``, and their labels into ``y``.

        Raises:
            IndexError: An index is out of range.
        """
        np.take(self.train_y, indices, axis=0, out=y)
        if self.train_x.dtype == np.uint8:
            self.transform.apply(np.take(self.train_x, indices, axis=0), x)
        else:
            np.take(self.train_x, indices, axis=0, out=x)

    def validation_batch(self, start: int, stop: int, x: Floats, y: npt.NDArray[Any]) -> None:
        """Copy the preprocessed validation rows ``[start, stop)`` into ``x`` and ``y``."""
        y[...] = self.validation_y[start:stop]
        self._prepare(self.validation_x[start:stop], x)

    def test_batch(self, start: int, stop: int, x: Floats, y: npt.NDArray[Any]) -> None:
        """Copy the preprocessed test rows ``[start, stop)`` into ``x`` and ``y``."""
        y[...] = self.test_y[start:stop]
        self._prepare(self.test_x[start:stop], x)

    def _prepare(self, rows: Features, x: Floats) -> None:
        if rows.dtype == np.uint8:
            self.transform.apply(rows, x)
        else:
            x[...] = rows

    def fingerprint(self) -> str:
        """Return a hex xxh3-128 hash of all splits, used to check that two runs have the same data."""
        digest = xxhash.xxh3_128()
        digest.update(f"{self.task} {self.outputs} {self.shape} {self.scale!r}".encode())
        for array in (
            *(self.train_x, self.train_y),
            *(self.validation_x, self.validation_y),
            *(self.test_x, self.test_y),
        ):
            digest.update(f"{array.dtype} {array.shape}".encode())
            digest.update(np.ascontiguousarray(array).reshape(-1).view(np.uint8).data)
        return digest.hexdigest()
