"""Measuring a trained model: on a file, on arrays, or on the test rows of its own recipe."""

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
from nodes.data.assemble import Rows
from nodes.data.config import PLACES, column_of
from nodes.data.readers.arrays import ARRAYS_FILE, write_arrays
from nodes.data.readers.rows import read_labelled
from nodes.data.readers.tables import TABLES
from nodes.data.types import Labels
from nodes.errors import DataError
from nodes.inference.metrics import figures
from nodes.inference.tally import Tally, count, merge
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
"""The file of labelled rows, or arrays (x, y)."""


def evaluate_model(
    trained: TrainedModel,
    data: LabeledData | None,
    *,
    label: str | None = None,
    header: bool | None = None,
    device: str = "auto",
    data_root: Path | None = None,
) -> dict[str, object]:
    """Measure a trained model on labelled ``data``, by default on the test rows of its recipe.

    Returns ``model``, ``data``, ``device``, ``task``, ``rows`` and the metrics of
    `nodes.inference.metrics.figures`. Each position of an example is a row.

    Raises:
        DataError: the data are wrong, or do not fit the model.
        DeviceError: there is no such device.
    """
    schema = trained.schema
    rows = own = None
    answers: Labels | Doubles
    if data is not None:
        rows = _rows(data, *data_layout(trained, label, header))
        answers, what = rows.y, str(data) if isinstance(data, str | Path) else "arrays"
    else:
        own = _own_data(trained, data_root)
        answers, what = own.test_answers, f"the test rows of {own.name}"
    with open_forward(device, trained) as (forward, name):
        echo(f"evaluating {trained!r} on {pluralize(len(answers), 'row')}: {what}")
        if rows is not None:
            parts = trained.parts(rows.x, forward)
        else:
            assert own is not None
            parts = _outputs(trained, own, forward)
        tallies: list[Tally] = []
        rows_done = RowProgress(len(answers), time.monotonic())
        for outputs in parts:
            start = sum(one.rows for one in tallies) // schema.positions
            some = answers[start : start + len(outputs)]
            tallies.append(count(schema, outputs, some, len(answers)))
            if line := rows_done.update(start + len(some), time.monotonic()):
                echo(line)
    tally = merge(tallies)
    return {
        "model": str(trained.path),
        "data": str(data) if isinstance(data, str | Path) else None,
        "device": name,
        "task": schema.task,
        "rows": tally.rows,
        **figures(schema, tally),
    }


def _outputs(trained: TrainedModel, data: Dataset, forward: Forward | None) -> Iterator[Doubles]:
    """Yield a model's outputs for the test rows of its own data, some at a time."""
    for start in range(0, len(data.test_x), MAX_BATCH_ROWS):
        stop = min(start + MAX_BATCH_ROWS, len(data.test_x))
        x, y = data.buffers(stop - start)
        data.test_batch(start, stop, x, y)
        yield trained.run(x, forward, start)


def _rows(data: LabeledData, schema: Schema, config: DataConfig) -> Rows:
    """Read labelled rows; arrays as the same arrays in a file."""
    if isinstance(data, str | Path):
        return read_labelled(parse_path(data), schema, config)
    if not isinstance(data, list | tuple) or len(data) != 2:
        raise DataError(f"data: give a file or arrays (x, y), not {type(data).__name__}")
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / ARRAYS_FILE
        write_arrays(data, path)
        try:
            return read_labelled(path, schema, config)
        except DataError as error:
            raise DataError(str(error).replace(str(path), "data")) from None


@contextlib.contextmanager
def open_forward(select: str, trained: TrainedModel) -> Iterator[tuple[Forward | None, str]]:
    """Yield the forward pass on a device (None for the host's numpy) and the device's name."""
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
    """Return what a file of rows should hold, and how it is written: as in training, or as given."""
    recipe = trained.recipe.get("data")
    known = recipe if isinstance(recipe, dict) else {}
    keys = ("label", "header", "missing", "delimiter", "decimal", "encoding")
    layout = {key: known[key] for key in keys if key in known}
    source = known.get("source")  # of other data than tables none is needed
    layout |= {"source": source, "path": "."} if source in TABLES else {"source": "digits"}
    schema = trained.schema
    if label is not None:
        layout["label"] = column_of(label)
        schema = replace(schema, label="")
    if header is not None:
        layout["header"] = header
    try:
        return schema, DataConfig.model_validate(layout)
    except ValidationError as error:
        what = format_first_error(error, DataConfig)
        raise DataError(f"{trained.path}: damaged: its recipe's data.{what}") from None


def _own_data(trained: TrainedModel, root: Path | None) -> Dataset:
    """Read the data that the model's recipe names.

    Raises:
        DataError: it has no test rows, or is other than what the model was trained on.
    """
    try:
        config = DataConfig.model_validate(
            {**trained.recipe.get("data", {}), **_places_beside(trained.path)}
        )
    except (ValidationError, TypeError):
        raise DataError(
            f"{trained.path}: its recipe names no data that this version reads: give DATA"
        ) from None
    if root is not None:
        config = config.model_copy(update={"root": root})
    dataset = load_dataset(config)
    schema = dataset.schema
    if not trained.schema.columns:  # an earlier version's model, which knows none
        schema = replace(schema, columns=(), label="")
    if _is_of_run(config.path, trained.path) and schema.features == trained.schema.features:
        schema = trained.schema  # a `Dataset` in memory was written as the network takes it
        dataset = replace(dataset, schema=schema)
    if schema != trained.schema:
        raise DataError(
            f"{trained.path}: {dataset.name} is no longer what it was trained on (its features, "
            "their scale or its classes differ): give DATA"
        )
    if not len(dataset.test_x):
        raise DataError(f"{trained.path}: its recipe holds no test rows out: give DATA")
    return dataset


def _is_of_run(data: Path | None, model: Path) -> bool:
    """Return True if a file of data was written into the run's folder, in which the model lies."""
    return data is not None and data.name == ARRAYS_FILE and data.parent in model.absolute().parents


def _places_beside(model: Path) -> dict[str, object]:
    """Return where the data of a model's run lie: its result says it, or its checkpoint's manifest."""
    from paramserver.checkpoint.files import MANIFEST  # brings much along

    for name, keys in ((RESULT_FILE, ("settings",)), (MANIFEST, ("spec", "recipe"))):
        try:
            with open_file(model.with_name(name)) as file:
                found = json.loads(file.read(MAX_DOCUMENT_BYTES))
            for key in (*keys, "data"):
                found = found[key]
            return {key: found[key] for key in PLACES if found.get(key) is not None}
        except (OSError, ValueError, RecursionError, LookupError, TypeError, AttributeError):
            continue
    return {}
