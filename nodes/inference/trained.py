"""A trained model in a program: load it and predict, with numpy alone."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any, cast

import numpy as np
import numpy.typing as npt

from nodes.data.assemble import fits_float32
from nodes.data.config import infer_source
from nodes.data.label_encoding import key_of
from nodes.data.readers.arrays import unboxed
from nodes.data.readers.npz import as_trained
from nodes.data.schema import Schema
from nodes.data.tables.features import TableFeatures
from nodes.data.tables.load import read_feature_table
from nodes.data.tables.memory import ColumnsByName, TableInMemory, columns_of
from nodes.data.types import RawFeatures
from nodes.errors import DataError, ModelError
from nodes.models.file import MODEL_FILE, SavedModel, read_model
from nodes.models.forward import MAX_BATCH_ROWS, Forward, HostForward
from nodes.models.model import Model
from paramserver.base.arrays import Doubles, Floats
from paramserver.base.wording import echo, pluralize, suppress_echo
from paramserver.config.sections import expand_path

Inputs = npt.ArrayLike | Sequence[Sequence[Any]] | ColumnsByName | TableFeatures
"""What a model predicts on."""


def load(path: str | Path) -> TrainedModel:
    """Load a trained model from a run's or a checkpoint's folder, or from its .safetensors file.

        model = nodes.load("runs/digits-20261120-220620-1c2d")
        probabilities = model.predict(images)

    Raises:
        ModelError: there is no file, it is damaged or of another format; one line that names it.
    """
    try:
        place = expand_path(path)
    except ValueError as error:
        raise ModelError(str(error)) from None
    if place.is_dir():
        if not (place / MODEL_FILE).is_file():
            raise ModelError(
                f"{place}: no {MODEL_FILE} in it: give the folder of a run that has finished, of a "
                "checkpoint, or a .safetensors file"
            )
        place = place / MODEL_FILE
    elif place.suffix and infer_source(place) is not None and place.is_file():
        raise ModelError(
            f"{place}: data, not a model: give the folder of a run, or its .safetensors file"
        )
    return TrainedModel(place, read_model(place))


class TrainedModel:
    """Predicts on raw features, prepared as they were in training; threads may share it."""

    def __init__(self, path: Path, saved: SavedModel) -> None:
        self.path = path
        self.model: Model = saved.model
        self.schema: Schema = saved.schema
        self.weights = saved.weights
        self._recipe = saved.recipe

    def __repr__(self) -> str:
        what = ("class", "classes") if self.schema.task == "classification" else ("target",)
        return (
            f"<TrainedModel {self.path}: {pluralize(self.schema.features, 'feature')}, "
            f"{pluralize(self.schema.outputs, *what)}, {pluralize(self.model.size, 'parameter')}>"
        )

    def __getstate__(self) -> dict[str, Any]:
        """Return what a pickle holds: not the forward pass, which is made again of the weights."""
        return {name: value for name, value in vars(self).items() if name != "_forward"}

    @property
    def recipe(self) -> Mapping[str, Any]:
        """The recipe that it was trained by; empty if the file has none."""
        try:
            recipe = json.loads(self._recipe or "{}")
        except (ValueError, RecursionError) as error:
            raise ModelError(f"{self.path}: damaged: its recipe is no JSON: {error}") from None
        return recipe if isinstance(recipe, dict) else {}

    @property
    def class_names(self) -> tuple[str, ...]:
        """The classes' names in the order of `predict`'s columns; empty in a regression."""
        return self.schema.labels

    def predict(self, x: Inputs) -> Floats:
        """Predict on raw features [rows, features], or [rows, *shape] as in training.

        If the model was trained on a table, ``x`` may be rows of numbers, texts and truth values, in
        the order of the table's columns. If that had a header, ``x`` may be columns by name: a dict, a
        pandas.DataFrame, or a dict of single values for one row. Other columns are passed over, and a
        text that is none of its column's categories counts as none. An empty cell counts as its
        column's mean in training, which is said if no cell was empty there.

        Returns float32: probabilities [rows, classes], or in a regression values [rows, targets]. It
        computes in float64, so that a row's result does not depend on the other rows.

        Raises:
            DataError: ``x`` has another width, or holds what is no finite number.
        """
        return self.postprocess(self.compute_outputs(x))

    def predict_classes(self, x: Inputs) -> npt.NDArray[Any]:
        """Return each row's most probable class by its name.

        If all names are whole numbers, so are the classes, unless the labels were an array of texts.

        Raises:
            DataError: as `predict`.
            ModelError: the model is a regression.
        """
        if self.schema.task == "regression":
            raise ModelError(f"{self.path}: a regression has no classes: use predict")
        keys = [key_of(name) for name in self.class_names]
        whole = not self.schema.text_labels and all(isinstance(key, int) for key in keys)
        chosen: npt.NDArray[Any] = np.array(keys if whole else self.class_names)[
            self.compute_outputs(x).argmax(axis=1)
        ]
        return chosen

    def compute_outputs(self, x: Inputs, forward: Forward | None = None) -> Doubles:
        """Compute the last layer's outputs for raw features, before softmax: [rows, outputs].

        An example with several positions has the outputs of one after those of the other.
        ``forward`` computes them, by default in numpy. Errors as `predict`.
        """
        raw = self._raw(x)
        found = np.empty((len(raw), self.schema.outputs * self.schema.positions))
        start = 0
        for part in self.iter_outputs(raw, forward):
            found[start : start + len(part)] = part
            start += len(part)
        return found

    def iter_outputs(self, x: Inputs, forward: Forward | None = None) -> Iterator[Doubles]:
        """Yield what `outputs` returns, `MAX_BATCH_ROWS` rows at a time."""
        raw, transform = self._raw(x), self.schema.transform
        if isinstance(raw, TableFeatures):
            transform = transform.filling()
        for start in range(0, len(raw), MAX_BATCH_ROWS):
            part = np.asarray(raw[start : start + MAX_BATCH_ROWS])
            with np.errstate(over="ignore", invalid="ignore"):
                prepared = transform.apply(part)
            if not np.isfinite(prepared).all():
                row, column = (int(i) for i in np.argwhere(~np.isfinite(prepared))[0])
                raise DataError(
                    f"row {start + row}, feature {column}: {part[row, column]!s} is not a finite "
                    "float32"
                )
            yield self.run_preprocessed(prepared, forward, start)

    def run_preprocessed(
        self, prepared: Floats, forward: Forward | None = None, first: int = 0
    ) -> Doubles:
        """Compute the outputs of prepared rows; ``first`` is the first row's number in errors.

        A regression's are in the target's own units.

        Raises:
            ModelError: an output is beyond float32.
        """
        with np.errstate(over="ignore", invalid="ignore"):
            found = (forward if forward is not None else self._forward)(prepared)
            found = self.model.predictions(found)
            if self.schema.target is not None:
                found = self.schema.target.inverse(found)
        fits = fits_float32(found)
        if not fits.all():
            row = int(np.argwhere(~fits)[0][0])
            raise ModelError(f"row {first + row}: the model's output for it is no finite float32")
        return found

    def postprocess(self, outputs: Doubles) -> Floats:
        """Return `outputs` as `predict` does: as probabilities, or as they are in a regression."""
        if self.schema.task == "classification":
            outputs = np.exp(outputs - outputs.max(axis=1, keepdims=True))
            outputs /= outputs.sum(axis=1, keepdims=True)
        return outputs.astype(np.float32)

    @cached_property
    def _forward(self) -> HostForward:
        return HostForward(self.model, self.weights)

    def _raw(self, x: Inputs) -> RawFeatures:
        if isinstance(x, TableFeatures):
            return x
        columns, features = self.schema.columns, self.schema.features
        if hasattr(x, "keys") and (columns or isinstance(x, Mapping)):
            return self._by_name(cast(ColumnsByName, x))
        try:
            raw = unboxed(np.asarray(x))
        except ValueError as error:  # rows of different lengths
            if columns:
                return self._by_column(columns_of(x, columns))
            raise DataError(f"the features are no array: {error}") from None
        numbers = raw.dtype.kind in "buif"
        raw = raw[:, None] if raw.ndim == features == 1 else as_trained(raw, self.schema.shape)
        if numbers and raw.ndim > 1 and raw.shape[1:] in ((features,), self.schema.shape):
            raw = raw.reshape(len(raw), features)
            if len(columns) != features or not np.isnan(raw).any():
                return raw
        if columns:
            return self._by_column(columns_of(raw if numbers else x, columns))
        if not numbers:
            raise DataError(f"the features are {raw.dtype}, not numbers")
        shape = self.schema.shape
        also = f" or [rows, {', '.join(map(str, shape))}]" if len(shape) > 1 else ""
        raise DataError(
            f"the features are {list(raw.shape)}, but the model takes [rows, {features}]{also}"
        )

    def _by_name(self, columns: ColumnsByName) -> TableFeatures:
        if not all(column.name for column in self.schema.columns) or not self.schema.columns:
            raise DataError(
                f"{self.path}: was trained without columns' names: give an array of rows"
            )
        return self._by_column(columns)

    def _by_column(self, columns: ColumnsByName) -> TableFeatures:
        schema = self.schema
        with suppress_echo():
            found = read_feature_table(
                TableInMemory(columns),
                schema.columns,
                schema.label,
                fill=schema.transform.filling().fill is not None,
            )
        if schema.transform.fill is None and (empty := found.empty):
            echo(f"data: the column's mean in training stands for {pluralize(empty, 'empty cell')}")
        return found
