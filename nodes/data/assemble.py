"""Builds a `Dataset` from validated examples: holds out splits and preprocesses the features."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import numpy.typing as npt

from nodes.data.config import DataConfig
from nodes.data.dataset import PIXEL_SCALE, Dataset
from nodes.data.sampling import TEST_SPLIT_STREAM, VALIDATION_SPLIT_STREAM, hold_out
from nodes.data.schema import Schema
from nodes.data.tables.features import FLOAT32_MAX, TableFeatures
from nodes.data.transforms.scaling import Transform
from nodes.data.types import Labels, RawFeatures
from nodes.errors import DataError


@dataclass(frozen=True, eq=False)
class Examples:
    """Raw features with their labels.

    Attributes:
        x: Features [rows, features] of any real dtype.
        y: int32 class indices [rows], or float32 regression targets [rows, targets].
    """

    x: RawFeatures
    y: Labels


def fits_float32(values: npt.NDArray[Any]) -> npt.NDArray[np.bool_]:
    """Return a mask of the values that are finite when cast to float32."""
    if values.dtype.itemsize <= np.dtype(np.float32).itemsize:
        return np.asarray(np.isfinite(values))  # float16 cannot hold float32's maximum
    return np.asarray(np.abs(values) <= FLOAT32_MAX)


def _split(
    rows: Examples, config: DataConfig, fraction: float, stream: int
) -> tuple[Examples, Examples]:
    """Split examples into (kept, held out), stratified by class in a classification; see `hold_out`."""
    labels = rows.y if config.task == "classification" else None
    kept, held = hold_out(labels, len(rows.x), fraction, stream, config.split_seed)  # type: ignore[arg-type]
    return Examples(rows.x[kept], rows.y[kept]), Examples(rows.x[held], rows.y[held])


def assemble(
    name: str,
    config: DataConfig,
    train: Examples,
    test: Examples | None = None,
    validation: Examples | None = None,
    *,
    outputs: int,
    shape: tuple[int, ...],
    pixels: bool,
    fill: bool = False,
    class_names: tuple[str, ...] = (),
    scale: float = PIXEL_SCALE,
) -> Dataset:
    """Hold out the missing splits, fit the feature transform and build the dataset.

    Features stay uint8 if all splits are uint8 and are not standardized; they are then scaled per
    minibatch. Otherwise they are preprocessed here and stored as float32.

    Args:
        name: The dataset's name, for messages.
        config: The task, the split fractions and seed, and the kind of standardization.
        train: The training examples. The transform is fitted on these only.
        test: The test examples, or None to hold out `data.test` of ``train``.
        validation: The validation examples, or None to hold out `data.validation` of the rest.
        outputs: The number of classes or regression targets.
        shape: The shape of one example before flattening.
        pixels: Multiply the features by ``scale`` instead of standardizing them.
        fill: Impute NaN with the feature's training mean.
        class_names: The class names; empty if the classes are integers from 0.
        scale: The factor for pixels.

    Raises:
        DataError: The training split or the requested validation split is empty.
    """
    if test is None:
        train, test = _split(train, config, config.test, TEST_SPLIT_STREAM)
    if validation is None and config.validation:
        train, validation = _split(train, config, config.validation, VALIDATION_SPLIT_STREAM)
        if not len(validation.x):
            raise DataError(
                f"{name}: data.validation = {config.validation:g} gives an empty validation split: "
                "increase it"
            )
    elif validation is None:
        validation = Examples(train.x[:0], train.y[:0])
    if not len(train.x):
        raise DataError(f"{name}: the training split is empty: add rows, or lower data.test")
    splits: list[Any] = [train.x, validation.x, test.x]
    if pixels:
        imputer = Transform.fit(train.x, standardize=False, fill=fill)
        transform = replace(imputer, scale=scale)
    else:
        one_hot = train.x.one_hot if isinstance(train.x, TableFeatures) else None
        transform = Transform.fit(
            train.x, standardize=config.standardize, fill=fill, one_hot=one_hot
        )
    if transform.mean is not None or any(x.dtype != np.uint8 for x in splits):
        splits = [transform.apply(x) for x in splits]
    train_x, validation_x, test_x = (np.ascontiguousarray(x) for x in splits)
    return Dataset(
        name=name,
        schema=Schema(config.task, shape, outputs, class_names, transform),
        train_x=train_x,
        train_y=train.y,
        validation_x=validation_x,
        validation_y=validation.y,
        test_x=test_x,
        test_y=test.y,
    )
