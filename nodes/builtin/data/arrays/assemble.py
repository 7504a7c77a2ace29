"""Builds a `Dataset` from validated examples: holds out splits and preprocesses the features."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt

from nodes.builtin.data.blocks.manifest import SPLITS, SplitName
from nodes.builtin.data.config import DataConfig
from nodes.builtin.data.dataset import PIXEL_SCALE, Dataset
from nodes.builtin.data.encoded import Encoded, Labels, RawFeatures, Rows
from nodes.builtin.data.pipeline.scaling import Transform, chunks
from nodes.builtin.data.preparation.splitting import TRAIN, Splitter
from nodes.builtin.data.preparation.writer import BlockWriter
from nodes.builtin.data.pretrained import Pretrained
from nodes.builtin.data.schema import Schema
from nodes.errors import DataError
from nodes.run import ProgressMeter
from paramserver.base import Floats


@dataclass(frozen=True, eq=False)
class Examples:
    """Raw features with their labels.

    Attributes:
        x: Features [rows, features] of any real dtype.
        y: int32 class indices [rows], or targets [rows, targets].
        weights: Positive sample weights [rows], if there are any.
    """

    x: RawFeatures
    y: Labels
    weights: Floats | None = None

    def weights_of(self, rows: Rows) -> Floats | None:
        """Return the sample weights of some rows, if there are any."""
        return None if self.weights is None else self.weights[rows]


@dataclass(frozen=True, eq=False)
class RowView:
    """A lazy selection of an array's rows, which are flattened and copied only when they are read.

    Attributes:
        x: The array [rows, …].
        rows: The indices of the rows in the view; by default all.
    """

    x: RawFeatures
    rows: npt.NDArray[np.intp] | None = None

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape (rows, features)."""
        return len(self), math.prod(self.x.shape[1:])

    @property
    def dtype(self) -> np.dtype[Any]:
        """The element type."""
        return self.x.dtype

    def __len__(self) -> int:
        return len(self.x if self.rows is None else self.rows)

    def __getitem__(self, rows: Any, /) -> Any:
        values = np.asarray(self.x[rows if self.rows is None else self.rows[rows]])
        return values.reshape(len(values), self.shape[1])

    def __array__(self) -> npt.NDArray[Any]:
        return np.asarray(self[:])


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
    class_names: tuple[str, ...] = (),
    scale: float = PIXEL_SCALE,
    base: Pretrained | None = None,
    **details: Any,
) -> Dataset:
    """Hold out the missing splits, fit the feature transform and write the dataset to the cache.

    Features stay uint8 if all splits are uint8 and are not standardized; they are then scaled per
    minibatch. Otherwise they are preprocessed here and stored as float32. They are read in chunks,
    so they may be mapped from a file that is larger than memory.

    Args:
        name: The dataset's name, for messages.
        config: The task, the split fractions and seed, and the kind of standardization.
        train: The training examples. The transform is fitted on these only.
        test: The test examples, or None to hold out `data.test` of ``train``.
        validation: The validation examples, or None to hold out `data.validation` of the rest.
        outputs: The number of classes or regression targets.
        shape: The shape of one example before flattening.
        pixels: Multiply the features by ``scale`` instead of standardizing them.
        class_names: The class names; empty if the classes are integers from 0.
        scale: The factor for pixels.
        base: The model to fine-tune, whose transform and target scale are used instead.
        **details: Further fields of the `Schema`.

    Raises:
        DataError: The training split or the requested validation split is empty, or ``base`` is a
            model of a table.
        NotReady: The cache cannot be written.
    """
    if base is not None and base.schema.tabular is not None and not base.schema.image_spans:
        raise DataError(
            f"{name}: model.weights was trained on a table, whose preprocessing does not apply to "
            "arrays: pass a file or a data frame with its columns"
        )
    classes = config.task == "classification"
    splitter = Splitter(
        name,
        config,
        np.bincount(train.y) if classes else [len(train.y)],
        test=test is None,
        validation=validation is None,
    )
    if not splitter.sizes["train"]:
        raise DataError(f"{name}: the training split is empty: add rows, or lower data.test")
    splits = splitter.assign(train.y.astype(np.int32, copy=False) if classes else len(train.y))
    if base is not None and (transform := base.transform(config, shape)) is not None:
        shape = base.schema.shape  # the new examples may be flat
    elif pixels:
        transform = Transform(scale)
    else:
        kept = np.flatnonzero(splits == TRAIN)
        transform = Transform.fit(
            RowView(train.x, kept), standardize=config.standardize, weights=train.weights_of(kept)
        )
        del kept
    if base is not None:
        details |= {"target": base.target(config, outputs), "inherited": True}
    named: dict[SplitName, Examples | None] = {
        "train": train,
        "validation": validation,
        "test": test,
    }
    given = {split: rows for split, rows in named.items() if rows is not None}
    raw = transform.mean is None and all(rows.x.dtype == np.uint8 for rows in given.values())
    schema = Schema(config.task, shape, outputs, class_names, transform, **details)
    with BlockWriter(name, config, schema) as writer:
        with ProgressMeter(
            f"preparing {name}", sum(len(rows.y) for rows in given.values())
        ) as progress:
            for split, rows in given.items():
                for start, x in chunks(rows.x):
                    span = slice(start, start + len(x))
                    encoded = Encoded(x if raw else transform.apply(x), None, rows.weights_of(span))
                    writer.add(splits[span] if split == "train" else split, encoded, rows.y[span])
                    progress.advance(len(x))
        return writer.finish()


def from_arrays(name: str, schema: Schema, **splits: tuple[Any, Any]) -> Dataset:
    """Write examples that are already split and preprocessed to the cache.

    Args:
        name: The dataset's name, for messages.
        schema: The description of the examples.
        **splits: ``train``, and optionally ``validation`` and ``test``, each with features [rows,
            features] or `Encoded` rows, and labels or unscaled targets.
    """
    config = DataConfig(source="digits", standardize_target=False)
    with BlockWriter(name, config, schema) as writer:
        for split in SPLITS:
            if split in splits:
                x, y = splits[split]
                writer.add(split, x if isinstance(x, Encoded) else Encoded(x), y)
        return writer.finish()
