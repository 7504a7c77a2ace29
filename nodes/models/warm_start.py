"""First weights of a model from the file of another."""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path

import numpy as np
from safetensors import SafetensorError, safe_open

from nodes.data import Transform
from nodes.errors import ModelError
from nodes.models.file import FACTOR, MEAN
from nodes.models.layers import Dense, Slice
from nodes.models.model import Model
from paramserver.base.arrays import Floats
from paramserver.base.files import regular_file_size

MAX_LISTED_NAMES = 6
MAX_RESCALE = 5.0
"""The most by which a feature's scale may differ: what was learned of it does not hold farther off."""


def warm_start(model: Model, path: Path, weights: Floats, transform: Transform) -> str:
    """Write into ``weights`` [size] the tensors of a file that have a layer's name and shape.

    If both the file's model and this one, by its data's ``transform``, take standardized features,
    dense layers are brought from that scale to this one. Returns one line that says which layers keep
    their random weights, which are frozen, and which are given features on another scale.

    Raises:
        ModelError: the file cannot be read, or has nothing for this model.
    """
    try:
        regular_file_size(path)
        with safe_open(path, "numpy") as file:
            there = {name: file.get_slice(name).get_shape() for name in file.keys()}  # noqa: SIM118
            taken = [one for one in model.layout if there.get(one.name) == list(one.shape)]
            for one in taken:
                values = np.asarray(file.get_tensor(one.name), np.float32)
                if not np.isfinite(values).all():
                    raise ModelError(f"model.weights: {path}: tensor {one.name} is not finite")
                weights[one.offset : one.offset + one.size] = values.reshape(-1)
            learned = Transform()
            if there.get(MEAN) == there.get(FACTOR) == [model.inputs]:
                learned = Transform(mean=file.get_tensor(MEAN), factor=file.get_tensor(FACTOR))
    except FileNotFoundError:
        raise ModelError(f"model.weights: {path}: no such file") from None
    except OSError as error:
        text = error.strerror or error
        raise ModelError(f"model.weights: {path}: cannot be read: {text}") from None
    except (SafetensorError, ValueError, TypeError) as error:
        raise ModelError(
            f"model.weights: {path}: no safetensors file of numbers: {error}"
        ) from None
    if not taken:
        ours = ", ".join(f"{one.name} {list(one.shape)}" for one in model.layout[:MAX_LISTED_NAMES])
        theirs = ", ".join(f"{name} {there[name]}" for name in list(there)[:MAX_LISTED_NAMES])
        raise ModelError(
            f"model.weights: {path}: no tensor has the name and shape of one of the model's ({ours}); "
            f"it has {theirs}"
        )
    names = {one.name for one in taken}
    new = [
        vertex.name
        for vertex, places in zip(model.vertices, model.vertex_tensors, strict=False)
        if any(one.name not in names for one in places)
    ]
    frozen = [vertex.name for vertex in model.vertices if vertex.frozen and vertex.layer.weights]
    text = (
        f"weights of {path}; random ones in {_listed('layer', new)}; frozen: "
        f"{_listed('layer', frozen)}"
    )
    if others := _rescale(model, weights, names, learned, transform):
        text += (
            f"; features have another scale than there for {_listed('layer', others)}: bring them to "
            "one yourself, and set data.standardize = false"
        )
    return text


def _rescale(
    model: Model, weights: Floats, adopted: Collection[str], learned: Transform, here: Transform
) -> list[str]:
    """Have layers take features as ``here``, and answer as they did to those as ``learned``.

    Only a dense layer can. Returns the names of others that take features.
    """
    if learned.mean is None or learned.factor is None or here.mean is None or here.factor is None:
        return []
    varied = learned.factor != 1  # else a feature was constant, and taught nothing
    factor = np.where(varied, learned.factor / here.factor, 1.0)
    offset = np.where(varied, (here.mean - learned.mean) * learned.factor, 0.0)
    far = (factor > MAX_RESCALE) | (
        np.abs(offset) > MAX_RESCALE
    )  # it hardly varied then, or has moved
    factor[far], offset[far] = 1.0, 0.0
    if (factor == 1).all() and (offset == 0).all():
        return []
    others = []
    for vertex, places in zip(model.vertices, model.vertex_tensors, strict=False):
        layer, sources = vertex.layer, map(model.feature_indices, vertex.sources)
        features = next((one for one in sources if one is not None), None)
        if features is None or isinstance(layer, Slice):
            continue
        if places and places[0].name not in adopted:
            continue
        if not isinstance(layer, Dense) or layer.steps is not None or layer.max_norm is not None:
            others.append(vertex.name)
            continue
        weight, bias = (weights[one.offset : one.offset + one.size] for one in places)
        values = weight.reshape(places[0].shape).astype(np.float64)
        bias += offset[features] @ values
        weight[:] = (factor[features, None] * values).reshape(-1)
    return others


def _listed(what: str, names: list[str]) -> str:
    if not names:
        return f"no {what}"
    more = f" and {len(names) - MAX_LISTED_NAMES} more" if len(names) > MAX_LISTED_NAMES else ""
    return f"{what}{'s' if len(names) > 1 else ''} {', '.join(names[:MAX_LISTED_NAMES])}{more}"
