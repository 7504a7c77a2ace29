"""A data set in memory, and how minibatches are taken from it."""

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

PIXEL = 1.0 / 255.0


@dataclass(frozen=True, repr=False, eq=False)
class Dataset:
    """Training, validation and test rows, checked: each number finite, each label in range.

    ``train_x``, ``validation_x`` and ``test_x`` are [rows, features], and all float32, prepared by
    the schema's transform, or all uint8, prepared as a minibatch is taken. ``train_y`` and the others
    are int32 [rows] in 0..outputs-1 in a classification, float32 [rows, outputs] in a regression, on
    the schema's ``target`` scale. If an example has several ``positions``, it has a label for each.
    Validation and test may have no rows.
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
        what = ("class", "classes") if self.task == "classification" else ("target",)
        held = f"{len(self.test_x):,} test rows"
        if len(self.validation_x):
            held = f"{len(self.validation_x):,} validation and {held}"
        between = ", " if len(self.validation_x) else " and "
        return (
            f"<Dataset {self.name}: {len(self.train_x):,} training{between}{held}, "
            f"{pluralize(self.features, 'feature')}, {pluralize(self.outputs, *what)}>"
        )

    @property
    def task(self) -> Task:
        """What is predicted: classes or numbers."""
        return self.schema.task

    @property
    def features(self) -> int:
        """The number of features of an example."""
        return self.schema.features

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of an example before it was made flat."""
        return self.schema.shape

    @property
    def outputs(self) -> int:
        """The number of classes or targets."""
        return self.schema.outputs

    @property
    def class_names(self) -> tuple[str, ...]:
        """What the classes are called; empty if they are numbers from 0."""
        return self.schema.class_names

    @property
    def transform(self) -> Transform:
        """How raw features are prepared: when read, or if uint8 when a minibatch is taken."""
        return self.schema.transform

    @property
    def examples(self) -> int:
        """The number of examples of an epoch."""
        return len(self.train_x)

    @property
    def test_targets(self) -> Labels | Doubles:
        """The labels of the test rows, or their targets in their own units."""
        target = self.schema.target
        return self.test_y if target is None else target.inverse(self.test_y)

    @property
    def scale(self) -> float:
        """The factor that rows have yet to be multiplied by: 1 unless they are uint8."""
        return self.transform.scale if self.train_x.dtype == np.uint8 else 1.0

    def class_counts(self) -> npt.NDArray[np.int64]:
        """Return how often each class is the answer in training."""
        return np.bincount(self.train_y, minlength=self.outputs)

    def order(self, seed: int, epoch: int) -> npt.NDArray[np.int64]:
        """Return the training rows of an epoch in their order, by seed and epoch alone."""
        return permutation(seed, epoch, self.examples)

    def buffers(self, rows: int) -> tuple[Floats, Labels]:
        """Return new arrays that hold a minibatch of ``rows``: inputs and labels or targets.

        Labels are int32 [rows], or [rows, positions] if an example has several.
        """
        x = np.zeros((rows, self.features), np.float32)
        if self.task == "regression":
            return x, np.zeros((rows, self.outputs), np.float32)
        positions = self.schema.positions
        return x, np.zeros(rows if positions == 1 else (rows, positions), np.int32)

    def batch(self, indices: npt.NDArray[np.int64], x: Floats, y: npt.NDArray[Any]) -> None:
        """Copy the training rows ``indices`` into ``x`` and ``y``, prepared.

        Raises IndexError if an index is outside the training rows.
        """
        np.take(self.train_y, indices, axis=0, out=y)
        if self.train_x.dtype == np.uint8:
            self.transform.apply(np.take(self.train_x, indices, axis=0), x)
        else:
            np.take(self.train_x, indices, axis=0, out=x)

    def validation_batch(self, start: int, stop: int, x: Floats, y: npt.NDArray[Any]) -> None:
        """Copy the validation rows ``[start, stop)`` into ``x`` and ``y``, prepared."""
        y[...] = self.validation_y[start:stop]
        self._prepare(self.validation_x[start:stop], x)

    def test_batch(self, start: int, stop: int, x: Floats, y: npt.NDArray[Any]) -> None:
        """Copy the test rows ``[start, stop)`` into ``x`` and ``y``, prepared."""
        y[...] = self.test_y[start:stop]
        self._prepare(self.test_x[start:stop], x)

    def _prepare(self, rows: Features, x: Floats) -> None:
        if rows.dtype == np.uint8:
            self.transform.apply(rows, x)
        else:
            x[...] = rows

    def fingerprint(self) -> str:
        """Return a checksum of all that training depends on: equal data, equal text (xxh3-128)."""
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
