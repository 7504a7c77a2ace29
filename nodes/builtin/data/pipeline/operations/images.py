"""Features from images and videos, given as paths or as encoded bytes.

Steps only describe what to do; `normalize` then decodes each file and applies them all, so that no
more than a few images are in memory at their full size.
"""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Literal, Self

import numpy as np
from pydantic import model_validator

from nodes.builtin.data.images import fitting
from nodes.builtin.data.images.file_types import is_encoded_video, is_video
from nodes.builtin.data.images.format import ImageFormat
from nodes.builtin.data.pipeline.config import DECODING_STEPS, IMAGE_STEPS, Step, StepConfig
from nodes.builtin.data.pipeline.operations.interface import ColumnOperation
from nodes.builtin.data.pipeline.values import Images, UnusableImages, Value, ValueCounts
from nodes.errors import DataError


def prerequisite(step: StepConfig, value: Value) -> Step | None:
    """Return a step that must be inserted before ``step`` for an image column, or None if none must.

    Images must be decoded before any other step, and need a fixed size before they are normalized.
    """
    assert isinstance(value, Images)
    if value.format is None and step.type not in DECODING_STEPS and step.type in IMAGE_STEPS:
        first = next(iter(value.present), b"")
        video = is_video(first) if isinstance(first, str) else is_encoded_video(first)
        return Step("decode_video" if video else "decode_image")
    if step.type == "normalize" and value.format is not None and value.format.size is None:
        return fitting.default_resize(value.format, value.present)
    return None


class EditImages(ColumnOperation):
    """The operation of a step that decodes, resizes, crops or flips a column of images.

    Its `format` describes this step together with all earlier image steps of the column.
    """

    accepts = ("image",)
    type: Literal["decode_image", "decode_video", "resize", "crop", "flip"]
    format: ImageFormat

    @classmethod
    def fit(cls, step: StepConfig, value: Images, column: str, output: str) -> Self:
        """Create the operation for ``step``, by appending the step to the column's `ImageFormat`."""
        if value.format is None:
            image = fitting.fit_decoding(step, value.present)
        elif step.type in DECODING_STEPS:
            raise DataError(f"column {column!r} is already decoded")
        else:
            image = fitting.with_edit(value.format, step)
        return cls.model_validate(
            {"column": column, "output": output, "type": step.type, "format": image}
        )

    def apply(self, value: Images, report: ValueCounts) -> list[Value]:
        """Attach the updated `ImageFormat` to the image column.

        The files are not decoded until later.
        """
        return [replace(value, format=self.format)]


class Normalize(ColumnOperation):
    """Turns images into standardized pixels. A row without an image gets the mean, 0."""

    accepts = ("image",)
    produces = "dense features"
    type: Literal["normalize"] = "normalize"
    format: ImageFormat

    @model_validator(mode="after")
    def _check(self) -> Self:
        if self.format.size is None:
            raise ValueError("needs a step that sets the size")
        return self

    @classmethod
    def fit(cls, step: StepConfig, value: Images, column: str, output: str) -> Self:
        """Create the operation with the mean and standard deviation by which pixels are normalized.

        They are measured on the training images, unless ``step`` specifies them.
        """
        assert value.format is not None
        image = fitting.fit_normalization(step, value.format, value.present)
        return cls(column=column, output=output, format=image)

    @property
    def width(self) -> int:
        """The number of pixel values."""
        return math.prod(self.format.shape)

    def feature_names(self) -> list[str]:
        """Return a name for each pixel value, such as "photo[0, 3, 4]"."""
        return [f"{self.output}{list(index)}" for index in np.ndindex(self.format.shape)]

    def apply(self, value: Images, report: ValueCounts) -> list[Value]:
        """Decode the column's image files, apply all image steps, and return the normalized pixels."""
        x = np.zeros((len(value.sources), self.width), np.float32)
        rows = np.flatnonzero([source is not None for source in value.sources])
        sources = value.present
        pixels, problems = self.format.read(sources)
        if problems:
            files = [source if isinstance(source, str) else "" for source in sources]
            named = [(files[index], problem) for index, problem in problems.items()]
            raise UnusableImages(self.column, rows[list(problems)], named)
        x[rows] = self.format.transform.apply(pixels)
        report.count("imputed", self.column, len(x) - len(rows))
        return [x]
