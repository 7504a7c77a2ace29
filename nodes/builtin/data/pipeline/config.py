"""The steps of `data.pipeline`."""

from __future__ import annotations

from collections.abc import Sequence
from fnmatch import fnmatchcase
from itertools import pairwise
from typing import Annotated, Any, Literal

from pydantic import (
    BeforeValidator,
    Field,
    Strict,
    ValidationError,
    model_serializer,
    model_validator,
)

from nodes.errors import DataError
from paramserver.base import to_builtin
from paramserver.config import Section, Text, field_error, format_first_error

StepType = Literal[
    "cast", "drop", "impute", "log", "clip", "standardize", "min_max", "robust_scale", "quantile",
    "passthrough", "bucketize", "piecewise_linear", "one_hot", "hash", "date_parts", "tokenize",
    "tfidf", "vector", "summarize", "sparse", "ids", "decode_image", "decode_video", "resize",
    "crop", "flip", "normalize",
]  # fmt: skip
DatePart = Literal["elapsed", "year", "month", "day", "day_of_year", "weekday", "hour", "minute"]
Direction = Literal["horizontal", "vertical", "both"]
IdScale = Literal["none", "log", "l2"]
ResizeMode = Literal["stretch", "crop", "pad"]

DECODING_STEPS: tuple[StepType, ...] = ("decode_image", "decode_video")
IMAGE_STEPS: tuple[StepType, ...] = (*DECODING_STEPS, "resize", "crop", "flip", "normalize")

MAX_FEATURES = 1 << 20
"""The most features that one step may make of one column."""
MAX_NGRAM = 8
MAX_BINS = 1024

_VOCABULARY = {"min_count", "max_features"}
ALLOWED_KEYS: dict[StepType, set[str]] = {
    "cast": {"to", "format", "invalid"},
    "impute": {"strategy", "value", "indicator"},
    "log": {"offset"},
    "clip": {"min", "max", "quantiles"},
    "bucketize": {"bins", "boundaries"},
    "piecewise_linear": {"bins", "boundaries"},
    "one_hot": {"categories", *_VOCABULARY},
    "hash": {"features"},
    "date_parts": {"parts"},
    "tokenize": {"unit", "ngrams", "lowercase", "separator"},
    "tfidf": _VOCABULARY,
    "sparse": _VOCABULARY,
    "ids": {"scale", "digits"},
    "decode_image": {"path", "channels", "background"},
    "decode_video": {"path", "channels", "frames"},
    "resize": {"size", "mode"},
    "crop": {"size", "corner"},
    "flip": {"direction"},
    "normalize": {"mean", "std"},
}
"""The keys that a step type accepts in addition to `columns` and `output`, if there are any."""


def _sequence(value: object) -> object:
    return tuple(value) if isinstance(value, list | tuple) else (value,)


def _names(value: object) -> object:
    """Accept integers as names: the columns of a file without a header are "0", "1", …."""
    items = value if isinstance(value, list | tuple) else [value]
    return tuple(str(item) if type(item) is int else item for item in items)


def _size(value: object) -> object:
    """Normalize an image size to (height, width); a single integer means a square."""
    if isinstance(value, int) and not isinstance(value, bool):
        return (value, value)
    if isinstance(value, list | tuple) and len(value) == 2:
        return tuple(value)
    raise ValueError(f"must be a number of pixels, or [height, width], not {value!r}")


ImageSide = Annotated[int, Field(gt=0, le=1 << 12)]
Size = Annotated[tuple[ImageSide, ImageSide], Strict(False), BeforeValidator(_size)]
"""An image's (height, width) in pixels."""


_Position = Annotated[int, Field(ge=0)]
Corner = Annotated[tuple[_Position, _Position], Strict(False)]
Frames = Annotated[int, Field(gt=0, le=256)]
GrayLevel = Annotated[int, Field(ge=0, le=255)]
_PER_CHANNEL = Field(min_length=1, max_length=3)
Means = Annotated[tuple[float, ...], BeforeValidator(_sequence), _PER_CHANNEL]
Deviations = Annotated[
    tuple[Annotated[float, Field(gt=0)], ...], BeforeValidator(_sequence), _PER_CHANNEL
]
Names = Annotated[tuple[str, ...], BeforeValidator(_names), Field(min_length=1)]
Width = Annotated[int, Field(gt=0, le=MAX_FEATURES)]
NgramLength = Annotated[int, Field(gt=0, le=MAX_NGRAM)]
NgramLengths = Annotated[tuple[NgramLength, ...], BeforeValidator(_sequence), Field(min_length=1)]
DatePartList = Annotated[tuple[DatePart, ...], BeforeValidator(_sequence), Field(min_length=1)]
Digits = Annotated[int, Field(gt=0, le=6)]
Level = Annotated[float, Field(ge=0, le=1)]


