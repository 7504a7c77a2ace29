"""The model file, `model.safetensors`: the weights and all that is needed to predict from raw data.

The same weights and recipe always produce a byte-identical file. It is plain safetensors:

    from safetensors import safe_open
    with safe_open("model.safetensors", "numpy") as file:
        weight, metadata = file.get_tensor("layers.0.weight"), file.metadata()

Tensors. `<i>` is the layer's name or, if it has none, its index. A dense layer computes
`activation(x @ weight + bias)`; a convolution matches PyTorch's conv2d followed by its activation.

    layers.<i>.weight   float32 [inputs, units]; conv2d: [filters, channels, height, width]
    layers.<i>.bias     float32 [units]; conv2d: [filters]
    layers.<i>.<...>    float32, for other layer types: see their classes in nodes.builtin.models.layers
    pretraining.<...>   float32, used only by pretraining
    rows.<i>.keys       uint64 [rows], only for a sparse layer: see paramserver.checkpoint.rows
    rows.<i>.weights    float32 [rows, dim]
    rows.<i>.checksums  uint64 [1 + pages]
    input.mean          float64 [features], only if the data was standardized
    input.factor        float64 [features], only if the data was standardized

The first layer's input is `(raw - input.mean) * input.factor`, or `raw * scale` without those
tensors; for tabular data it is the output of the pipeline. In a regression, the prediction is the last
layer's output, or `output * std + mean` if the metadata has a `target`.
In a classification, apply softmax to get probabilities, or the sigmoid if it is multi-label.

Metadata (all values are strings):

    format      paramserver-model/16
    model       JSON with these keys:
        task         classification, regression or multilabel
        shape        shape of one example; its product is the number of features
        outputs      number of classes or targets
        class_names  empty if the classes are integers from 0
        transform    its key scale is the factor for raw features that are not standardized
        tabular      null, or the training data's columns and their fitted pipeline: see
                     nodes.builtin.data.schema.TabularSchema
        positions    targets per example: 1, or the sequence length
        extras       name, shape and state flag of the tensors that belong to no layer
        network      the recipe's model section, with defaults resolved
        target       mean and std of each target; null if targets were not standardized
        text_labels  true if the labels were an array of strings
        image        how the files of a directory are decoded, resized and normalized, or null
        ids          null, or if examples have ids, their fixed number (fields) or null
        inherited    true if the model was fine-tuned with the preprocessing of another
        array_targets  the names of the targets of a model that was trained on arrays, if any
    recipe      JSON: the recipe keys that determine the weights; result.json has the full recipe
    validation  JSON, only in a run's best model: epoch, steps and metrics of its validation
    data        the fingerprint of the prepared dataset, with its splits. Optional.
    checksum    xxh3-128 (hex) of the strings model and recipe, then of the tensors' bytes in name
                order, except rows, which have their own. Optional: remove it if you edit the file.
"""

from __future__ import annotations

import errno
from collections.abc import Mapping
from dataclasses import dataclass, fields, replace
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import xxhash
from pydantic import TypeAdapter, ValidationError

from nodes.builtin.data import Schema, Transform
from nodes.builtin.data.pretrained import Pretrained
from nodes.builtin.data.schema import TabularSchema
from nodes.builtin.models.config import TASK_LOSSES, ModelConfig
from nodes.builtin.models.layers.interface import Weight
from nodes.builtin.models.model import Model
from nodes.errors import DataError, ModelError
from paramserver.base import Floats, StoredFormat
from paramserver.checkpoint import (
    ROWS_PREFIX,
    MappedRows,
    TensorFile,
    write_safetensors,
)
from paramserver.config import PositiveInt, Section, field_error
from paramserver.errors import BadCheckpoint, UnsupportedFormat

FORMAT = StoredFormat("paramserver-model", version=16, oldest=14)
FORMAT_PREFIX = f"{FORMAT.name}/"
MEAN = "input.mean"
FACTOR = "input.factor"

DATA_KEY = "data"
MODEL_FILE = "model.safetensors"


@dataclass(frozen=True, eq=False)
class SavedModel:
    """The contents of a model file.

    Attributes:
        model: The architecture.
        schema: The input format and preprocessing of the training data.
        weights: float32 [model.size], in the order of `model.layout`.
        recipe: The recipe as JSON; empty if the file has none.
        data_fingerprint: The `Dataset.fingerprint` of its data, or None if the file has none.
    """

    model: Model
    schema: Schema
    weights: Floats
    recipe: str
    data_fingerprint: str | None = None


class _ExtraTensor(Section):
    """A model file's description of a tensor outside the layers, such as a bias for pretraining."""

    name: str
    shape: tuple[PositiveInt, ...]
    state: bool


