"""Evaluation of a trained model on a file, on arrays, or on the test split of its recipe."""

from __future__ import annotations

import contextlib
import json
import shlex
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import IO, Any

import numpy as np
from pydantic import ValidationError

from nodes.builtin.data import DataConfig, Dataset, Schema, load_dataset
from nodes.builtin.data.arrays.npz import check_weights
from nodes.builtin.data.blocks.split import Split
from nodes.builtin.data.config import PATH_KEYS
from nodes.builtin.data.interface import ModelInputs
from nodes.builtin.data.pretrained import Pretrained
from nodes.builtin.data.readers.in_memory import DataFrame, is_frame, to_array
from nodes.builtin.inference.baseline import find_warnings
from nodes.builtin.inference.inputs import InputBatch, open_inputs
from nodes.builtin.inference.metric_state import MetricState, compute_state, merge_states
from nodes.builtin.inference.metrics import compute_metrics
from nodes.builtin.inference.trained import TrainedModel
from nodes.builtin.models.forward import MAX_BATCH_ROWS, EngineForward, ForwardPass
from nodes.errors import DataError, InvalidRow
from nodes.run import ARRAYS_FILE, SAVED_DATA_FILES
from paramserver.base import Doubles, Floats, echo, open_file, pluralize, suppress_echo
from paramserver.checkpoint import Bucket, ObjectUrl
from paramserver.config import MAX_DOCUMENT_BYTES
from paramserver.errors import UserError
from paramserver.monitor import with_row_progress
from paramserver.training import RESULT_FILE
from paramserver_kernels.device.selection import select_cpu, select_device
from paramserver_kernels.factory import open_engine

LabeledData = str | Path | DataFrame | Sequence[Any]
"""A file or a data frame with labeled rows, or (x, y)."""

MAX_UNMERGED_STATES = 64


def evaluate_model(
    trained: TrainedModel,
    data: LabeledData | None,
    *,
    label: str | Sequence[str] | None = None,
    sample_weight: object = None,
    header: bool | None = None,
    decimal: str | None = None,
    sql: str | None = None,
    device: str = "auto",
    data_root: Path | None = None,
    progress: bool = True,
) -> dict[str, object]:
    """Compute the metrics of a trained model on labeled data.

    Args:
        trained: The model.
        data: The data to evaluate on; None for the test split of the model's recipe.
        label: Label column of tabular data, or several; by default those used in training.
        sample_weight: An array with each row's weight, in place of any weights in the data.
        header: Whether a CSV file has a header row; by default as in training.
        decimal: The decimal separator of a CSV file whose numbers do not show it.
        sql: A query over tabular data. The query in the model's recipe is never run.
        device: Device selector, as for ``--device``.
        data_root: Overrides the recipe's ``data.root`` when `data` is None.
        progress: If False, only the notes about ``data`` are printed, such as its unusual values.

    Returns:
        ``model``, ``data``, ``device``, ``task``, ``rows``, ``warnings``, and the metrics of
        `nodes.builtin.inference.metrics.compute_metrics`. Each position of a sequence counts as a row.

    Raises:
        DataError: The data is invalid or does not match the model.
        DeviceError: No device matches `device`.
    """
    schema = trained.schema
    with _with_evaluation_advice(), contextlib.ExitStack() as stack:
        if data is not None:
            options = replace(
                trained.input_options(label, header, sql, labeled=True), decimal=decimal
            )
            inputs = stack.enter_context(open_inputs(data, schema, options))
            in_memory = "a data frame" if is_frame(data) else "arrays"
            description = str(data) if isinstance(data, str | Path) else in_memory
        else:
            with suppress_echo(not progress):
                dataset = _load_recipe_dataset(trained, data_root, sql)
            inputs = ModelInputs(len(dataset.test), _batches(dataset, dataset.test))
            description = f"the test split of {dataset.name}"
        given = inputs.weights
        if not inputs.keeps_rows and (given is not None or sample_weight is not None):
            raise DataError(
                "sample_weight: an array does not line up with the result of a query that reorders, "
                "adds or removes rows: evaluate that result instead, with a weight for each of its rows"
            )
        if sample_weight is not None:
            given = check_weights(
                "sample_weight", to_array(sample_weight, "sample_weight"), inputs.rows
            )
        if given is not None:
            inputs = replace(inputs, batches=_with_weights(inputs.batches, given))
        with suppress_echo(not progress):
            forward, name = stack.enter_context(open_forward(device, trained))
            echo(f"evaluating {trained!r} on {pluralize(inputs.rows, 'row')}: {description}")
        batches = trained.run_batches(inputs, forward)
        if progress:
            batches = with_row_progress(batches, inputs.rows, lambda batch: len(batch[0]))
        state = _accumulate(schema, batches, inputs.rows)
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


@contextlib.contextmanager
def _with_evaluation_advice() -> Iterator[None]:
    """Replace the advice to set `data.on_error`, which an evaluation takes from the model."""
    try:
        yield
    except InvalidRow as error:
        advice = 'leave out such rows: filter with --sql, or train with data.on_error = "skip"'
        raise error.with_advice(f", or {advice}") from None


def evaluate_validation(data: Dataset, trained: TrainedModel | None) -> dict[str, object]:
    """Return the result of `compute_metrics` for a model on the validation split of its dataset.

    Without a model, all outputs are 0. That result shows which metrics these rows define.
    """
    schema = data.schema
    inputs = ModelInputs(len(data.validation), _batches(data, data.validation))
    width = schema.positions * schema.outputs
    zeros = ((np.zeros((len(batch.x), width)), batch) for batch in inputs.batches)
    batches = zeros if trained is None else trained.run_batches(inputs)
    return compute_metrics(schema, _accumulate(schema, batches, inputs.rows))


