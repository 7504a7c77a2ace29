"""Random flips, shifts and crops of the images in a training minibatch."""

from __future__ import annotations

import math
from dataclasses import replace

import numpy as np
import numpy.typing as npt

from nodes.builtin.data.config import AugmentConfig
from nodes.builtin.data.dataset import Dataset
from nodes.errors import DataError
from nodes.run import AUGMENTATION_STREAM, example_words
from paramserver.base import Doubles, Floats


def with_augmentation(dataset: Dataset, config: AugmentConfig) -> Dataset:
    """Return a dataset whose training minibatches are augmented as `data.augment` says.

    Raises:
        DataError: The examples are not images, or each pixel is scaled differently.
    """
    if config == AugmentConfig():
        return dataset
    schema = dataset.schema
    spans = dataset.schema.image_spans
    if not spans:
        raise DataError(
            f"{dataset.name}: data.augment requires images, but examples have shape "
            f"{list(schema.shape)}"
        )
    if schema.image is None and schema.transform.mean is not None:
        raise DataError(
            f"{dataset.name}: data.augment cannot move pixels that are standardized one by one: "
            "set data.standardize = false"
        )

    def augment_rows(x: Floats, seed: int, epoch: int, examples: npt.NDArray[np.int64]) -> None:
        for start, shape in spans:
            with_channels = (1, *shape) if len(shape) == 2 else shape
            images = x[:, start : start + math.prod(shape)].reshape(len(x), *with_channels)
            augment(images, config, seed, epoch, examples)

    return replace(dataset, augment=augment_rows)


def augment(
    images: Floats, config: AugmentConfig, seed: int, epoch: int, examples: npt.NDArray[np.int64]
) -> None:
    """Transform each image at random, in place.

    An image's transformation depends only on the seed, the epoch and its example number, so not on
    the worker or on the other images of the minibatch. All channels, and so all frames of a video,
    are transformed alike. Pixels that move in from outside repeat the edge, which suits any
    background.

    Args:
        images: float32 [rows, channels, height, width].
        config: The transformations.
        seed: The run's seed.
        epoch: The epoch.
        examples: Each image's index in the training split, [rows].
    """
    uniform = example_words(seed, AUGMENTATION_STREAM, epoch, examples, 7) / 2.0**32
    side = np.sqrt(config.crop + (1 - config.crop) * uniform[:, :1])
    for axis, name, draws in ((2, "vertical", uniform[:, 1:4]), (3, "horizontal", uniform[:, 4:])):
        size = images.shape[axis]
        corner, shift, flip = draws.T[:, :, None]
        centers = corner * (1 - side) * size + (np.arange(size) + 0.5) * side - 0.5
        centers += np.floor(shift * (2 * config.shift + 1)) - config.shift
        if config.flip in (name, "both"):
            centers = np.where(flip < 0.5, centers[:, ::-1], centers)
        _resample(images, axis, np.clip(centers, 0, size - 1), interpolate=config.crop < 1)


def _resample(images: Floats, axis: int, centers: Doubles, *, interpolate: bool) -> None:
    """Replace the pixels along an axis by those at ``centers`` [rows, size], interpolated linearly.

    A matrix product would be faster, but its rounding depends on the machine.
    """
    lines = np.moveaxis(images, axis, 1)
    rows = np.arange(len(images))[:, None]
    before = centers.astype(np.intp)
    values = lines[rows, before]
    if interpolate:
        after = lines[rows, np.minimum(before + 1, centers.shape[1] - 1)]
        values += (after - values) * (centers - before).astype(np.float32)[:, :, None, None]
    lines[...] = values
