"""Loads a trained model and predicts with it, using only numpy."""

from __future__ import annotations

import contextlib
import json
import shlex
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

import numpy as np
import numpy.typing as npt
from pydantic import ValidationError

from nodes.builtin.data.config import TABULAR_FORMATS, DataConfig, infer_source, parse_labels
from nodes.builtin.data.encoded import IdBatch, fits_float32
from nodes.builtin.data.interface import InputOptions
from nodes.builtin.data.label_encoding import label_key
from nodes.builtin.data.readers.in_memory import DataFrame
from nodes.builtin.data.schema import Schema
from nodes.builtin.inference.inputs import InputBatch, InputBatches, open_inputs
from nodes.builtin.models.file import (
    DATA_KEY,
    MODEL_FILE,
    SavedModel,
    map_rows,
    open_model,
    parse_model,
    write_model,
)
from nodes.builtin.models.forward import ForwardPass, HostForward
from nodes.builtin.models.model import Model
from nodes.errors import DataError, ModelError, NoSuchObject
from paramserver.base import Doubles, Floats, join_first, pluralize
from paramserver.checkpoint import (
    MappedRows,
    ObjectUrl,
    TensorFile,
    add_rows,
    parse_location,
    write_rows,
)
from paramserver.config import expand_path, format_first_error
from paramserver.errors import NotReady, UserError

if TYPE_CHECKING:  # it imports Arrow
    from nodes.builtin.data.pipeline.values import ValueCounts

Inputs = npt.ArrayLike | Sequence[Sequence[Any]] | Mapping[str, Any] | DataFrame | str | Path
"""The inputs that `TrainedModel.predict` accepts."""

Predictions = Floats | Doubles
"""Probabilities or regression values: float64 if the targets were standardized, otherwise float32."""

THRESHOLD = 0.5
"""A multi-label model predicts the classes whose probability exceeds this."""

RENAME_ADVICE = "train with a query that gives new names to the columns that it changes"

READING_KEYS = ("header", "missing", "on_error", "delimiter", "decimal", "encoding")
"""The `data` keys of a model's recipe that also apply to files for prediction and evaluation.

`sql` must never be among them, because a model file may come from anyone.
"""


def load(path: str | Path) -> TrainedModel:
    """Load a trained model for prediction. This needs neither a cluster nor OpenCL.

    The model keeps its answers if the file is later overwritten or deleted. Large sparse tables are
    copied to the temporary directory and memory-mapped, so they may be larger than the memory.

    Args:
        path: A run directory or a `.safetensors` model file, or the URL of one in an object store.
            ``paramserver runs export`` writes the model file of a checkpoint.

    Returns:
        The model, including the preprocessing fitted in training.

    Raises:
        ModelError: The file is missing or corrupt, is not a paramserver model, or was overwritten while
            it was read.
        NotReady: The object store is unreachable, or the temporary directory has no room for the rows.

    Examples:
        ```python
        model = paramserver.load("runs/digits-20261120-220620-1c2d")
        probabilities = model.predict(images)  # [rows, 8, 8] -> [rows, 10]
        ```
    """
    try:
        file = parse_location(expand_path(path))
    except ValueError as error:
        raise ModelError(str(error)) from None
    if isinstance(file, ObjectUrl):
        return _download(file)
    if file.is_dir():
        if not (file / MODEL_FILE).is_file():
            _suggest_export(file)
            other = min(file.glob("*.safetensors"), default=None)  # a search has only its best
            raise ModelError(
                f"{file}: contains no {MODEL_FILE}: pass the directory of a finished run, or a "
                ".safetensors file" + (f", such as {other}" if other else "")
            )
        file = file / MODEL_FILE
    elif file.suffix and infer_source(file) is not None and file.is_file():
        raise ModelError(
            f"{file}: this is a data file, not a model: pass a run directory or a .safetensors file"
        )
    return _read(file, file)


def _suggest_export(location: Path) -> None:
    """Raise a `ModelError` that suggests `runs export` if ``location`` belongs to a checkpointed run.

    The caller has found no model file there.
    """
    from paramserver.checkpoint import has_checkpoints, run_location  # slow to import

    with contextlib.suppress(NotReady):
        if has_checkpoints(run_location(location)):
            raise ModelError(
                f"{location}: contains no {MODEL_FILE}: write the model of a checkpoint with "
                f"`paramserver runs export {shlex.quote(str(location))}`, and pass that file"
            )


def _read(file: Path, shown: Path) -> TrainedModel:
    """Load a model file, with its dense weights and its sparse tables.

    The model reports ``shown`` as its path, which may differ from the local ``file``.
    """
    opened = open_model(file)
    saved = parse_model(opened)
    return TrainedModel(shown, saved, map_rows(opened, saved.model))


