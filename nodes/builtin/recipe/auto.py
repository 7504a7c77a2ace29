"""Inference of a recipe from a user's data file.

Each choice is printed together with the key that overrides it. Keys that the user set are kept.
"""

from __future__ import annotations

import contextlib
import shlex
from collections.abc import Callable, Collection, Iterator
from functools import partial
from typing import Any

import numpy as np
import numpy.typing as npt

from nodes.builtin.data import Dataset, Schema, load_dataset
from nodes.builtin.data.arrays.npz import read_y
from nodes.builtin.data.config import TABULAR_FORMATS, DataConfig, Task
from nodes.builtin.data.label_encoding import label_key
from nodes.builtin.data.pretrained import Pretrained
from nodes.builtin.data.remote.mirror import local_sources
from nodes.builtin.data.sources import resolve_paths
from nodes.builtin.models.file import read_model
from nodes.builtin.recipe import sparse_defaults
from nodes.builtin.recipe.config import Recipe
from nodes.builtin.recipe.dense_defaults import PATIENCE, DataSize, default_model, default_training
from nodes.builtin.recipe.image_defaults import image_recipe, load_directory
from nodes.errors import DataError, EmptySplit, ModelError
from paramserver.base import echo, join_first, mute_notes, pluralize, suppress_echo

MAX_INTEGER_CLASSES = 20
"""An integer label with more distinct values than this is treated as a regression target."""
TEXT_RECIPE = "charlm-transformer"
"""The bundled recipe to suggest for plain text."""
VALIDATION = 0.1
MIN_VALIDATION_ROWS = 20
"""The smallest validation split. Fewer rows are too noisy to select an epoch, and are trained on."""


def infer_recipe(
    recipe: Recipe, given: Collection[str], base: Pretrained | None, *, own_model: bool
) -> dict[str, Any]:
    """Prepare a recipe's dataset, and choose a model and training settings that fit it.

    Args:
        recipe: The recipe, with only the user's settings and the defaults.
        given: The dotted keys that the user set, or that come from ``base``.
        base: The model in `model.weights`, if paramserver wrote that file.
        own_model: True if the user has supplied a model, which will replace the model that this
            function chooses.

    Returns:
        A recipe document, without the data's path.

    Raises:
        DataError: The file is unreadable or plain text, or its label column is ambiguous.
    """
    config = recipe.data
    solves = recipe.train.solver is not None
    if config.kind == "images":
        with local_sources(resolve_paths(config)) as local:
            images, keys = load_directory(local, given, base)
        document = image_recipe(images, given, keys)
        return document | {"model": _inherited_model(recipe, config.task) or document["model"]}
    data, rows = infer_task(config, given)
    validates = not solves and not {"data.validation", "data.validation_path"} & set(given)
    if rows is not None and rows * VALIDATION < MIN_VALIDATION_ROWS:
        validates = False  # trying would prepare the data twice
    if base and base.schema.ids is not None and not own_model and "data.sparse" not in given:
        data["sparse"] = True
    choose = not own_model and _may_be_sparse(recipe, given)
    load = partial(load_dataset, base=base, choose_sparse=choose)
    # The data's notes are printed when training finds it in the cache.
    with _explain_plain_text(config), mute_notes():
        dataset = _load_validated(config.model_copy(update=data), load) if validates else None
        if dataset is None:
            dataset = load(config.model_copy(update=data))
        else:
            data["validation"] = VALIDATION
    # A mode that is only the default gives way to a sparse model.
    needs_dense = recipe.mode != "gradient" and not {"mode", "train.local_steps"}.isdisjoint(given)
    if choose and dataset.schema.ids is not None and needs_dense:
        echo(
            f'{config.path}: mode "{recipe.mode}" needs a dense model, which knows only the most '
            'frequent ids and tokens; mode "gradient" trains a sparse one, with weights for all'
        )
        with mute_notes():
            dataset = load(config.model_copy(update=data), choose_sparse=False)
    inherited = _inherited_model(recipe, dataset.task)
    if dataset.schema.tabular is not None and dataset.schema.image_spans:
        document = image_recipe(dataset, given, data)
        return document | {"model": inherited or document["model"]}
    if config.kind in TABULAR_FORMATS and not (base or {"data.task", "data.classes"} & set(given)):
        _check_inferred_classes(config, dataset)
    if base is not None and inherited is not None and not own_model:
        _add_classes(inherited, base.schema, dataset.schema)
    own_model = own_model or inherited is not None
    # Arrays of pixels are recognized by their scale.
    if dataset.schema.image_spans and dataset.train.scale != 1 and not own_model:
        return image_recipe(dataset, given, data)
    if dataset.schema.ids is None:
        size = DataSize.of(dataset)
        patience = PATIENCE
        document = {
            "model": default_model(size, deterministic=solves),
            "train": default_training(size, recipe.scheduled_train, own_model=own_model),
        }
    else:
        data["sparse"] = True
        patience = sparse_defaults.PATIENCE
        measured = sparse_defaults.IdSize.of(dataset)
        continues = base is not None and base.schema.ids is not None
        document = sparse_defaults.sparse_recipe(
            measured, recipe.scheduled_train, own_model=own_model, continues=continues
        )
        if choose:
            _announce_sparse(config, dataset.schema)
    if len(dataset.validation) and not solves:
        document["early_stopping"] = {"patience": patience, "restore_best": True}
    return {"data": data, **document, "model": inherited or document["model"]}