@dataclass(frozen=True, kw_only=True)
class _ModelInfo(Schema):
    """The metadata entry `model`: the data's schema, as a manifest stores it, and the network.

    The vectors of `transform` can be large, so they are stored as tensors instead.
    """

    __pydantic_config__ = Section.model_config

    extras: tuple[_ExtraTensor, ...]
    network: ModelConfig

    def __post_init__(self) -> None:
        if not self.shape or min(self.shape) < 0 or min(self.outputs, self.positions) < 1:
            raise field_error("shape", "shape, outputs and positions must be positive")
        if 0 in self.shape and (self.ids is None or len(self.shape) > 1):
            raise field_error("shape", "has no features")
        if self.class_names and len(self.class_names) != self.outputs:
            raise field_error(
                "class_names", f"{len(self.class_names)} names for {self.outputs} classes"
            )
        for output in self.network.output_configs:
            loss = output.loss or self.network.loss or "cross_entropy"
            if loss not in TASK_LOSSES[self.task]:
                raise field_error("task", f"{self.task} cannot use the loss {loss}")
        if self.image and (self.image.size is None or self.image.shape != self.shape):
            raise field_error("image", f"does not produce the shape {self.shape}")
        if len(self.target_names) not in (0, self.outputs):
            raise field_error("tabular", f"must have {self.outputs} label columns")
        target = self.target
        if target and not len(target.mean) == len(target.std) == self.outputs:
            raise field_error("target", f"mean and std must each have {self.outputs} values")
        if target and min(target.std) <= 0:
            raise field_error("target", "std must be positive")


_MODEL_INFO = TypeAdapter(_ModelInfo)


def write_model(
    path: Path,
    weights: Floats,
    model: Model,
    schema: Schema,
    recipe: str,
    extra_metadata: Mapping[str, str] | None = None,
) -> None:
    """Write a model file atomically.

    Args:
        path: The destination.
        weights: float32 [model.size].
        model: The architecture.
        schema: The input format and preprocessing of the training data.
        recipe: The recipe as JSON.
        extra_metadata: Additional metadata entries, which the checksum does not cover.

    Raises:
        NotReady: The file cannot be written.
    """
    tensors: dict[str, Any] = {t.name: weights[t.span].reshape(t.shape) for t in model.layout}
    transform = schema.transform
    optional = {MEAN: transform.mean, FACTOR: transform.factor}
    tensors |= {name: value for name, value in optional.items() if value is not None}
    extras = tuple(_ExtraTensor(name=e.name, shape=e.shape, state=e.state) for e in model.extras)
    values = vars(replace(schema, transform=Transform(transform.scale)))
    info = _MODEL_INFO.dump_json(
        _ModelInfo(**values, extras=extras, network=model.resolved())
    ).decode()
    metadata = {
        "format": FORMAT.tag,
        "model": info,
        "recipe": recipe,
        "checksum": _checksum(tensors, info, recipe),
    }
    write_safetensors(path, tensors, {**metadata, **(extra_metadata or {})})


def open_model(path: Path) -> TensorFile:
    """Open a model file, so that `parse_model` and `map_rows` read the same version of it.

    Raises:
        ModelError: The file is missing, or is not a valid safetensors file.
    """
    try:
        return TensorFile(path)
    except BadCheckpoint as error:
        if error.detail.get("errno") == errno.ENOENT:
            raise ModelError(f"{path}: no such file") from None
        if "errno" not in error.detail and path.suffix.lower() in (".keras", ".h5", ".hdf5"):
            raise ModelError(f"{path}: convert a Keras model with `paramserver import`") from None
        raise ModelError(str(error)) from None


def read_model(path: Path) -> SavedModel:
    """Read and validate a model file, without the rows of its sparse tables.

    Args:
        path: The safetensors file.

    Returns:
        The model, its weights and its preprocessing.

    Raises:
        ModelError: The file is missing, corrupt, or in a format that this release cannot read.
    """
    return parse_model(open_model(path))


def map_rows(file: TensorFile, model: Model) -> dict[str, MappedRows]:
    """Copy and verify the sparse tables of a model file, and return them by name.

    Raises:
        ModelError: The tables are corrupt, or do not match the sparse layers of `model`.
        NotReady: The temporary directory has no room for a copy.
    """
    if not model.sparse_tables:
        return {}
    try:
        tables = MappedRows.open(file)
    except BadCheckpoint as error:
        raise ModelError(str(error)) from None
    found = {name: table.dim for name, table in tables.items()}
    expected = {name: spec.dim for name, spec in model.sparse_tables.items()}
    if found != expected:
        raise ModelError(
            f"{file.path}: corrupt: its sparse tables have the widths {found}, not {expected}"
        )
    return tables


