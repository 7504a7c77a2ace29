"""The description of the training data that is stored with a model."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import Annotated, Literal

from pydantic import Field

from nodes.builtin.data.config import Task
from nodes.builtin.data.images.format import ImageFormat
from nodes.builtin.data.label_encoding import LabelEncoder
from nodes.builtin.data.pipeline.scaling import TargetScale, Transform

WEIGHTS_COLUMN = "<sample_weight>"
"""The column that stores an array of sample weights beside a data frame. Indices do not count it."""
RARE_CLASS_ADVICE = (
    "to find a rare class, lower its decision threshold: predict it wherever its probability exceeds "
    "its share of the training rows"
)
"""Class weights would find the same rows, but they distort the probabilities."""

Reading = Literal[1, 2]
"""The version of the rules by which tabular data is read. A model and a run keep theirs.

1. Strings are compared as they are, the last row is always data, and `DecimalCommas` reads numbers.
2. Strings are in `normal_form`, a last row of sums is left out, and `Separators` reads numbers.
"""
LATEST_READING: Reading = 2


@dataclass(frozen=True)
class TabularSchema:
    """The data that a model was trained on, and how its rows become features.

    Attributes:
        pipeline: The `FittedPipeline` as JSON. Workers never parse it, so they need no Arrow.
        columns: The columns that the pipeline reads.
        names: All columns in order, to locate `columns` in a file without a header.
        labels: The label columns, which are among `names`.
        named: False if the file had no header; `names` are then "0", "1", ….
        decimal_comma: True if numbers had a decimal comma, as in "1,5".
        point_columns: The raw columns that had decimal points nevertheless.
        from_query: True if the data was the result of `data.sql`.
        changed: The features, labels and weights that the query changed under a raw column's name.
        date_formats: The query's raw columns of dates, each with its format.
        date_zones: The time zones of the raw columns of dates that only the query reads.
        sample_weight: The column of sample weights, if there was one.
        images: For each column of images, the index of its first feature and the shape of one image.
        reading: The version of the rules by which the data was read.
        delimiter: The delimiter of a CSV file whose decimal separator was known, unless it was a plain
            one with commas and points. Other files with this delimiter are expected to be alike.
    """

    pipeline: str = field(repr=False)
    columns: tuple[str, ...]
    names: tuple[str, ...]
    labels: tuple[str, ...]
    named: bool = True
    decimal_comma: bool = False
    point_columns: tuple[str, ...] = ()
    from_query: bool = False
    changed: tuple[str, ...] = ()
    date_formats: tuple[tuple[str, str], ...] = ()
    date_zones: tuple[tuple[str, tuple[str, ...]], ...] = ()
    sample_weight: str | None = None
    images: tuple[tuple[int, tuple[int, ...]], ...] = ()
    # The defaults are not written, so that a dataset of reading 1 keeps its stored fingerprint.
    reading: Annotated[Reading, Field(exclude_if=lambda reading: reading == 1)] = 1
    delimiter: Annotated[str, Field(exclude_if=lambda delimiter: not delimiter)] = ""

    def __post_init__(self) -> None:
        features = set(self.names) - set(self.labels)
        if (
            not 0 < len(self.labels) == len(self.names) - len(features)
            or {*self.columns} - features
        ):
            raise ValueError("names must list each label and each column once")
        if self.sample_weight not in {None, *features.difference(self.columns)}:
            raise ValueError("the sample weights must be another one of the names")

    @property
    def layout(self) -> list[str]:
        """The columns in order, without the labels and the sample weights."""
        return [name for name in self.names if name not in (*self.labels, self.sample_weight)]


@dataclass(frozen=True)
class IdSchema:
    """The ids that a sparse model reads; see `IdBatch`.

    Attributes:
        fields: The number of ids per example, if every example has one id per column, in a fixed order.
            None if examples have lists of any length.
    """

    fields: int | None = None

    def __post_init__(self) -> None:
        if self.fields is not None and self.fields < 1:
            raise ValueError("fields must be positive")


@dataclass(frozen=True)
class Schema:
    """The shape and preprocessing of a model's inputs, and the meaning of its outputs.

    A dataset's manifest and a model file store it as JSON, so pydantic must be able to serialize
    every field.

    Attributes:
        task: Classification, regression or multi-label classification.
        shape: The shape of one example before flattening.
        outputs: The number of classes or regression targets.
        class_names: The class names; empty if the classes are integers from 0.
        transform: The preprocessing of arrays and pixels; the identity for tabular data.
        tabular: The columns and their preprocessing, if the data was tabular.
        target: The standardization of the regression targets, or None if they are unscaled.
        positions: The number of labels per example: 1, or the sequence length for text.
        text_labels: True if the labels were an array of strings, so that "1" is predicted as a
            string.
        image: How files become features, if the data was a directory of images or videos.
        ids: Set if each example also has ids. `shape` does not count them, and may be (0,).
        inherited: True if the data was prepared for fine-tuning; see `Pretrained`.
        array_targets: The names of a regression's targets, if the data was arrays that named them.
    """

    task: Task
    shape: tuple[int, ...]
    outputs: int
    class_names: tuple[str, ...] = ()
    transform: Transform = field(default_factory=Transform)
    tabular: TabularSchema | None = None
    target: TargetScale | None = None
    positions: int = 1
    text_labels: bool = field(default=False, compare=False)
    image: ImageFormat | None = None
    ids: IdSchema | None = None
    inherited: bool = field(default=False, compare=False)
    array_targets: tuple[str, ...] = ()

    @property
    def features(self) -> int:
        """The number of features per example."""
        return math.prod(self.shape)

    @property
    def reading(self) -> Reading:
        """The version of the rules by which the model's tabular data is read."""
        return self.tabular.reading if self.tabular is not None else LATEST_READING

    @property
    def image_spans(self) -> tuple[tuple[int, tuple[int, ...]], ...]:
        """The position of each image among an example's features: its first index, and its shape."""
        if self.tabular is not None:
            return self.tabular.images
        return ((0, self.shape),) if len(self.shape) in (2, 3) else ()

    @property
    def labels(self) -> tuple[str, ...]:
        """The class names in index order, "0", "1", … by default; empty in a regression."""
        if self.task == "regression":
            return ()
        return self.class_names or tuple(str(number) for number in range(self.outputs))

    @property
    def target_names(self) -> tuple[str, ...]:
        """The names of a regression's targets if they came from several named columns, else empty."""
        known = self.tabular if self.task == "regression" else None
        return (
            known.labels if known and known.named and len(known.labels) > 1 else self.array_targets
        )

    @property
    def output_names(self) -> tuple[str, ...]:
        """The names of several targets or of a multi-label model's classes; empty if there are none."""
        return self.class_names if self.task == "multilabel" else self.target_names

    @property
    def label_encoder(self) -> LabelEncoder | None:
        """Maps the labels of later data to the model's classes; None in a regression."""
        by_index = self.task == "classification"
        return LabelEncoder(self.labels, accept_indices=by_index) if self.labels else None
