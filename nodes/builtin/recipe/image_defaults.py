"""The default network and training settings for images, alone or beside other columns."""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import Any

import numpy as np

from nodes.builtin.data import Dataset, Schema, load_dataset
from nodes.builtin.data.config import DataConfig
from nodes.builtin.data.images.folders import list_media
from nodes.builtin.data.pretrained import Pretrained
from paramserver.base import echo, suppress_echo

FILTERS = (16, 32, 64)
"""The filters of successive convolutions; any further ones have as many as the last."""
MIN_SIDE = 8
"""Feature maps are halved while a side has at least this many pixels."""
UNITS = 64
DROPOUT = 0.25
SHIFT_FRACTION = 1 / 16
"""The largest random shift of an image, relative to its shorter side.

It is too small to move an object out of the image.
"""
MIN_VALIDATED_FILES = 1000
"""With fewer files, a validation split is too noisy to choose an epoch by."""
MIN_EPOCHS = 3
USUAL_EPOCHS = 15
MAX_EPOCHS = 100
MIN_STEPS = 1000
"""Small data gets more than `USUAL_EPOCHS`, to take this many steps."""
TARGET_EXAMPLES = 300_000
"""A large dataset gets fewer than `USUAL_EPOCHS`, so that it trains on about this many examples."""
SAMPLE_IMAGES = 64
PATIENCE = 5

Layer = dict[str, Any]


def load_directory(
    config: DataConfig, given: Collection[str], base: Pretrained | None
) -> tuple[Dataset, dict[str, Any]]:
    """Prepare a directory of images or videos, and return it with its inferred `data` keys."""
    assert config.path is not None
    data: dict[str, Any] = {"source": "images"}
    has_choice = not {"data.validation", "data.validation_path", "train.solver"} & set(given)
    if has_choice and len(list_media(config.path)) >= MIN_VALIDATED_FILES:
        data["validation"] = 0.1
    with suppress_echo():  # the notes are printed when the data is loaded for training
        dataset = load_dataset(config.model_copy(update=data), base)
    return dataset, data


def image_recipe(dataset: Dataset, given: Collection[str], data: dict[str, Any]) -> dict[str, Any]:
    """Return a recipe document with a convolutional network for a dataset that has images.

    Args:
        dataset: The prepared data.
        given: The dotted keys that the user set.
        data: The keys of the section `data` that have been inferred so far.
    """
    rows = dataset.examples
    data = dict(data)
    if rows < 1000:
        batch_size = 16
    elif rows < 10_000:
        batch_size = 32
    else:
        batch_size = 64
    epochs = min(math.ceil(TARGET_EXAMPLES / rows), USUAL_EPOCHS)
    epochs = min(max(math.ceil(MIN_STEPS * batch_size / rows), epochs, MIN_EPOCHS), MAX_EPOCHS)
    solves = "train.solver" in given  # a line search needs a deterministic loss
    side = min(min(shape[-2:]) for _, shape in dataset.schema.image_spans)
    shift = 0 if solves else int(side * SHIFT_FRACTION)
    # A regression target may well be a position.
    if shift and dataset.task == "classification" and not any("augment" in key for key in given):
        data["augment"] = {"shift": shift}
        echo(
            f"{dataset.name}: training images are shifted at random by up to {shift} px; "
            "--set data.augment.shift=0 turns that off"
        )
    layers = [*_normalization(dataset), *_layers(dataset.schema, dropout=not solves)]
    optimizer = {"optimizer": "adam", "learning_rate": 0.001}
    train = {**optimizer, "batch_size": batch_size, "epochs": epochs}
    recipe = {"data": data, "model": {"layers": layers, "init": "glorot"}, "train": train}
    if len(dataset.validation) and not solves:
        recipe["early_stopping"] = {"patience": PATIENCE, "restore_best": True}
    return recipe


def _normalization(dataset: Dataset) -> list[Layer]:
    """Return layers that standardize the pixels of an array dataset, or no layers for other data.

    Preprocessing only divides such pixels by their maximum, so a bright background would otherwise
    dominate every gradient.
    """
    if dataset.schema.image is not None or dataset.schema.tabular is not None:
        return []
    rows = np.linspace(0, dataset.examples - 1, SAMPLE_IMAGES).astype(np.int64)
    x, y = dataset.buffers(len(rows))
    dataset.batch(rows, x, y)
    return [
        {"type": "shift", "offset": -round(float(x.mean()), 3)},
        {"type": "scale", "factor": round(1 / max(float(x.std()), 0.002), 2)},
    ]


def _layers(schema: Schema, *, dropout: bool) -> list[Layer]:
    """Return the layers of the default model for data with images.

    Each image gets a convolutional branch, and the last layers combine these with any other features.

    The layers depend only on the shapes, so that the weights fit other data of the same kind.
    """
    spans = schema.image_spans
    if spans == ((0, schema.shape),):
        return [*_convolutions(schema.shape, dropout=dropout), {}]
    layers: list[Layer] = []
    branches = []
    others = []
    end = 0
    for index, (start, shape) in enumerate((*spans, (schema.features, ()))):
        if end < start:
            others.append(f"features{index}")
            layers.append(_slice(end, start) | {"name": others[-1]})
        end = start + math.prod(shape)
        if shape:
            branches.append(f"image{index}")
            reshape = {"type": "reshape", "shape": list(shape)}
            layers += [_slice(start, end), reshape, *_convolutions(shape, dropout=dropout)]
            layers[-1]["name"] = branches[-1]
    if others:
        branches.append("columns")
        layers += [*_concatenate(others), {"units": UNITS, "name": "columns"}]
        if len(others) == 1:
            layers[-1]["inputs"] = others
    return [*layers, *_concatenate(branches), {"units": UNITS}, {}]


def _convolutions(shape: tuple[int, ...], *, dropout: bool) -> list[Layer]:
    """Return layers that reduce an image to `UNITS` features.

    They include no batch normalization, which would make the model depend on the number of workers.
    """
    layers: list[Layer] = []
    size = list(shape[-2:])
    depth = 0
    while not layers or max(size) >= MIN_SIDE:
        filters = FILTERS[min(depth, len(FILTERS) - 1)]
        depth = depth + 1
        layers.append({"type": "conv2d", "filters": filters, "kernel_size": 3, "padding": 1})
        window = [2 if side >= MIN_SIDE else 1 for side in size]
        if max(window) > 1:
            layers.append({"type": "max_pool2d", "kernel_size": window})
        size = [side // step for side, step in zip(size, window, strict=True)]
    if dropout:
        layers.append({"type": "dropout", "rate": DROPOUT})
    return [*layers, {"units": UNITS}]


def _slice(start: int, stop: int) -> Layer:
    return {"type": "slice", "inputs": ["input"], "start": start, "stop": stop}


def _concatenate(names: list[str]) -> list[Layer]:
    return [{"type": "concatenate", "inputs": names}] if len(names) > 1 else []