def _accumulate(
    schema: Schema, batches: Iterable[tuple[Doubles, InputBatch]], rows: int
) -> MetricState:
    """Return the metric state of batches of outputs and labels, which have ``rows`` rows in all."""
    states: list[MetricState] = []
    for outputs, batch in batches:
        assert batch.y is not None
        states.append(compute_state(schema, outputs, batch.y, rows, batch.weights))
        if len(states) > MAX_UNMERGED_STATES:
            states = [merge_states(states)]
    return merge_states(states)


def _batches(data: Dataset, split: Split) -> Iterator[InputBatch]:
    """Yield a split's features, with its labels or its targets in their original units."""
    target = data.schema.target
    for start in range(0, len(split), MAX_BATCH_ROWS):
        stop = min(start + MAX_BATCH_ROWS, len(split))
        x, y = data.buffers(stop - start)
        w = np.ones(len(x), np.float32) if split.weighted else None
        ids = split.read(start, stop, x, y, w)
        yield InputBatch(x, y if target is None else target.inverse(y), ids, w)


def _with_weights(batches: Iterator[InputBatch], weights: Floats) -> Iterator[InputBatch]:
    """Yield the batches, each with its part of the sample weights of all rows."""
    done = 0
    for batch in batches:
        start = done
        done += len(batch.x)
        yield batch._replace(weights=weights[start:done])
    if done != len(weights):
        raise DataError("sample_weight: no longer matches the rows, because some were left out")


@contextlib.contextmanager
def open_forward(select: str, trained: TrainedModel) -> Iterator[tuple[ForwardPass | None, str]]:
    """Open the device `select`, and yield the forward pass of `trained` on it and the device's name.

    The forward pass is None for NumPy, which is the model's default. "auto" means the CPU here, because
    only training gives a GPU the smoke test that checks its results.
    """
    info = select_cpu() if select.strip().lower() == "auto" else select_device(select)
    echo(f"device: {info}")
    if info.type == "numpy":
        yield None, info.name
        return
    with contextlib.closing(open_engine(info.selector)) as engine:
        yield EngineForward(engine, trained.model, trained.weights, trained.rows), info.name


def _load_recipe_dataset(
    trained: TrainedModel, root: Path | None, sql: str | None = None
) -> Dataset:
    """Load the dataset named in the model's recipe.

    Raises:
        DataError: The dataset has no test split, or changed since the model was trained, or needs a
            query that was not given.
    """
    try:
        config = DataConfig.model_validate(
            {**trained.recipe.get("data", {}), **data_paths(trained.path)}
        )
    except ValidationError, TypeError:
        raise DataError(
            f"{trained.path}: its recipe has no valid data section: pass DATA (a model file has no "
            "paths, so it finds its test set only inside its run's directory)"
        ) from None
    if root is not None:
        config = config.model_copy(update={"root": root})
    if config.sql is not None and sql is None:
        raise DataError(
            f"{trained.path}: was trained on the result of a query, which is never run implicitly: "
            f"pass DATA, or --sql {shlex.quote(' '.join(config.sql.split()))}"
        )
    base = Pretrained(trained.schema) if trained.schema.inherited else None
    dataset = load_dataset(
        config.model_copy(update={"sql": sql}), base, reading=trained.schema.reading
    )
    schema = dataset.schema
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
    if config.test_path is None and trained.data_fingerprint not in (None, dataset.fingerprint()):
        raise DataError(
            f"{trained.path}: {dataset.name} changed since training, so its test split may now "
            "have training rows: pass DATA"
        )
    return dataset


def _in_run_directory(data: Path | None, model: Path) -> bool:
    """Return True if `data` is the array file that the run of `model` wrote to its directory."""
    return data is not None and data.name == ARRAYS_FILE and data.parent in model.absolute().parents


def data_paths(model: Path) -> dict[str, object]:
    """Return the data paths of a model's run, from the result or the checkpoints next to the model."""
    from paramserver.checkpoint import newest_manifest  # slow to import

    corrupt = ValueError, RecursionError, LookupError, TypeError, AttributeError
    with contextlib.suppress(UserError, OSError, *corrupt):
        try:
            with _open_beside(model, RESULT_FILE) as file:
                recipe = json.loads(file.read(MAX_DOCUMENT_BYTES))["settings"]
        except UserError, OSError:  # the run has not ended
            manifest = newest_manifest(model.parent)
            recipe = manifest.run.spec.recipe if manifest and manifest.run else {}
        data = recipe["data"]
        paths = {key: data[key] for key in PATH_KEYS if data.get(key) is not None}
        return {key: _uploaded_data(model, path) or path for key, path in paths.items()}
    return {}


@contextlib.contextmanager
def _open_beside(model: Path, name: str) -> Iterator[IO[bytes]]:
    from nodes.builtin.data.remote.run_files import local_run_file  # slow to import

    path = model.with_name(name)
    with (
        local_run_file(path)
        if isinstance(path, ObjectUrl)
        else contextlib.nullcontext(path) as local,
        open_file(local) as file,
    ):
        yield file


def _uploaded_data(model: Path, data: str) -> str | None:
    """Return the URL of the data file ``data`` if it was uploaded with a model's run, else None.

    Only the files in which a run saved its in-memory training data are considered.
    """
    if not isinstance(model, ObjectUrl) or (name := Path(data).name) not in SAVED_DATA_FILES:
        return None
    url = model.with_name(name)
    return str(url) if Bucket(url.bucket).head(url.key) is not None else None
