"""From checked rows to a data set: hold out rows, and prepare the features."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import numpy.typing as npt

from nodes.data.config import Standardize, Task
from nodes.data.dataset import PIXEL, Dataset
from nodes.data.sampling import SPLIT, VALIDATION, hold_out
from nodes.data.schema import Schema
from nodes.data.tables.features import FLOAT32_MAX, TableFeatures
from nodes.data.transforms.scaling import Transform
from nodes.data.types import Labels, RawFeatures
from nodes.errors import DataError


@dataclass(frozen=True, eq=False)
class Examples:
    """Features [rows, features] of any real dtype, and int32 labels or float32 targets."""

    x: RawFeatures
    y: Labels


def fits_float32(values: npt.NDArray[Any]) -> npt.NDArray[np.bool_]:
    """Return for each value True if it is a finite float32; NaN is not."""
    if values.dtype.itemsize <= np.dtype(np.float32).itemsize:
        return np.asarray(np.isfinite(values))  # float16 cannot hold float32's maximum
    return np.asarray(np.abs(values) <= FLOAT32_MAX)


def split(
    rows: Examples, task: Task, fraction: float, use: int = SPLIT, *, seed: int
) -> tuple[Examples, Examples]:
    """Hold out a fixed share of the rows, stratified by class in a classification."""
    labels = rows.y if task == "classification" else None
    kept, held = hold_out(labels, len(rows.x), fraction, use, seed)  # type: ignore[arg-type]
    return Examples(rows.x[kept], rows.y[kept]), Examples(rows.x[held], rows.y[held])


def assemble(
    name: str,
    task: Task,
    train: Examples,
    test: Examples,
    *,
    outputs: int,
    shape: tuple[int, ...],
    pixels: bool,
    standardize: Standardize,
    fill: bool = False,
    class_names: tuple[str, ...] = (),
    validation: Examples | float = 0.0,
    split_seed: int = 0,
    scale: float = PIXEL,
) -> Dataset:
    """Make a data set of training and test rows.

    ``validation`` is rows of its own, or the share of the training rows to hold out, which
    ``split_seed`` chooses. Pixels are
    multiplied by ``scale``; others are standardized by the training rows' mean and deviation if asked,
    and ``fill`` puts that mean in place of NaN. What is only multiplied stays 8-bit if all of it is;
    else features become float32. Raises DataError if no row is left to train on, or none is held out.
    """
    if isinstance(validation, Examples):
        held = validation
    elif validation:
        train, held = split(train, task, validation, VALIDATION, seed=split_seed)
        if not len(held.x):
            raise DataError(
                f"{name}: data.validation = {validation:g} holds out no row: it is too small"
            )
    else:
        held = Examples(train.x[:0], train.y[:0])
    if not len(train.x):
        raise DataError(
            f"{name}: no training row is left: it has too few rows, or data.test is big"
        )
    parts: list[Any] = [train.x, held.x, test.x]
    if pixels:
        filled = Transform.fit(train.x, standardize=False, fill=fill)
        transform = replace(filled, scale=scale)
    else:
        marks = train.x.marks if isinstance(train.x, TableFeatures) else None
        transform = Transform.fit(train.x, standardize=standardize, fill=fill, marks=marks)
    if transform.mean is not None or any(part.dtype != np.uint8 for part in parts):
        parts = [transform.apply(part) for part in parts]
    train_x, validation_x, test_x = (np.ascontiguousarray(part) for part in parts)
    return Dataset(
        name=name,
        schema=Schema(task, shape, outputs, class_names, transform),
        train_x=train_x,
        train_y=train.y,
        validation_x=validation_x,
        validation_y=held.y,
        test_x=test_x,
        test_y=test.y,
    )
