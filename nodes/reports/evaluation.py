"""Evaluation of a trained model on a file, on arrays, or on the test split of its recipe."""

from __future__ import annotations

import contextlib
import json
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from pydantic import ValidationError

from nodes.data import DataConfig, Dataset, Schema, load_dataset
from nodes.data.assemble import Examples
from nodes.data.config import PATH_KEYS, TABLE_SOURCES, parse_column
from nodes.data.readers.arrays import ARRAYS_FILE, write_arrays
from nodes.data.readers.rows import read_labeled
from nodes.data.types import Labels
from nodes.errors import DataError
from nodes.inference.baseline import find_warnings
from nodes.inference.metric_state import MetricState, compute_state, merge_states
from nodes.inference.metrics import compute_metrics
from nodes.inference.trained import TrainedModel
from nodes.models.forward import MAX_BATCH_ROWS, EngineForward, Forward
from nodes.recipe.loading import parse_path
from paramserver.base.arrays import Doubles
from paramserver.base.files import open_file
from paramserver.base.wording import echo, pluralize
from paramserver.config.documents import MAX_DOCUMENT_BYTES
from paramserver.config.error_messages import format_first_error
from paramserver.training.events.progress_lines import RowProgress
from paramserver.training.result import RESULT_FILE
from paramserver_kernels.device.selection import select_device
from paramserver_kernels.factory import open_engine

LabeledData = str | Path | Sequence[Any]
"""The path of a file with labeled rows, or arrays (x, y)."""


def evaluate_model(
    trained: TrainedModel,
    data: LabeledData | None,
    *,
    label: str | None = None,
    header: bool | None = None,
    device: str = "auto",
    data_root: Path | None = None,
) -> dict[str, object]:
    """Compute the metrics of a trained model on labeled data.

    Args:
        trained: The model.
        data: The data to evaluate on; None for the test split of the model's recipe.
        label: Label column of a table; by default the column used in training.
        header: Whether a CSV file has a header row; by default as in training.
        device: Device selector, as for ``--device``.
        data_root: Overrides the recipe's ``data.root`` when `data` is None.

    Returns:
        ``model``, ``data``, ``device``, ``task``, ``rows``, ``warnings``, and the metrics of
        `nodes.inference.metrics.compute_metrics`. Each position of a sequence counts as a row.

    Raises:
        DataError: The data is invalid or does not match the model.
        DeviceError: No device matches `device`.
    """
    schema = trained.schema
    rows = dataset = None
    targets: Labels | Doubles
    if data is not None:
        rows = _read_rows(data, *data_layout(trained, label, header))
        targets, description = rows.y, str(data) if isinstance(data, str | Path) else "arrays"
    else:
        dataset = _load_recipe_dataset(trained, data_root)
        targets, description = dataset.test_targets, f"the test split of {dataset.name}"
    with open_forward(device, trained) as (forward, name):
        echo(f"evaluating {trained!r} on {pluralize(len(targets), 'row')}: {description}")
        if rows is not None:
            parts = trained.iter_outputs(rows.x, forward)
        else:
            assert dataset is not None
            parts = _test_outputs(trained, dataset, forward)
        states: list[MetricState] = []
        progress = RowProgress(len(targets), time.monotonic())
        for outputs in parts:
            start = sum(state.rows for state in states) // schema.positions
            batch_targets = targets[start : start + len(outputs)]
            states.append(compute_state(schema, outputs, batch_targets, len(targets)))
            if line := progress.update(start + len(batch_targets), time.monotonic()):
                echo(line)
    state = merge_states(states)
    metrics = compute_metrics(schema, state)
    train = trained.recipe.get("train")
    weighted = isinstance(train, dict) and train.get("class_weights") is not None
    return {
        "model": str(trained.path),
        "data": str(data) if isinstance(data, str | Path) else None,
        "device": name,
        "task": schema.task,
        "rows": state.rows,
        **metrics,
        "warnings": find_warnings(schema, metrics, weighted=weighted),
    }


def _test_outputs(
    trained: TrainedModel, data: Dataset, forward: Forward | None
) -> Iterator[Doubles]:
    """Yield the model's outputs for the test split of `data`, in batches."""
    for start in range(0, len(data.test), MAX_BATCH_ROWS):
        stop = min(start + MAX_BATCH_ROWS, len(data.test))
        x, y = data.buffers(stop - start)
        data.test_batch(start, stop, x, y)
        yield trained.run_preprocessed(x, forward, start)


