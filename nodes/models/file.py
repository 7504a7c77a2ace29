"""The model file, `model.safetensors`: the weights and all that is needed to predict from raw data.

The same weights and recipe always produce a byte-identical file. It is plain safetensors:

    from safetensors import safe_open
    with safe_open("model.safetensors", "numpy") as file:
        weight, metadata = file.get_tensor("layers.0.weight"), file.metadata()

Tensors. `<i>` is the layer's name or, if it has none, its index. A dense layer computes
`activation(x @ weight + bias)`; a convolution matches PyTorch's conv2d followed by its activation.

    layers.<i>.weight   float32 [inputs, units]; conv2d: [filters, channels, height, width]
    layers.<i>.bias     float32 [units]; conv2d: [filters]
    layers.<i>.<...>    float32, for other layer types: see their classes in nodes.models.layers
    pretraining.<...>   float32, used only by pretraining
    input.mean          float64 [features], only if the data was standardized
    input.factor        float64 [features], only if the data was standardized
    input.fill          float64 [features], only if missing values were imputed

The first layer's input is `(raw - input.mean) * input.factor`, or `raw * scale` without those
tensors. In a regression, the prediction is the last layer's output, or `output * deviation + mean`
if the metadata has a `target`. In a classification, apply softmax to get probabilities.

Metadata (all values are strings):

    format      paramserver-model/7
    model       JSON with these keys:
        task         classification or regression
        shape        shape of one example; its product is the number of features
        outputs      number of classes or targets
        class_names  empty if the classes are integers from 0
        scale        factor for raw features that are not standardized
        columns      the training table's feature columns, in feature order: name and, for a
                     one-hot encoded text column, categories
        label        name of the label column
        layout       index of each feature column in that table and the number of columns,
                     both not counting the label
        positions    targets per example: 1, or the sequence length
        extras       name, shape and state flag of the tensors that belong to no layer
        network      the recipe's model section, with defaults resolved
        target       mean and deviation of each target; null if targets were not standardized
        text_labels  true if the labels were an array of strings
    recipe      JSON: the recipe keys that determine the weights; result.json has the full recipe
    validation  JSON, only in a run's best model: epoch, steps and metrics of its validation
    checksum    xxh3-128 (hex) of the strings model and recipe, then of the tensors' bytes in name
                order. Optional: remove it if you edit the file.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Annotated, Any

import numpy as np
import numpy.typing as npt
import xxhash
from pydantic import Field, ValidationError, model_validator
from safetensors import SafetensorError, safe_open
from safetensors.numpy import save

from nodes.data import Schema, Transform
from nodes.data.config import Task
from nodes.data.schema import InputColumn, TableLayout
from nodes.data.transforms.target import TargetScale
from nodes.errors import ModelError
from nodes.models.config import CLASSIFICATION_LOSSES, ModelConfig
from nodes.models.layers import Weight
from nodes.models.model import Model
from paramserver.base.arrays import Floats
from paramserver.base.files import regular_file_size, write_atomic
from paramserver.config.sections import PositiveInt, Section, field_error

FORMAT = "paramserver-model/7"
MEAN, FACTOR, FILL = "input.mean", "input.factor", "input.fill"

MODEL_FILE = "model.safetensors"


@dataclass(frozen=True, eq=False)
class SavedModel:
    """What a model's file holds; ``weights`` is flat float32, in the model's layout."""

    model: Model
    schema: Schema
    weights: Floats
    recipe: str


class _Column(Section):
    """A column of the metadata's ``model``."""

    name: str
    categories: tuple[str, ...] | None


class _Layout(Section):
    """Where the columns stood in training, in the metadata's ``model``."""

    places: Annotated[tuple[Annotated[int, Field(ge=0)], ...], Field(min_length=1)]
    width: PositiveInt


class _Target(Section):
    """The scale of a regression's targets, in the metadata's ``model``."""

    mean: tuple[float, ...]
    deviation: tuple[Annotated[float, Field(gt=0)], ...]


class _Extra(Section):
    """A tensor that belongs to no layer, in the metadata's ``model``."""

    name: str
    shape: tuple[PositiveInt, ...]
    state: bool