def write_trained(path: Path, trained: TrainedModel) -> None:
    """Write a loaded model to a new file, because its own file may have changed since.

    Raises:
        NotReady: The file cannot be written.
    """
    metadata = {DATA_KEY: trained.data_fingerprint} if trained.data_fingerprint else {}
    write_model(path, trained.weights, trained.model, trained.schema, trained._recipe, metadata)
    if trained.rows:
        add_rows(path, trained.rows)


def _download(location: ObjectUrl) -> TrainedModel:
    from nodes.builtin.data.remote.run_files import local_run_file  # slow to import

    url = location if location.key.endswith(".safetensors") else location / MODEL_FILE
    try:
        with local_run_file(url) as file:
            try:
                return _read(file, url)
            except ModelError as error:
                raise ModelError(str(error).replace(str(file), str(url))) from None
    except UserError as error:
        if isinstance(error, NoSuchObject):
            _suggest_export(location)
        raise ModelError(str(error)) from None


class TrainedModel:
    """A trained model with its preprocessing, as returned by `load`.

    It takes raw features and preprocesses them exactly as in training. Instances are thread-safe
    and can be pickled, which copies all rows of sparse layers.

    Attributes:
        path: The model file.
        model: The network architecture.
        schema: The input shape, columns, preprocessing and class names.
        weights: All dense parameters as a flat float32 vector, in the order of the model's layout.
        rows: The sparse table of each sparse layer. A table's `lookup(ids)` returns rows, and
            `len(table)` is its number of rows.
        data_fingerprint: Identifies the data that it was trained on; None if that is unknown.
    """

    def __init__(
        self, path: Path, saved: SavedModel, rows: Mapping[str, MappedRows] | None = None
    ) -> None:
        self.path = path
        self.model: Model = saved.model
        self.schema: Schema = saved.schema
        self.weights = saved.weights
        self.rows = dict(rows or {})
        self.data_fingerprint = saved.data_fingerprint
        self._recipe = saved.recipe

    def __repr__(self) -> str:
        nouns = ("target",) if self.schema.task == "regression" else ("class", "classes")
        features = pluralize(self.schema.features, "feature")
        size = self.model.size
        parameters = pluralize(size, "parameter")
        if self.rows:
            features = f"ids and {features}" if self.schema.features else "ids"
            count = sum(map(len, self.rows.values()))
            parameters = f"{pluralize(count, 'row')}, {pluralize(size, 'dense parameter')}"
        outputs = pluralize(self.schema.outputs, *nouns)
        return f"<TrainedModel {self.path}: {features}, {outputs}, {parameters}>"

    def __getstate__(self) -> dict[str, Any]:
        """Return the state to pickle, without the cached forward pass, which is rebuilt on demand."""
        state = {name: value for name, value in vars(self).items() if name != "_forward"}
        return state | {"rows": {name: one.read(0, len(one)) for name, one in self.rows.items()}}

    def __setstate__(self, state: dict[str, Any]) -> None:
        """Restore a pickled model. Its sparse tables are memory-mapped again, if they are large."""
        vars(self).update(state)
        if state["rows"]:
            with tempfile.TemporaryDirectory() as directory:
                file = Path(directory) / MODEL_FILE
                write_rows(file, state["rows"])
                self.rows = MappedRows.open(TensorFile(file))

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

    @cached_property
    def class_names(self) -> tuple[str, ...]:
        """The class names, in the order of `predict`'s columns; empty in a regression."""
        return self.schema.labels

    @property
    def class_labels(self) -> npt.NDArray[Any]:
        """The value that `predict_classes` returns for each of `class_names`."""
        keys: Sequence[object] = [label_key(name) for name in self.class_names]
        words = [name.lower() for name in self.class_names]
        if words == ["false", "true"] and not self.schema.text_labels:
            keys = [False, True]
        elif self.schema.text_labels or not all(isinstance(key, int) for key in keys):
            keys = self.class_names
        labels = np.array(keys)  # NumPy falls back to floats if no integer type holds them all
        return np.array(keys, object) if labels.dtype.kind == "f" else labels

    @property
    def dtype(self) -> np.dtype[Any]:
        """The type of the result of `predict`."""
        return np.dtype(np.float32 if self.schema.target is None else np.float64)

    def predict(self, x: Inputs, *, sql: str | None = None) -> Predictions:
        """Predict class probabilities or regression values.

        The computation runs in float64, so that a row's result does not depend on the rest of the
        batch.

        For a model trained on tabular data, columns are matched by name and extra ones are ignored.
        Values that are unlike those in training, such as unknown categories, are counted on stderr.

        Args:
            x: Raw features [rows, features], or [rows, *shape] with the example shape used in
                training, or the path of a file. A model trained on tabular data also accepts a pandas
                or Polars data frame, an Arrow table, a dict of columns, a dict of scalars for one
                row, a list of such dicts, or a list of rows with the training data's columns in
                order.
            sql: A query that derives the model's columns from the data, which the query reads under the
                table name `data`. The query used in training is never run implicitly. If that query
                changed a column under its own name, `sql` is required.

        Returns:
            float32 probabilities [rows, classes], or regression values [rows, targets] in the
            original units, which are float64 unless `data.standardize_target` was false. For a
            language model, [rows, positions * classes].

        Raises:
            DataError: `x` has the wrong shape, lacks a column, or has a non-finite value.
            ModelError: An output overflows float32.

        Examples:
            ```python
            model.predict(np.zeros((5, 64)))  # a model trained on 8x8 images
            model.predict({"age": 31, "city": "Oslo"})  # one row of tabular data
            ```
        """
        batches = [np.empty((0, self.schema.outputs * self.schema.positions), self.dtype)]
        return cast(Predictions, np.concatenate([*batches, *self.predict_batches(x, sql=sql)]))

    def predict_batches(self, x: Inputs, *, sql: str | None = None) -> Iterator[Predictions]:
        """Predict like `predict`, but yield the results in batches, for data larger than memory."""
        return map(self.postprocess, self.iter_outputs(x, sql=sql))

    def predict_classes(self, x: Inputs, *, sql: str | None = None) -> npt.NDArray[Any]:
        """Predict the most probable class of each row.

        Args:
            x: Raw features, as for `predict`.
            sql: A query, as for `predict`.

        Returns:
            The class labels [rows]. They are integers or booleans if all class names spell such values,
            and the training labels did not have a string type. Otherwise they are strings. A
            multi-label model returns booleans [rows, classes], true where a probability exceeds 0.5.

        Raises:
            DataError: `x` is invalid; see `predict`.
            ModelError: The model is a regression model.
        """
        if self.schema.task == "regression":
            raise ModelError(f"{self.path}: a regression model has no classes: use predict()")
        if self.schema.task == "multilabel":
            return self.predict(x, sql=sql) > THRESHOLD
        self.require_one_prediction_per_row()
        best = [outputs.argmax(axis=1) for outputs in self.iter_outputs(x, sql=sql)]
        labels: npt.NDArray[Any] = self.class_labels[np.concatenate([np.empty(0, np.intp), *best])]
        return labels

    def name_classes(self, probabilities: Sequence[float]) -> str | list[str]:
        """Return the name of the most probable class, given one row of the result of `predict`.

        A multi-label model returns the names of all classes whose probability exceeds `THRESHOLD`.
        """
        if self.schema.task == "classification":
            return self.class_names[probabilities.index(max(probabilities))]
        return [n for n, p in zip(self.class_names, probabilities, strict=True) if p > THRESHOLD]

    def require_one_prediction_per_row(self) -> None:
        """Raise `ModelError` for a language model, which predicts a class at every position."""
        if self.schema.positions > 1:
            raise ModelError(
                f"{self.path}: a language model predicts a character at each position: use "
                "`paramserver generate`, or predict() in Python"
            )

    def compute_outputs(
        self, x: Inputs, forward: ForwardPass | None = None, counts: ValueCounts | None = None
    ) -> Doubles:
        """Compute the logits, or the regression values in their original units.

        Args:
            x: Raw features, as for `predict`.
            forward: The forward pass to use; by default numpy on the host.
            counts: Receives the counts of unusual values.

        Returns:
            float64 [rows, outputs]; for sequences, [rows, positions * outputs].

        Raises:
            DataError: `x` is invalid; see `predict`.
            ModelError: An output overflows float32.
        """
        empty = np.empty((0, self.schema.outputs * self.schema.positions))
        return np.concatenate([empty, *self.iter_outputs(x, forward, counts=counts)])

    def iter_outputs(
        self,
        x: Inputs,
        forward: ForwardPass | None = None,
        *,
        sql: str | None = None,
        counts: ValueCounts | None = None,
    ) -> Iterator[Doubles]:
        """Yield the model's raw outputs for the data ``x``, such as logits, one batch at a time."""
        with open_inputs(
            x, self.schema, replace(self.input_options(sql=sql), counts=counts)
        ) as inputs:
            for outputs, _ in self.run_batches(inputs, forward):
                yield outputs

    def run_batches(
        self, inputs: InputBatches, forward: ForwardPass | None = None
    ) -> Iterator[tuple[Doubles, InputBatch]]:
        """Run the model on each batch of preprocessed ``inputs``; yield its outputs and the batch."""
        start = 0
        for batch in inputs.batches:
            yield self.run_preprocessed(batch.x, forward, start, ids=batch.ids), batch
            start += len(batch.x)

    def input_options(
        self,
        label: str | Sequence[str] | None = None,
        header: bool | None = None,
        sql: str | None = None,
        *,
        labeled: bool = False,
    ) -> InputOptions:
        """Return the options for reading tabular data. An argument of None keeps the default.

        Args:
            label: The label column, by name or index, or several.
            header: Whether a CSV file has a header row.
            sql: A query to run over the data.
            labeled: True to read the labels and any sample weights too.

        Raises:
            DataError: The recipe stored in the model file is corrupt, or the model needs ``sql``.
        """
        if sql is None:
            self.require_raw_columns(
                "pass that query with --sql, or --sql 'FROM data' if the data is its result",
                labeled=labeled,
            )
        config = self._reading_config
        if header is not None:
            config = config.model_copy(update={"header": header})
        column = parse_labels(label) if label else None
        known_ids = self._known_ids if self.rows else None
        named = self.model.config.inputs if self.schema.tabular is None else None
        return InputOptions(config, column, sql, known_ids, labeled=labeled, named_inputs=named)

    def require_raw_columns(self, advice: str = RENAME_ADVICE, *, labeled: bool = False) -> None:
        """Raise `DataError` if the model was trained on a query that redefined one of its columns.

        Call this before reading data without a query. Raw data would have a column of the right name,
        but with other values than the model expects. ``advice`` ends the message.

        The labels and the sample weights matter only if ``labeled`` is True.
        """
        known = self.schema.tabular
        if known and (changed := [n for n in known.changed if labeled or n in known.columns]):
            raise DataError(
                f"{self.path}: was trained on a query (data.sql) that changes "
                f"{join_first(list(map(repr, changed)))}, so raw values would be misread: {advice}"
            )

    def _known_ids(self, ids: npt.NDArray[np.int64]) -> npt.NDArray[np.bool_]:
        known = np.zeros(len(ids), np.bool_)
        for table in self.rows.values():  # each has its own admission and expiry
            known[~known] = table.contains(ids[~known])
        return known

    @cached_property
    def _reading_config(self) -> DataConfig:
        recipe = self.recipe.get("data")
        stored = recipe if isinstance(recipe, dict) else {}
        keys = {key: stored[key] for key in READING_KEYS if key in stored}
        source = stored.get("source")  # only tabular formats need the source
        keys |= (
            {"source": source, "path": "."} if source in TABULAR_FORMATS else {"source": "digits"}
        )
        try:
            return DataConfig.model_validate(keys)
        except ValidationError as error:
            description = format_first_error(error, DataConfig)
            raise DataError(f"{self.path}: corrupt recipe: data.{description}") from None

    def run_preprocessed(
        self,
        features: Floats,
        forward: ForwardPass | None = None,
        first_row: int = 0,
        *,
        ids: IdBatch | None = None,
    ) -> Doubles:
        """Run the network on features that are already preprocessed.

        Args:
            features: float32 [rows, features].
            forward: The forward pass to use; by default numpy on the host.
            first_row: The index of the first row, for error messages.
            ids: The rows' ids, if the model has sparse layers.

        Returns:
            The outputs, as for `compute_outputs`.

        Raises:
            ModelError: An output overflows float32.
        """
        with np.errstate(over="ignore", invalid="ignore"):
            outputs = (forward if forward is not None else self._forward)(features, ids)
            if self.schema.task == "regression":
                outputs = self.model.predictions(outputs)
            if self.schema.target is not None:
                # Rounding removes the last bits, which can depend on the size of the batch.
                outputs = self.schema.target.inverse(outputs.astype(np.float32))
        fits = fits_float32(outputs)
        if not fits.all():
            row = int(np.argwhere(~fits)[0][0])
            raise ModelError(f"row {first_row + row}: the model's output is not a finite float32")
        return outputs

    def postprocess(self, outputs: Doubles) -> Predictions:
        """Convert the result of `compute_outputs` to that of `predict`, such as probabilities."""
        if self.schema.task == "classification":
            logits = outputs.reshape(-1, self.schema.outputs)  # one row per position of a sequence
            scores = np.exp(logits - logits.max(axis=1, keepdims=True))
            outputs = (scores / scores.sum(axis=1, keepdims=True)).reshape(outputs.shape)
        elif self.schema.task == "multilabel":
            outputs = self.model.predictions(outputs)
        return outputs.astype(self.dtype)

    @cached_property
    def _forward(self) -> HostForward:
        return HostForward(self.model, self.weights, self.rows)