def _read_rows(data: LabeledData, schema: Schema, config: DataConfig) -> Examples:
    """Read labeled rows. Arrays go through a temporary file, so they get the same validation."""
    if isinstance(data, str | Path):
        return read_labeled(parse_path(data), schema, config)
    if not isinstance(data, list | tuple) or len(data) != 2:
        raise DataError(f"data: expected a file or arrays (x, y), not {type(data).__name__}")
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory) / ARRAYS_FILE
        write_arrays(data, path)
        try:
            return read_labeled(path, schema, config)
        except DataError as error:
            raise DataError(str(error).replace(str(path), "data")) from None


@contextlib.contextmanager
def open_forward(select: str, trained: TrainedModel) -> Iterator[tuple[Forward | None, str]]:
    """Open the device that matches `select` for inference with `trained`.

    Yields:
        The forward pass (None for NumPy on the host) and the device's name.
    """
    info = select_device(select)
    echo(f"device: {info}")
    if info.type == "numpy":
        yield None, info.name
        return
    engine = open_engine(str(info.index))
    try:
        yield EngineForward(engine, trained.model, trained.weights), info.name
    finally:
        engine.close()


def data_layout(
    trained: TrainedModel, label: str | None, header: bool | None
) -> tuple[Schema, DataConfig]:
    """Return the expected schema and the reader settings for a model's input file.

    Args:
        trained: The model; its recipe supplies the default settings.
        label: Overrides the label column.
        header: Overrides whether a CSV file has a header row.

    Raises:
        DataError: The recipe stored in the model file is corrupt.
    """
    recipe = trained.recipe.get("data")
    stored = recipe if isinstance(recipe, dict) else {}
    keys = ("label", "header", "missing", "delimiter", "decimal", "encoding")
    layout = {key: stored[key] for key in keys if key in stored}
    source = stored.get("source")  # only table formats need the source
    layout |= {"source": source, "path": "."} if source in TABLE_SOURCES else {"source": "digits"}
    schema = trained.schema
    if label is not None:
        layout["label"] = parse_column(label)
        schema = replace(schema, label="")
    if header is not None:
        layout["header"] = header
    try:
        return schema, DataConfig.model_validate(layout)
    except ValidationError as error:
        description = format_first_error(error, DataConfig)
        raise DataError(f"{trained.path}: corrupt recipe: data.{description}") from None


def _load_recipe_dataset(trained: TrainedModel, root: Path | None) -> Dataset:
    """Load the dataset named in the model's recipe.

    Raises:
        DataError: The dataset has no test split, or changed since the model was trained.
    """
    try:
        config = DataConfig.model_validate(
            {**trained.recipe.get("data", {}), **_data_paths(trained.path)}
        )
    except (ValidationError, TypeError):
        raise DataError(
            f"{trained.path}: its recipe has no valid data section: pass DATA"
        ) from None
    if root is not None:
        config = config.model_copy(update={"root": root})
    dataset = load_dataset(config)
    schema = dataset.schema
    if not trained.schema.columns:  # the model file stores no column names
        schema = replace(schema, columns=(), label="")
    if _in_run_directory(config.path, trained.path) and schema.features == trained.schema.features:
        schema = trained.schema  # an in-memory `Dataset` was saved already preprocessed
        dataset = replace(dataset, schema=schema)
    if schema != trained.schema:
        raise DataError(
            f"{trained.path}: {dataset.name} changed since training (its features, "
            "their scale or its classes differ): pass DATA"
        )
    if not len(dataset.test):
        raise DataError(f"{trained.path}: its recipe has no test split: pass DATA")
    return dataset


def _in_run_directory(data: Path | None, model: Path) -> bool:
    """Return True if `data` is the array file that the run of `model` wrote to its directory."""
    return data is not None and data.name == ARRAYS_FILE and data.parent in model.absolute().parents


def _data_paths(model: Path) -> dict[str, object]:
    """Return the data paths of a model's run, from the result or manifest next to the model."""
    from paramserver.checkpoint.files import MANIFEST  # slow to import

    for name, keys in ((RESULT_FILE, ("settings",)), (MANIFEST, ("spec", "recipe"))):
        try:
            with open_file(model.with_name(name)) as file:
                document = json.loads(file.read(MAX_DOCUMENT_BYTES))
            for key in (*keys, "data"):
                document = document[key]
            return {key: document[key] for key in PATH_KEYS if document.get(key) is not None}
        except (OSError, ValueError, RecursionError, LookupError, TypeError, AttributeError):
            continue
    return {}