def _may_be_sparse(recipe: Recipe, given: Collection[str]) -> bool:
    """Return True if the user's settings leave the choice of a sparse or dense model to the data.

    That is the case for tabular data, unless one of the ``given`` keys implies either kind. The
    caller must check that the training mode supports sparse models.
    """
    data = recipe.data
    return (
        data.kind in TABULAR_FORMATS
        and not any(key == "data.sparse" or key.startswith("model.") for key in given)
        and not (recipe.train.solver or recipe.pretrain.method)
        and not (data.reconstruct or data.rescale_pixels or data.example_shape)
    )


def _announce_sparse(config: DataConfig, schema: Schema) -> None:
    from nodes.builtin.data.tabular.model_inputs import load_pipeline  # slow to import

    assert schema.tabular is not None
    pipeline = load_pipeline(schema.tabular)
    sources = dict.fromkeys(column.source for column in pipeline.id_columns.values())
    only_rows = [source.kind for source in pipeline.inputs] == ["sparse"]
    ids = "index" if only_rows else f"id or token in {join_first([*map(repr, sources)])}"
    other = " (--set data.sparse=false trains a dense network)"
    if any(step.type == "ids" for step in config.pipeline):
        other = ""
    echo(f"{config.path}: sparse model, with weights for each {ids}{other}")


def infer_task(config: DataConfig, given: Collection[str]) -> tuple[dict[str, object], int | None]:
    """Infer `data.label` and `data.task` unless the user set them, and print them.

    Returns:
        Those keys, and the number of rows if the data is tabular and fits in its first batch.

    Raises:
        DataError: As in `infer_recipe`.
    """
    if config.kind == "text":
        raise DataError(f"{config.path}: plain text needs a language model: {_text_hint(config)}")
    if config.kind in TABULAR_FORMATS:
        with _explain_plain_text(config), local_sources(resolve_paths(config)) as local:
            return _infer_label_keys(local, given)
    if config.kind == "npz" and not {"data.task", "data.classes"} & set(given):
        with local_sources(resolve_paths(config)) as local:
            return _infer_npz_task(local), None
    return {}, None


def _check_inferred_classes(config: DataConfig, dataset: Dataset) -> None:
    """Raise DataError if a label that was taken for a class turns out to have many numeric values.

    The task is inferred from the first rows. In a file that is sorted by a regression target, those
    rows may have only a few distinct values.
    """
    names = dataset.class_names
    many = dataset.task == "classification" and len(names) > MAX_INTEGER_CLASSES
    if not many or not all(isinstance(label_key(name), int) for name in names):
        return
    from nodes.builtin.data.tabular.task_inference import summarize_label  # slow to import

    with suppress_echo(), local_sources(resolve_paths(config)) as local:
        is_declared = summarize_label(local, strict=False).task is not None
    if not is_declared:
        raise DataError(
            f"{config.path}: the label has {len(names):,} distinct numbers, though few in its first "
            'rows: set data.task to "regression" or "classification"'
        )


def _load_validated(config: DataConfig, load: Callable[[DataConfig], Dataset]) -> Dataset | None:
    """Load a dataset with some rows held out for validation, or return None if it has too few rows."""
    try:
        dataset = load(config.model_copy(update={"validation": VALIDATION}))
    except EmptySplit:
        return None
    return dataset if len(dataset.validation) >= MIN_VALIDATION_ROWS else None


def _inherited_model(recipe: Recipe, task: Task) -> dict[str, Any] | None:
    """Return the `model` section of the model to fine-tune, or None if it cannot be reused.

    The default layers for the new data might not match that model's weights.
    """
    try:
        saved = read_model(recipe.model.weights) if recipe.model.weights is not None else None
    except ModelError:  # it may be another program's file; the warm start reports any problem
        return None
    if saved is None or (saved.model.config.outputs is not None and saved.schema.task != task):
        return None
    model = saved.model.config.model_dump(mode="json", exclude_none=True)
    layers = model["layers"]
    if "outputs" not in model:
        layers[-1].pop("units", None)  # the classes may differ
    if saved.schema.task != task:
        model.pop("loss", None)
    for layer in layers:
        layer.pop("init_scale", None)  # new rows would change the predictions for their ids
    return model