def parse_model(file: TensorFile) -> SavedModel:
    """Read and validate the model in a file that is already open; see `read_model`."""
    path = file.path
    metadata = file.metadata
    file_format = metadata.get("format", "")
    if not file_format.startswith(FORMAT_PREFIX):
        raise ModelError(
            f"{path}: not a paramserver model: its metadata has no format {FORMAT.tag!r}"
        )
    try:
        FORMAT.check(file_format, path)
    except UnsupportedFormat as error:
        raise ModelError(str(error)) from None
    try:
        info = _MODEL_INFO.validate_json(metadata.get("model", ""))
    except ValidationError as error:
        first = error.errors(include_url=False)[0]
        key = ".".join(str(part) for part in ("model", *first["loc"]))
        raise ModelError(f"{path}: corrupt: metadata {key}: {first['msg']}") from None
    schema = Schema(**{field.name: getattr(info, field.name) for field in fields(Schema)})
    if schema.tabular is not None:
        _check_pipeline(path, schema.tabular, schema)
    extras = [Weight(e.name, e.shape, state=e.state) for e in info.extras]
    try:
        model = Model(
            info.network, schema.shape, schema.outputs, schema.positions, extras, ids=info.ids
        )
    except ModelError as error:
        raise ModelError(f"{path}: corrupt: metadata {error}") from None
    expected = {tensor.name: ("F32", list(tensor.shape)) for tensor in model.layout}
    names = {name for name in file.tensors if not name.startswith(ROWS_PREFIX)}
    if MEAN in names or FACTOR in names:
        expected |= dict.fromkeys((MEAN, FACTOR), ("F64", [schema.features]))
    # Check all shapes first, so that a malformed file cannot cause a huge allocation.
    for name in sorted(names | set(expected)):
        stored = file.tensors.get(name)
        actual = (stored.dtype, [*stored.shape]) if stored is not None else "missing"
        if name not in expected:
            raise ModelError(f"{path}: unexpected tensor {name}: it belongs to no layer")
        if actual != expected[name]:
            raise ModelError(
                f"{path}: tensor {name} is {_describe(actual)}, not {_describe(expected[name])}"
            )
    try:
        tensors = {name: file.read(name) for name in expected}
    except BadCheckpoint as error:
        raise ModelError(str(error)) from None
    non_finite = next((name for name in expected if not np.isfinite(tensors[name]).all()), None)
    if non_finite is not None:
        raise ModelError(f"{path}: corrupt: tensor {non_finite} is not finite")
    checksum = _checksum(tensors, metadata["model"], metadata.get("recipe", ""))
    if metadata.get("checksum", checksum) != checksum:
        raise ModelError(f"{path}: corrupt: checksum mismatch")
    weights = np.empty(model.size, np.float32)
    for tensor in model.layout:
        weights[tensor.span] = tensors[tensor.name].reshape(-1)
    transform = Transform(info.transform.scale, *(tensors.get(name) for name in (MEAN, FACTOR)))
    schema = replace(schema, transform=transform)
    return SavedModel(model, schema, weights, metadata.get("recipe", ""), metadata.get(DATA_KEY))


def _check_pipeline(path: Path, tabular: TabularSchema, schema: Schema) -> None:
    from nodes.builtin.data.tabular.model_inputs import load_pipeline  # slow to import

    try:
        pipeline = load_pipeline(tabular)
    except DataError as error:
        raise ModelError(f"{path}: corrupt: {error}") from None
    width = pipeline.width
    shape = schema.shape
    if pipeline.ids != schema.ids:
        raise ModelError(f"{path}: corrupt: its pipeline does not make the ids that it reads")
    if (width,) != shape:
        raise ModelError(f"{path}: corrupt: its pipeline makes {width} features, not {list(shape)}")


def read_pretrained(path: Path | None) -> Pretrained | None:
    """Read the preprocessing and the classes of the model from which a warm start begins.

    ``path`` is the recipe's `model.weights`. Pass the result to `load_dataset`, so that the new data is
    prepared like that model's data. The result is None if ``path`` is None, or is not a model file of
    paramserver. Problems with another program's file are reported later, when its weights are loaded.

    Raises:
        ModelError: The model is corrupt, or has another version of the format.
    """
    try:
        return None if path is None else describe_pretrained(TensorFile(path))
    except BadCheckpoint:
        return None


def describe_pretrained(file: TensorFile) -> Pretrained | None:
    """Describe a warm start's model from its open file, or return None for another program's file."""
    if not file.metadata.get("format", "").startswith(FORMAT_PREFIX):
        return None
    data = file.json_metadata("recipe").get("data")
    saved = parse_model(file)
    keys = data if isinstance(data, dict) else {}
    return Pretrained.of(saved.schema, keys, saved.model.config.inputs)


def _checksum(tensors: Mapping[str, npt.NDArray[Any]], *texts: str) -> str:
    digest = xxhash.xxh3_128()
    for text in texts:
        digest.update(text.encode())
    for name in sorted(tensors):
        digest.update(np.ascontiguousarray(tensors[name]).reshape(-1).view(np.uint8).data)
    return digest.hexdigest()


def _describe(actual: tuple[str, list[int]] | str) -> str:
    return actual if isinstance(actual, str) else f"{actual[0]} {actual[1]}"
