"""Loads a trained model and predicts with it, using only numpy."""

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
from nodes.data.label_encoding import label_key
from nodes.data.readers.arrays import infer_objects
from nodes.data.readers.npz import match_channel_order
from nodes.data.schema import Schema
from nodes.data.tables.features import TableFeatures
from nodes.data.tables.load import read_feature_table
from nodes.data.tables.memory import ColumnsByName, InMemoryTable, rows_to_columns
from nodes.data.types import RawFeatures
from nodes.errors import DataError, ModelError
from nodes.models.file import MODEL_FILE, SavedModel, read_model
from nodes.models.forward import MAX_BATCH_ROWS, Forward, HostForward
from nodes.models.model import Model
from paramserver.base.arrays import Doubles, Floats
from paramserver.base.wording import echo, pluralize, suppress_echo
from paramserver.config.sections import expand_path

Inputs = npt.ArrayLike | Sequence[Sequence[Any]] | ColumnsByName | TableFeatures
"""The inputs that `TrainedModel.predict` accepts."""


def load(path: str | Path) -> TrainedModel:
    """Load a trained model for prediction. This needs neither a cluster nor OpenCL.

    Args:
        path: A run directory, a checkpoint directory or a `.safetensors` model file.

    Returns:
        The model, including the preprocessing fitted in training.

    Raises:
        ModelError: The file is missing or corrupt, or is not a paramserver model.

    Examples:
        ```python
        model = paramserver.load("runs/digits-20261120-220620-1c2d")
        probabilities = model.predict(images)  # [rows, 8, 8] -> [rows, 10]
        ```
    """
    try:
        file = expand_path(path)
    except ValueError as error:
        raise ModelError(str(error)) from None
    if file.is_dir():
        if not (file / MODEL_FILE).is_file():
            raise ModelError(
                f"{file}: contains no {MODEL_FILE}: pass the directory of a finished run or a "
                "checkpoint, or a .safetensors file"
            )
        file = file / MODEL_FILE
    elif file.suffix and infer_source(file) is not None and file.is_file():
        raise ModelError(
            f"{file}: this is a data file, not a model: pass a run directory or a .safetensors file"
        )
    return TrainedModel(file, read_model(file))


