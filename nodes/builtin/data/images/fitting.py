"""Fits the image steps of a pipeline to a sample of the training files."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from nodes.builtin.data.images.decoding import MediaFile, Pixels
from nodes.builtin.data.images.format import (
    CropImage,
    FlipImage,
    ImageFormat,
    ResizeImage,
    decode,
    decode_all,
)
from nodes.builtin.data.pipeline.config import DECODING_STEPS, IMAGE_STEPS, Step, StepConfig
from nodes.errors import DataError

SAMPLE_IMAGES = 256
"""The images, or frames of videos, that a step is fitted to."""
DEFAULT_AREA = 64 * 64
"""The most pixels per image if no step sets the size. At this size, a CPU trains in minutes."""
THUMBNAIL_SIDE = 256
BACKGROUNDS = (255, 0, 128)
"""The gray levels to put behind transparent images, preferred ones first."""
MIN_CONTRAST = 32
"""The mean difference in gray levels from which content stands out from a background."""


@dataclass(frozen=True)
class _Traits:
    """The properties of one image that influence the choice of the `ImageFormat`.

    ``contrast`` has the image's contrast with each of `BACKGROUNDS`, or is None if the image is opaque.
    """

    size: tuple[int, ...]
    color: bool
    deep: bool
    contrast: list[float] | None


def fit_steps(
    steps: Sequence[StepConfig], sources: Sequence[MediaFile], *, video: bool, normalize: bool
) -> ImageFormat:
    """Fit the preprocessing pipeline for a directory of images or videos.

    Steps that decode and resize the files are added if they are missing.

    Args:
        steps: `data.pipeline`.
        sources: The training files.
        video: Whether they are videos.
        normalize: Also add `normalize` if it is missing.

    Raises:
        DataError: A step is not for images or is out of order, or no file is readable.
    """
    for index, step in enumerate(steps):
        problem = ""
        if step.type not in IMAGE_STEPS:
            problem = f"does not apply to a directory: use {', '.join(IMAGE_STEPS)}"
        elif step.columns is not None or step.output is not None:
            problem = "a directory has no columns: remove columns and output"
        elif step.type in DECODING_STEPS and index > 0:
            problem = "must be the first step"
        elif step.type == "normalize" and index < len(steps) - 1:
            problem = "must be the last step"
        if problem:
            raise DataError(f"data.pipeline[{index}] ({step.type}): {problem}")
    steps = list(steps)
    if not steps or steps[0].type not in DECODING_STEPS:
        steps.insert(0, Step("decode_video" if video else "decode_image"))
    last = steps.pop() if steps[-1].type == "normalize" else None
    image = fit_decoding(steps[0], sources)
    for step in steps[1:]:
        image = with_edit(image, step)
    if image.size is None:
        image = with_edit(image, default_resize(image, sources))
    if last is None and not normalize:
        return image
    return fit_normalization(last or Step("normalize"), image, sources)


def fit_decoding(step: StepConfig, sources: Sequence[MediaFile]) -> ImageFormat:
    """Choose the channels, precision and background with which the files lose no information."""
    frames = step.frames if step.type == "decode_video" else None
    traits = _survey(sources, frames)
    background = step.background
    if background is None:
        contrasts = np.array([t.contrast for t in traits if t.contrast] or [[0.0] * 3])
        hidden = (contrasts < np.minimum(MIN_CONTRAST, contrasts.max(1, keepdims=True))).sum(0)
        background = BACKGROUNDS[hidden.argmin()]
    return ImageFormat(
        channels=step.channels or (3 if any(t.color for t in traits) else 1),
        background=background,
        frames=frames,
        deep=any(t.deep for t in traits),
    )


def with_edit(image: ImageFormat, step: StepConfig) -> ImageFormat:
    """Return a format with a `resize`, `crop` or `flip` step appended."""
    if step.type == "flip":
        return image.then(FlipImage(direction=step.direction))
    assert step.size is not None
    if step.type == "resize":
        return image.then(ResizeImage(size=step.size, mode=step.mode))
    if image.size and (np.subtract(image.size, step.size) < (step.corner or 0)).any():
        raise DataError(f"cannot crop {list(step.size)} out of images of {list(image.size)}")
    return image.then(CropImage(size=step.size, corner=step.corner))


def default_resize(image: ImageFormat, sources: Sequence[MediaFile]) -> Step:
    """Return the default `resize` step for the image files ``sources``.

    The step resizes to their median size, scaled down if necessary to at most `DEFAULT_AREA` pixels.
    """
    size = np.median([traits.size for traits in _survey(sources, image.frames)], axis=0)
    size *= min(math.sqrt(DEFAULT_AREA / size.prod()), 1.0)
    return Step("resize", size=np.rint(size).clip(1, DEFAULT_AREA).astype(int).tolist())


def fit_normalization(
    step: StepConfig, image: ImageFormat, sources: Sequence[MediaFile]
) -> ImageFormat:
    """Return a copy of ``image`` that normalizes pixels by a mean and a standard deviation.

    Both come from ``step`` if it sets them. Otherwise they are measured for each channel on a sample
    of the files ``sources``.
    """
    if step.mean is not None and step.std is not None:
        if len(step.mean) not in (1, image.channels):
            raise DataError(
                f"normalize has {len(step.mean)} means, but the images are grayscale: give one, or "
                "set channels = 3 in a decode_image step"
            )
        return image.model_copy(update={"mean": step.mean, "std": step.std})
    sample = _sample(sources, image.frames)
    means = []
    variances = []
    for start in range(0, len(sample), image.batch_rows):
        x, problems = image.read(sample[start : start + image.batch_rows])
        for row in (row for index, row in enumerate(x) if index not in problems):
            planes = row.reshape(image.frames or 1, image.channels, -1) / np.float64(255)
            means.append(planes.mean(axis=(0, 2)))
            variances.append(planes.var(axis=(0, 2)))
    if not means:
        raise _unreadable(sample, problems)
    mean = np.mean(means, 0)
    std = np.sqrt(np.mean(variances, 0) + np.var(means, 0))
    constant = std <= 1e-6 * np.abs(mean)
    if constant.all():
        raise DataError("all images are blank and alike, so nothing can be learned from them")
    # A nearly constant channel must not be amplified into noise.
    std = np.maximum(std, 0.1 * std[~constant].max())
    return image.model_copy(update={"mean": tuple(mean.tolist()), "std": tuple(std.tolist())})


def _sample(sources: Sequence[MediaFile], frames: int | None) -> list[MediaFile]:
    count = min(len(sources), max(SAMPLE_IMAGES // (frames or 1), 16))
    return [sources[index * len(sources) // count] for index in range(count)]


def _survey(sources: Sequence[MediaFile], frames: int | None) -> list[_Traits]:
    def examine(source: MediaFile) -> _Traits:
        return _traits(next(iter(decode(source, frames, THUMBNAIL_SIDE))))

    sample = _sample(sources, frames)
    traits, problems = decode_all(examine, sample)
    if not traits:
        raise _unreadable(sample, problems)
    return list(traits.values())


def _traits(pixels: Pixels) -> _Traits:
    size = pixels.shape[:2]
    contrast = None
    pixels = pixels[:: -(-size[0] // THUMBNAIL_SIDE), :: -(-size[1] // THUMBNAIL_SIDE)]
    if pixels.shape[2] in (2, 4) and (alpha := pixels[:, :, -1] / 255).any() and alpha.min() < 1:
        colors = pixels[:, :, :-1].astype(np.float64)
        contrast = [
            float(np.average(np.abs(colors - level).max(axis=2), weights=alpha))
            for level in BACKGROUNDS
        ]
    return _Traits(size, pixels.shape[2] >= 3, pixels.dtype != np.uint8, contrast)


def _unreadable(sample: Sequence[MediaFile], problems: dict[int, str]) -> DataError:
    if not problems:
        return DataError("no training row has an image")
    name = f"{sample[-1]}: " if isinstance(sample[-1], str) else ""
    return DataError(f"no file is readable: {name}{problems[max(problems)]}")