class StepConfig(Section):
    """One step of `data.pipeline`. Steps run in order, and each replaces the columns that it reads.

    Any column that the last step has not yet turned into features gets the default steps for its type.

    Attributes:
        type: What the step does. For numbers: `"impute"`, `"log"`, `"clip"`, `"standardize"`,
            `"min_max"`, `"robust_scale"`, `"quantile"`, `"passthrough"`, `"bucketize"`,
            `"piecewise_linear"`. For categories and tokens: `"one_hot"`, `"hash"`. For dates:
            `"date_parts"`. For text: `"tokenize"`, `"tfidf"`. For lists of numbers: `"vector"`,
            `"summarize"`. For LIBSVM rows: `"sparse"`. For a sparse model: `"ids"`. For images and
            videos: `"decode_image"`, `"decode_video"`, `"resize"`, `"crop"`, `"flip"`,
            `"normalize"`. For any column: `"cast"`, `"drop"`.
        columns: The columns to read, by name or by a pattern such as `"sensor_*"`. By default all
            columns of the type that the step is meant for.
        output: Store the result under this name and keep the column that was read. `{}` stands for
            that column's name.
        to: For `cast`, the type to read the column as, instead of the inferred one.
        format: For `cast` to a date, a `strptime` format such as `"%d/%m/%Y"`, or `"%s"` for Unix
            times in seconds, milliseconds, microseconds or nanoseconds.
        invalid: For `cast`, whether a cell of another type is an `"error"` or counts as `"missing"`.
        strategy: For `impute`, the training statistic that replaces missing values.
        value: For `impute`, a constant to use instead.
        indicator: For `impute`, add the 0/1 feature `COLUMN:missing`. By default it is added if a
            training row lacks the value.
        offset: For `log`, which computes `ln(x + offset)`.
        min: For `clip`, the lower limit.
        max: For `clip`, the upper limit.
        quantiles: For `clip`, the limits as quantiles of the training rows, such as `[0.01, 0.99]`.
        bins: For `bucketize` and `piecewise_linear`, the number of equally populated intervals.
        boundaries: For `bucketize` and `piecewise_linear`, increasing boundaries instead of `bins`.
        categories: For `one_hot`, the categories; by default those of the training rows.
        min_count: For `one_hot`, `tfidf` and `sparse`, the number of training rows in which a value
            must occur to get a feature.
        max_features: For `one_hot`, `tfidf` and `sparse`, keep only this many most frequent values.
        features: For `hash`, the number of features.
        scale: For `ids`, `"l2"` scales the values of each row to unit Euclidean length, and `"log"`
            replaces each by `sign(x) ln(1 + |x|)`.
        digits: For `ids` of a category or a number, round numbers to this many significant digits, so
            that similar amounts share an id.
        parts: For `date_parts`, the numbers to extract, each as the column `COLUMN:PART`.
        unit: For `tokenize`, whether n-grams consist of `"word"`s, or of `"char"`acters within words.
        ngrams: For `tokenize`, the n-gram lengths, such as `[1, 2]`.
        lowercase: For `tokenize`, ignore case.
        separator: For `tokenize`, split at this string, such as `"|"`, instead of into words.
        path: For `decode_image` and `decode_video` in tabular data, the file that a cell names, with
            `{}` for the cell: `"images/{}.jpg"`. It is relative to the data's directory.
        channels: For `decode_image` and `decode_video`, 1 for grayscale or 3 for RGB. By default 3
            if a training file is in color.
        background: For `decode_image`, the gray level from 0 to 255 behind transparent pixels. By
            default white, black or gray, whichever contrasts with the training images.
        frames: For `decode_video`, the number of evenly spaced frames. They are stacked as channels.
        size: For `resize` and `crop`, `[height, width]` in pixels, or the side of a square.
        mode: For `resize` to another aspect ratio: `"stretch"` the image, `"crop"` what sticks out,
            or `"pad"` it by repeating its edges.
        corner: For `crop`, the window's `[top, left]`. By default it is centered.
        direction: For `flip`, which mirrors every image. Random flips are in `data.augment`.
        mean: For `normalize`, the mean of each channel, with pixels from 0 to 1. By default that of
            the training images.
        std: For `normalize`, the standard deviation of each channel. By default that of the training
            images.

    Examples:
        ```toml
        [[data.pipeline]]
        type = "log"
        columns = ["income"]
        offset = 1
        ```
    """

    type: StepType
    columns: Names | None = None
    output: Text | None = None
    to: Literal["number", "category", "text", "date"] | None = None
    format: Annotated[Text, Field(max_length=64)] | None = None
    invalid: Literal["error", "missing"] = "error"
    strategy: Literal["median", "mean", "most_frequent"] = "median"
    value: float | None = None
    indicator: bool | None = None
    offset: float = 0.0
    min: float | None = None
    max: float | None = None
    quantiles: Annotated[tuple[Level, Level], Strict(False)] | None = None
    bins: Annotated[int, Field(gt=1, le=MAX_BINS)] = 10
    boundaries: (
        Annotated[
            tuple[float, ...], BeforeValidator(_sequence), Field(min_length=1, max_length=MAX_BINS)
        ]
        | None
    ) = None
    categories: Names | None = None
    min_count: Annotated[int, Field(gt=0)] = 1
    max_features: Width = 1 << 16
    features: Width = 1024
    scale: IdScale = "none"
    digits: Digits | None = None
    parts: DatePartList = ("elapsed", "month", "weekday", "hour")
    unit: Literal["word", "char"] = "word"
    ngrams: NgramLengths = (1,)
    lowercase: bool = True
    separator: Text | None = None
    path: Text = "{}"
    channels: Literal[1, 3] | None = None
    background: GrayLevel | None = None
    frames: Frames = 8
    size: Size | None = None
    mode: ResizeMode = "stretch"
    corner: Corner | None = None
    direction: Direction = "horizontal"
    mean: Means | None = None
    std: Deviations | None = None

    @model_validator(mode="after")
    def _check(self) -> StepConfig:
        given = self.model_fields_set
        allowed = {"type", "columns", *ALLOWED_KEYS.get(self.type, ())}
        if self.type not in ("cast", "drop"):
            allowed.add("output")
        elif self.columns is None:
            raise field_error("columns", f"missing: required for {self.type}")
        for key in sorted(given - allowed):
            known = ", ".join(sorted(allowed - {"type"}))
            raise field_error(key, f"does not apply to {self.type} (known: {known})")
        for key, other in _EXCLUSIVE:
            if key in given and other in given:
                raise field_error(key, f"cannot be combined with {other}")
        if self.type == "cast" and self.to is None:
            raise field_error("to", "missing: required for cast")
        if "path" in given and ("{}" not in self.path or self.columns is None):
            raise field_error("path", "must contain {}, and requires columns")
        if self.type in ("resize", "crop") and self.size is None:
            raise field_error("size", f"missing: required for {self.type}")
        if len(self.mean or ()) != len(self.std or ()) or len(self.mean or ()) == 2:
            raise field_error("std", "mean and std must both have 1 value, or both 3")
        if self.format is not None and self.to != "date":
            raise field_error("format", 'applies only to to = "date"')
        if self.type == "clip" and self.min is None and self.max is None and not self.quantiles:
            raise field_error("max", "missing: clip needs min, max or quantiles")
        if self.min is not None and self.max is not None and self.min > self.max:
            raise field_error("min", "must not exceed max")
        for key in ("quantiles", "boundaries", "ngrams"):
            if any(left >= right for left, right in pairwise(getattr(self, key) or ())):
                raise field_error(key, "must be increasing")
        for key in ("categories", "parts"):
            items = getattr(self, key) or ()
            if len(set(items)) < len(items):
                raise field_error(key, "must not repeat a value")
        if self.type == "piecewise_linear" and len(self.boundaries or ()) == 1:
            raise field_error("boundaries", "must have at least 2 values")
        return self

    @model_serializer(mode="plain")
    def _serialize(self) -> dict[str, Any]:
        """Serialize a pipeline step with only the keys that were set explicitly.

        Most other keys belong to other types of step.
        """
        given = {key: value for key, value in self if key in self.model_fields_set}
        return {
            key: list(value) if isinstance(value, tuple) else value
            for key, value in given.items()
            if value is not None
        }