def _add_classes(model: dict[str, Any], base: Schema, schema: Schema) -> None:
    """Widen the layers whose sum is the output of an inherited ``model`` for the data's new classes.

    Raises:
        ModelError: One of them divides shared embeddings among the classes, as in DeepFM.
    """
    new = [repr(name) for name in schema.labels if name not in base.labels]
    if not (base.labels and new) or schema.outputs == base.outputs:
        return
    *others, last = model["layers"]
    summands = last.get("inputs", ()) if last.get("type") == "add" else ()
    for layer in [last, *(one for one in others if one.get("name") in summands)]:
        if layer.get("type") == "factorization_machine" and "inputs" in layer:
            raise ModelError(
                f"model.weights: the data has new classes ({join_first(new)}), but the embeddings of "
                "this model have factors only for its own: train without model.weights"
            )
        if "units" in layer and "outputs" not in model:
            layer["units"] = schema.outputs


@contextlib.contextmanager
def _explain_plain_text(config: DataConfig) -> Iterator[None]:
    """Add a hint to an error about a .txt file that was taken for tabular data."""
    try:
        yield
    except DataError as error:
        if config.source is None and config.path and config.path.suffix.lower() == ".txt":
            raise DataError(
                f"{error}; if this is plain text, it needs a language model: {_text_hint(config)}"
            ) from None
        raise


def _text_hint(config: DataConfig) -> str:
    """Return a hint with the command that trains on a text file."""
    command = shlex.join(["paramserver", "train", TEXT_RECIPE, "--data", str(config.path)])
    return f"`{command}` trains such a model"


def _infer_label_keys(
    config: DataConfig, given: Collection[str]
) -> tuple[dict[str, object], int | None]:
    """Implement `infer_task` for tabular data.

    Raises:
        DataError: The label column is mostly numeric but has text values. The message names a line.
    """
    from nodes.builtin.data.tabular.task_inference import summarize_label  # slow to import

    task = config.task
    infer = not {"data.task", "data.classes"} & set(given)
    with suppress_echo():
        label = summarize_label(config, strict=infer)
    last = "" if "data.label" in given else " (the last column; --label selects another)"
    if infer and label.task is not None:
        task = label.task
    elif infer and label.numbers is not None and _is_continuous(np.array(label.numbers, float)):
        task = "regression"
    line = f"{_describe_task(task)} of {label.description}{last}"
    if config.reconstruct:
        line = (
            f"reconstruction of the features, without {label.description}{last}; "
            "--set data.reconstruct=false predicts that label"
        )
    elif label.numbers is not None:
        other = "classification predicts classes"
        other = other if task == "regression" else "regression predicts numbers"
        count = pluralize(len(label.numbers), "distinct number")
        line += f", which has {count} (--set data.task={other})"
    elif label.task is None:
        line += ", which has text"
    echo(f"{config.path}: {line}")
    return {"label": label.key, "task": task}, label.rows


def _infer_npz_task(config: DataConfig) -> dict[str, object]:
    """Return `data.task` for an .npz file, and print it, unless each row has one class."""
    assert config.path is not None
    with suppress_echo():
        shape, (source, y) = read_y(config.path)
    if y.dtype.kind not in "buif":
        return {}
    if y.ndim == 2 and y.shape[1] > 1:
        binary = bool(np.isin(y, (0, 1)).all())
        if binary and (y.sum(axis=1) == 1).all():
            return {}  # loading explains what to do with one-hot labels
        task = "multilabel" if binary else "regression"
        columns = "columns of 0 and 1" if binary else "columns"
        echo(f"{source} has {y.shape[1]} {columns}: {_describe_task(task)}")
        return {"task": task}
    distinct = np.unique(y[~np.isnan(y)].astype(np.float64))
    image_labels = len(shape) > 2 and y.dtype.kind != "f"  # image datasets can have many classes
    if image_labels or not _is_continuous(distinct):
        return {}
    echo(
        f"{source} has {pluralize(len(distinct), 'distinct number')}: regression "
        "(--set data.task=classification predicts classes)"
    )
    return {"task": "regression"}


def _describe_task(task: str) -> str:
    return "multi-label classification" if task == "multilabel" else task


def _is_continuous(distinct: npt.NDArray[np.float64]) -> bool:
    """Return True if distinct labels look like a regression target rather than class ids."""
    return len(distinct) > MAX_INTEGER_CLASSES or bool((distinct != np.floor(distinct)).any())