class _ModelInfo(Section):
    """The metadata's ``model``."""

    task: Task
    shape: Annotated[tuple[PositiveInt, ...], Field(min_length=1)]
    outputs: PositiveInt
    class_names: tuple[str, ...]
    scale: float
    columns: tuple[_Column, ...]
    label: str
    layout: _Layout | None
    positions: PositiveInt
    extras: tuple[_Extra, ...]
    network: ModelConfig
    target: _Target | None
    text_labels: bool

    @model_validator(mode="after")
    def _check(self) -> _ModelInfo:
        if self.class_names and len(self.class_names) != self.outputs:
            raise field_error(
                "class_names", f"{len(self.class_names)} names for {self.outputs} classes"
            )
        widths = [1 if one.categories is None else len(one.categories) for one in self.columns]
        if self.columns and (sum(widths),) != self.shape:
            raise field_error(
                "columns", f"make {sum(widths)} features, but the shape is {self.shape}"
            )
        places = self.layout.places if self.layout else ()
        if self.layout and (len(places) != len(self.columns) or max(places) >= self.layout.width):
            raise field_error(
                "layout", f"must have a place below {self.layout.width} for each column"
            )
        for output in self.network.output_configs:
            loss = output.loss or self.network.loss or "cross_entropy"
            if (self.task == "classification") != (loss in CLASSIFICATION_LOSSES):
                raise field_error("task", f"{self.task} with the loss {loss}")
        target = self.target
        if target and not len(target.mean) == len(target.deviation) == self.outputs:
            raise field_error("target", f"must have {self.outputs} numbers each")
        return self


def pack(
    weights: Floats,
    model: Model,
    schema: Schema,
    recipe: str,
    extra_metadata: Mapping[str, str] | None = None,
) -> bytes:
    """Return a model's file; ``weights`` is flat float32 and ``recipe`` JSON."""
    tensors: dict[str, npt.NDArray[Any]] = {
        one.name: np.ascontiguousarray(weights[one.offset : one.offset + one.size]).reshape(
            one.shape
        )
        for one in model.layout
    }
    transform = schema.transform
    given = {MEAN: transform.mean, FACTOR: transform.factor, FILL: transform.fill}
    tensors |= {name: value for name, value in given.items() if value is not None}
    network = model.resolved()
    info = _ModelInfo(
        task=schema.task,
        shape=schema.shape,
        outputs=schema.outputs,
        class_names=schema.class_names,
        scale=transform.scale,
        columns=tuple(_Column(name=one.name, categories=one.categories) for one in schema.columns),
        label=schema.label,
        layout=_Layout(**asdict(schema.layout)) if schema.layout is not None else None,
        positions=schema.positions,
        extras=tuple(_Extra(name=e.name, shape=e.shape, state=e.state) for e in model.extras),
        network=network,
        target=_Target(**asdict(schema.target)) if schema.target is not None else None,
        text_labels=schema.text_labels,
    ).model_dump_json()
    metadata = {
        "format": FORMAT,
        "model": info,
        "recipe": recipe,
        "checksum": _checksum(tensors, info, recipe),
    }
    return _with_metadata(save(tensors), {**metadata, **(extra_metadata or {})})


def _with_metadata(file: bytes, metadata: Mapping[str, str]) -> bytes:
    """Put metadata into a safetensors file; the library would write them in a random order."""
    end = 8 + int.from_bytes(file[:8], "little")
    header = json.dumps({"__metadata__": metadata, **json.loads(file[8:end])}).encode()
    header += b" " * (-len(header) % 8)  # aligns the tensors
    return len(header).to_bytes(8, "little") + header + file[end:]


def read_model(path: Path) -> SavedModel:
    """Read a model's file.

    Raises:
        ModelError: it is missing, damaged, or no model of this package; one line that names it.
    """
    try:
        regular_file_size(path)
        with safe_open(path, "numpy") as file:
            return _unpack(path, file)
    except FileNotFoundError:
        raise ModelError(f"{path}: no such file") from None
    except OSError as error:
        raise ModelError(f"{path}: cannot be read: {error.strerror or error}") from None
    except SafetensorError as error:
        raise ModelError(f"{path}: damaged, or not a safetensors file: {error}") from None


