"""Describes how an image or a video becomes a fixed number of features.

The format is fitted once to the training files, and is stored in the model.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Annotated, Any, Literal, Self

import numpy as np
import numpy.typing as npt
from pydantic import Field, Strict, model_validator

from nodes.builtin.data.images import decoding
from nodes.builtin.data.images.decoding import MediaFile, Pixels, UnreadableError
from nodes.builtin.data.images.video import decode_video
from nodes.builtin.data.pipeline.config import (
    Corner,
    Deviations,
    Direction,
    Frames,
    GrayLevel,
    Means,
    ResizeMode,
    Size,
)
from nodes.builtin.data.pipeline.scaling import Transform
from paramserver.config import Section
from paramserver.operating_system import allowed_cores

MAX_THREADS = 8
"""The most threads that decode files. Each thread holds one decoded image at its full size."""
BATCH_VALUES = 1 << 22
"""The number of pixel values to decode at a time."""
MAX_BATCH_ROWS = 256


class ResizeImage(Section):
    """A preprocessing step that scales an image to `size` by stretching, cropping or padding it."""

    type: Literal["resize"] = "resize"
    size: Size
    mode: ResizeMode = "stretch"

    def apply(self, pixels: Pixels) -> Pixels:
        """Return the resized image."""
        if self.mode == "stretch":
            return decoding.resize(pixels, *self.size)
        own = np.array(pixels.shape[:2])
        size = np.array(self.size)
        if self.mode == "crop":
            window = np.maximum(np.rint(size * (own / size).min()), 1).astype(int)
            return decoding.resize(_cut(pixels, (own - window) // 2, window), *self.size)
        inner = np.maximum(np.rint(own * (size / own).min()), 1).astype(int)
        margins = [(extra // 2, extra - extra // 2) for extra in size - inner]
        return np.pad(decoding.resize(pixels, *inner.tolist()), [*margins, (0, 0)], mode="edge")


class CropImage(Section):
    """Cuts a window of `size` out of an image, at `corner` or in the center."""

    type: Literal["crop"] = "crop"
    size: Size
    corner: Corner | None = None

    def apply(self, pixels: Pixels) -> Pixels:
        """Return the window, or raise `UnreadableError` if it does not fit."""
        margin = np.subtract(pixels.shape[:2], self.size)
        if (margin < (self.corner or 0)).any():
            raise UnreadableError(
                f"[height, width] is {list(pixels.shape[:2])}, too small to crop {list(self.size)}"
            )
        return _cut(pixels, self.corner or margin // 2, self.size)


class FlipImage(Section):
    """Mirrors an image."""

    type: Literal["flip"] = "flip"
    direction: Direction = "horizontal"

    def apply(self, pixels: Pixels) -> Pixels:
        """Return the mirrored image."""
        return np.flip(pixels, {"vertical": 0, "horizontal": 1}.get(self.direction, (0, 1)))


def _cut(pixels: Pixels, corner: Any, size: Any) -> Pixels:
    return pixels[corner[0] : corner[0] + size[0], corner[1] : corner[1] + size[1]]


Edit = Annotated[ResizeImage | CropImage | FlipImage, Field(discriminator="type")]


class ImageFormat(Section):
    """Describes how image or video files are decoded, resized and normalized for a model.

    Attributes:
        channels: 1 for grayscale, or 3 for RGB.
        background: The gray level behind transparent pixels.
        frames: The frames per video, or None for still images.
        deep: True to keep more than 8 bits per pixel, as 16-bit and floating-point images have.
        edits: What is done to each decoded image or frame, in order.
        mean: The mean of each color channel, or a single mean for all channels, on a scale of 0 to 1.
        std: The standard deviations, in the same form as ``mean``.
    """

    channels: Literal[1, 3]
    background: GrayLevel = 255
    frames: Frames | None = None
    deep: bool = False
    edits: Annotated[tuple[Edit, ...], Strict(False), Field(max_length=64)] = ()
    mean: Means = (0.0,)
    std: Deviations = (1.0,)

    @model_validator(mode="after")
    def _check(self) -> Self:
        if not {len(self.mean), len(self.std)} <= {1, self.channels}:
            raise ValueError("needs one mean and one std, or one per channel")
        return self

    @property
    def size(self) -> tuple[int, int] | None:
        """The (height, width) after the edits, or None if it still depends on the file."""
        sizes = [edit.size for edit in self.edits if not isinstance(edit, FlipImage)]
        return sizes[-1] if sizes else None

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of a decoded example, which is [frames * channels, height, width].

        For a single grayscale image it is [height, width].
        """
        assert self.size is not None
        planes = (self.frames or 1) * self.channels
        return self.size if planes == 1 else (planes, *self.size)

    @property
    def batch_rows(self) -> int:
        """The number of files to decode at a time, which bounds memory."""
        return min(max(BATCH_VALUES // math.prod(self.shape), 1), MAX_BATCH_ROWS)

    @property
    def transform(self) -> Transform:
        """The `Transform` that normalizes the raw pixel values that `read` returns."""
        if (self.mean, self.std) == ((0.0,), (1.0,)):
            return Transform(scale=1 / 255)
        planes = (self.frames or 1) * self.channels
        area = math.prod(self.shape[-2:])
        mean, std = (np.resize(v, planes).repeat(area) * 255.0 for v in (self.mean, self.std))
        return Transform(mean=mean, factor=1 / std)

    def describe(self) -> str:
        """Return a one-line description of the decoding, the edits and the normalization."""
        colors = "grayscale" if self.channels == 1 else "RGB"
        parts = [
            f"decode {self.frames} frames as {colors}" if self.frames else f"decode as {colors}"
        ]
        if self.deep:
            parts[0] += " with more than 8 bits"
        if self.background != 255:
            parts[0] += f" on gray level {self.background}"
        for edit in self.edits:
            result = edit.direction if isinstance(edit, FlipImage) else f"to {list(edit.size)}"
            parts.append(f"{edit.type} {result}")
        if (self.mean, self.std) != ((0.0,), (1.0,)):
            mean, std = (" ".join(f"{x:.3g}" for x in values) for values in (self.mean, self.std))
            parts.append(f"normalize by mean {mean} and std {std}")
        return ", ".join(parts)

    def then(self, edit: ResizeImage | CropImage | FlipImage) -> ImageFormat:
        """Return a copy of this format that also applies ``edit``, after its other edits."""
        return self.model_copy(update={"edits": (*self.edits, edit)})

    def read(self, sources: Sequence[MediaFile]) -> tuple[npt.NDArray[Any], dict[int, str]]:
        """Decode files in parallel.

        Returns:
            The pixels, and the problem with each unusable file by the file's index. The pixels have the
            shape [files, features] and a scale of 0 to 255. They are float32 if `deep` is set, and
            otherwise uint8. The row of an unusable file is all zeros.

        Raises:
            NotReady: Pillow or PyAV is not installed.
        """
        x = np.zeros((len(sources), math.prod(self.shape)), np.float32 if self.deep else np.uint8)
        images, problems = decode_all(self._read_one, sources)
        for row, image in images.items():
            x[row] = image.reshape(-1)
        return x, problems

    def _read_one(self, source: MediaFile) -> npt.NDArray[Any]:
        first = self.edits[0]
        planes = []
        for pixels in decode(
            source, self.frames, max(first.size) if type(first) is ResizeImage else None
        ):
            pixels = decoding.flatten_alpha(pixels, self.background)
            if self.channels == 1:
                pixels = decoding.with_channels(pixels, 1)
            for edit in self.edits:
                pixels = edit.apply(pixels)
            planes.append(np.moveaxis(decoding.with_channels(pixels, self.channels), 2, 0))
        image = np.concatenate(planes)
        return image if self.deep or image.dtype == np.uint8 else np.rint(image).clip(0, 255)


def decode(source: MediaFile, frames: int | None, min_side: int | None = None) -> Any:
    """Decode a file into a sequence of pictures: a single image, or ``frames`` frames of a video."""
    if frames is None:
        return [decoding.decode_image(source, min_side)]
    return decode_video(source, frames)


def decode_all[T](
    function: Callable[[MediaFile], T], sources: Sequence[MediaFile]
) -> tuple[dict[int, T], dict[int, str]]:
    """Apply the decoding ``function`` to all ``sources`` in parallel threads.

    The result is two dicts, keyed by the index of the source: the decoded values and the error
    messages.
    """

    def attempt(source: MediaFile) -> T | UnreadableError:
        try:
            return function(source)
        except UnreadableError as error:
            return UnreadableError(str(error))  # the traceback would keep the pixels alive

    decoding.pillow().init()  # registering the formats is not thread-safe
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", module="PIL")  # about defects that it works around
        pool = ThreadPoolExecutor(min(len(allowed_cores()), MAX_THREADS))
        try:
            outcomes = list(enumerate(pool.map(attempt, sources)))
        finally:
            pool.shutdown(cancel_futures=True)
    return (
        {index: value for index, value in outcomes if not isinstance(value, UnreadableError)},
        {index: str(value) for index, value in outcomes if isinstance(value, UnreadableError)},
    )