class TrainedModel:
    """A trained model with its preprocessing, as returned by `load`.

    It takes raw features and preprocesses them exactly as in training. Instances are thread-safe
    and can be pickled.

    Attributes:
        path: The model file.
        model: The network architecture.
        schema: The input shape, columns, preprocessing and class names.
        weights: All parameters as a flat float32 vector, in the order of `model.layout`.
    """

    def __init__(self, path: Path, saved: SavedModel) -> None:
        self.path = path
        self.model: Model = saved.model
        self.schema: Schema = saved.schema
        self.weights = saved.weights
        self._recipe = saved.recipe

    def __repr__(self) -> str:
        nouns = ("class", "classes") if self.schema.task == "classification" else ("target",)
        return (
            f"<TrainedModel {self.path}: {pluralize(self.schema.features, 'feature')}, "
            f"{pluralize(self.schema.outputs, *nouns)}, {pluralize(self.model.size, 'parameter')}>"
        )

    def __getstate__(self) -> dict[str, Any]:
        """Return the state to pickle, without the cached forward pass, which is rebuilt on demand."""
        return {name: value for name, value in vars(self).items() if name != "_forward"}

    @property
    def recipe(self) -> Mapping[str, Any]:
        """The recipe that the model was trained with; empty if the file has none."""
        try:
            recipe = json.loads(self._recipe or "{}")
        except (ValueError, RecursionError) as error:
            raise ModelError(
                f"{self.path}: corrupt: its recipe is not valid JSON: {error}"
            ) from None
        return recipe if isinstance(recipe, dict) else {}

    @property
    def class_names(self) -> tuple[str, ...]:
        """The class names, in the order of `predict`'s columns; empty in a regression."""
        return self.schema.labels

    def predict(self, x: Inputs) -> Floats:
        """Predict class probabilities or regression values.

        The computation runs in float64, so that a row's result does not depend on the rest of the
        batch.

        For a model trained on a table, extra columns are ignored and unknown categories are encoded
        as all zeros. Missing numbers are imputed with the training mean if the model stores it,
        with a warning unless it was trained with `data.missing = "mean"`.

        Args:
            x: Raw features [rows, features], or [rows, *shape] with the example shape used in
                training. A model trained on a table also accepts a list of rows of numbers, strings
                and booleans in column order. If the table had a header, it also accepts a
                `pandas.DataFrame`, a dict of columns, or a dict of scalars for one row.

        Returns:
            float32 probabilities [rows, classes], or regression values [rows, targets] in the
            original units.

        Raises:
            DataError: `x` has the wrong shape, lacks a column, or has a non-finite value.
            ModelError: An output overflows float32.

        Examples:
            ```python
            model.predict(np.zeros((5, 64)))  # a model trained on 8x8 images
            model.predict({"age": 31, "city": "Oslo"})  # one row of a table
            ```
        """
        return self.postprocess(self.compute_outputs(x))

    def predict_classes(self, x: Inputs) -> npt.NDArray[Any]:
        """Predict the most probable class of each row.

        Args:
            x: Raw features, as for `predict`.

        Returns:
            The class labels [rows]. They are integers if all class names are integers and the
            training labels were not a string array, otherwise strings.

        Raises:
            DataError: `x` is invalid; see `predict`.
            ModelError: The model is a regression model.
        """
        if self.schema.task == "regression":
            raise ModelError(f"{self.path}: a regression model has no classes: use predict()")
        keys = [label_key(name) for name in self.class_names]
        integers = not self.schema.text_labels and all(isinstance(key, int) for key in keys)
        labels: npt.NDArray[Any] = np.array(keys if integers else self.class_names)[
            self.compute_outputs(x).argmax(axis=1)
        ]
        return labels

    def compute_outputs(self, x: Inputs, forward: Forward | None = None) -> Doubles:
        """Compute the logits, or the regression values in their original units.

        Args:
            x: Raw features, as for `predict`.
            forward: The forward pass to use; by default numpy on the host.

        Returns:
            float64 [rows, outputs]; for sequences, [rows, positions * outputs].

        Raises:
            DataError: `x` is invalid; see `predict`.
            ModelError: An output overflows float32.
        """
        raw = self._to_features(x)
        outputs = np.empty((len(raw), self.schema.outputs * self.schema.positions))
        start = 0
        for batch in self.iter_outputs(raw, forward):
            outputs[start : start + len(batch)] = batch
            start += len(batch)
        return outputs

    def iter_outputs(self, x: Inputs, forward: Forward | None = None) -> Iterator[Doubles]:
        """Yield the result of `compute_outputs` in batches of at most `MAX_BATCH_ROWS` rows."""
        raw, transform = self._to_features(x), self.schema.transform
        if isinstance(raw, TableFeatures):
            transform = transform.with_imputation()
        for start in range(0, len(raw), MAX_BATCH_ROWS):
            batch = np.asarray(raw[start : start + MAX_BATCH_ROWS])
            with np.errstate(over="ignore", invalid="ignore"):
                prepared = transform.apply(batch)
            if not np.isfinite(prepared).all():
                row, column = (int(i) for i in np.argwhere(~np.isfinite(prepared))[0])
                raise DataError(
                    f"row {start + row}, feature {column}: {batch[row, column]!s} is not a finite "
                    "float32"
                )
            yield self.run_preprocessed(prepared, forward, start)

    def run_preprocessed(
        self, features: Floats, forward: Forward | None = None, first_row: int = 0
    ) -> Doubles:
        """Run the network on features that are already preprocessed.

        Args:
            features: float32 [rows, features].
            forward: The forward pass to use; by default numpy on the host.
            first_row: The index of the first row, for error messages.

        Returns:
            The outputs, as for `compute_outputs`.

        Raises:
            ModelError: An output overflows float32.
        """
        with np.errstate(over="ignore", invalid="ignore"):
            outputs = (forward if forward is not None else self._forward)(features)
            outputs = self.model.predictions(outputs)
            if self.schema.target is not None:
                outputs = self.schema.target.inverse(outputs)
        fits = fits_float32(outputs)
        if not fits.all():
            row = int(np.argwhere(~fits)[0][0])
            raise ModelError(f"row {first_row + row}: the model's output is not a finite float32")
        return outputs

    def postprocess(self, outputs: Doubles) -> Floats:
        """Convert the result of `compute_outputs` to float32, applying softmax in a classification."""
        if self.schema.task == "classification":
            outputs = np.exp(outputs - outputs.max(axis=1, keepdims=True))
            outputs /= outputs.sum(axis=1, keepdims=True)
        return outputs.astype(np.float32)

    @cached_property
    def _forward(self) -> HostForward:
        return HostForward(self.model, self.weights)

    def _to_features(self, x: Inputs) -> RawFeatures:
        if isinstance(x, TableFeatures):
            return x
        columns, features = self.schema.columns, self.schema.features
        if hasattr(x, "keys") and (columns or isinstance(x, Mapping)):
            return self._from_named_columns(cast(ColumnsByName, x))
        try:
            raw = infer_objects(np.asarray(x))
        except ValueError as error:  # rows of different lengths
            if columns:
                return self._from_columns(rows_to_columns(x, columns))
            raise DataError(f"cannot convert the features to an array: {error}") from None
        numeric = raw.dtype.kind in "buif"
        raw = (
            raw[:, None]
            if raw.ndim == features == 1
            else match_channel_order(raw, self.schema.shape)
        )
        if numeric and raw.ndim > 1 and raw.shape[1:] in ((features,), self.schema.shape):
            raw = raw.reshape(len(raw), features)
            if len(columns) != features or not np.isnan(raw).any():
                return raw
        if columns:
            return self._from_columns(rows_to_columns(raw if numeric else x, columns))
        if not numeric:
            raise DataError(f"the features have dtype {raw.dtype}, expected numbers")
        shape = self.schema.shape
        alternative = f" or [rows, {', '.join(map(str, shape))}]" if len(shape) > 1 else ""
        raise DataError(
            f"the features have shape {list(raw.shape)}, but the model expects [rows, "
            f"{features}]{alternative}"
        )

    def _from_named_columns(self, columns: ColumnsByName) -> TableFeatures:
        if not all(column.name for column in self.schema.columns) or not self.schema.columns:
            raise DataError(
                f"{self.path}: the model was trained without column names: pass an array of rows"
            )
        return self._from_columns(columns)

    def _from_columns(self, columns: ColumnsByName) -> TableFeatures:
        schema = self.schema
        with suppress_echo():
            features = read_feature_table(
                InMemoryTable(columns),
                schema.columns,
                schema.label,
                fill=schema.transform.with_imputation().fill is not None,
            )
        if schema.transform.fill is None and (missing := features.missing_count):
            echo(f"data: imputed {pluralize(missing, 'missing value')} with the training mean")
        return features