def _unpack(path: Path, file: Any) -> SavedModel:
    metadata: Mapping[str, str] = file.metadata() or {}
    file_format = metadata.get("format", "")
    if not file_format.startswith("paramserver-model/"):
        raise ModelError(f"{path}: not a paramserver model: its metadata has no format {FORMAT!r}")
    if file_format != FORMAT:
        raise ModelError(
            f"{path}: unsupported model format {file_format!r}, expected {FORMAT!r}: retrain the "
            "model, or load it with the version of paramserver that wrote it"
        )
    try:
        info = _ModelInfo.model_validate_json(metadata.get("model", ""))
    except ValidationError as error:
        first = error.errors(include_url=False)[0]
        place = ".".join(str(part) for part in ("model", *first["loc"]))
        raise ModelError(f"{path}: damaged: metadata {place}: {first['msg']}") from None
    schema = Schema(
        *(info.task, info.shape, info.outputs, info.class_names),
        columns=tuple(InputColumn(one.name, one.categories) for one in info.columns),
        label=info.label,
        layout=TableLayout(**info.layout.model_dump()) if info.layout is not None else None,
        positions=info.positions,
        text_labels=info.text_labels,
    )
    extras = [Weight(one.name, one.shape, state=one.state) for one in info.extras]
    try:
        model = Model(info.network, schema.shape, schema.outputs, schema.positions, extras)
    except ModelError as error:
        raise ModelError(f"{path}: damaged: metadata {error}") from None
    wanted = {one.name: ("F32", list(one.shape)) for one in model.layout}
    names = set(file.keys())
    if MEAN in names or FACTOR in names:
        wanted |= dict.fromkeys((MEAN, FACTOR), ("F64", [schema.features]))
    if FILL in names:
        wanted[FILL] = ("F64", [schema.features])
    # Every shape is checked before any tensor is read.
    for name in sorted(names | set(wanted)):
        there = file.get_slice(name) if name in names else None
        found = (there.get_dtype(), there.get_shape()) if there is not None else "missing"
        if name not in wanted:
            raise ModelError(f"{path}: tensor {name} belongs to no layer that its metadata names")
        if found != wanted[name]:
            raise ModelError(
                f"{path}: tensor {name} is {_shown(found)}, not {_shown(wanted[name])}"
            )
    tensors = {name: file.get_tensor(name) for name in wanted}
    broken = next((name for name in wanted if not np.isfinite(tensors[name]).all()), None)
    if broken is not None:
        raise ModelError(f"{path}: damaged: tensor {broken} is not finite")
    checksum = _checksum(tensors, metadata["model"], metadata.get("recipe", ""))
    if metadata.get("checksum", checksum) != checksum:
        raise ModelError(f"{path}: damaged: its content has another checksum than it says")
    weights = np.empty(model.size, np.float32)
    for one in model.layout:
        weights[one.offset : one.offset + one.size] = tensors[one.name].reshape(-1)
    transform = Transform(info.scale, *(tensors.get(name) for name in (MEAN, FACTOR, FILL)))
    target = TargetScale(**info.target.model_dump()) if info.target is not None else None
    schema = replace(schema, transform=transform, target=target)
    return SavedModel(model, schema, weights, metadata.get("recipe", ""))


def _checksum(tensors: Mapping[str, npt.NDArray[Any]], *texts: str) -> str:
    digest = xxhash.xxh3_128()
    for text in texts:
        digest.update(text.encode())
    for name in sorted(tensors):
        digest.update(np.ascontiguousarray(tensors[name]).reshape(-1).view(np.uint8).data)
    return digest.hexdigest()


def _shown(found: tuple[str, list[int]] | str) -> str:
    return found if isinstance(found, str) else f"{found[0]} {found[1]}"


def write_model(
    path: Path,
    weights: Floats,
    model: Model,
    schema: Schema,
    recipe: str,
    extra_metadata: Mapping[str, str] | None = None,
) -> None:
    """Write a model's file, from flat ``weights`` and its recipe as JSON; see `nodes.models.file`.

    Raises:
        NotReady: as `write_atomic`.
    """
    write_atomic(path, pack(weights, model, schema, recipe, extra_metadata))