_EXCLUSIVE = (
    ("value", "strategy"),
    ("quantiles", "min"),
    ("quantiles", "max"),
    ("boundaries", "bins"),
    ("categories", "min_count"),
    ("categories", "max_features"),
)


class Step(StepConfig):
    """One preprocessing step. Pass a list of them to `train` as the `data` key `pipeline`.

    Args:
        type: The step type, such as `"log"`, `"one_hot"` or `"tfidf"`.
        columns: A column name or pattern, or a list of them. By default all suitable columns.
        **keys: The type's keys. `StepConfig` lists all types and keys.

    Raises:
        DataError: A key is unknown, invalid, missing, or does not apply to this type.

    Examples:
        >>> Step("bucketize", "age", boundaries=[18, 65]).boundaries
        (18.0, 65.0)
    """

    def __init__(self, type: StepType, columns: Any = None, **keys: Any) -> None:
        try:
            super().__init__(**to_builtin({"type": type, "columns": columns, **keys}))
        except ValidationError as error:
            raise DataError(f"step {type}: {format_first_error(error, StepConfig)}") from None


def first_step(column: str, steps: Sequence[StepConfig]) -> StepConfig | None:
    """Return the first of the pipeline's ``steps`` that applies to ``column``, or None if none does."""
    for step in steps:
        if any(column == name or fnmatchcase(column, name) for name in step.columns or ()):
            return step
    return None
