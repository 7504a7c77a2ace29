"""The description of the training data that is stored with a model."""

from __future__ import annotations

import math
from dataclasses import dataclass, field

from nodes.data.config import Task
from nodes.data.images.format import ImageFormat
from nodes.data.transforms.scaling import Transform
from nodes.data.transforms.target import TargetScale


@dataclass(frozen=True)
class InputColumn:
    """A feature column of the table that a model was trained on.

    Attributes:
        name: The column name; empty if the file had no header.
        categories: The one-hot encoded categories in feature order, or None for a numeric column.
    """

    name: str
    categories: tuple[str, ...] | None = None

    @property
    def width(self) -> int:
        """The number of features that the column is encoded as."""
        return 1 if self.categories is None else len(self.categories)


@dataclass(frozen=True)
class TableLayout:
    """The positions of the feature columns in the training table, not counting the label column.

    Attributes:
        indices: The index of each feature column.
        width: The number of columns, including dropped ones.
    """

    indices: tuple[int, ...]
    width: int


@dataclass(frozen=True)
class Schema:
    """The shape and preprocessing of a model's inputs, and the meaning of its outputs.

    A dataset's manifest stores it as JSON, so pydantic must be able to serialize every field.

    Attributes:
        task: Classification or regression.
        shape: The shape of one example before flattening.
        outputs: The number of classes or regression targets.
        class_names: The class names; empty if the classes are integers from 0.
        transform: The feature preprocessing.
        columns: The feature columns, if the data was a table.
        label: The name of the label column, if the table had a header.
        layout: Locates `columns` in a file without a header.
        target: The standardization of the regression targets, or None if they are unscaled.
        positions: The number of labels per example: 1, or the sequence length for text.
        text_labels: True if the labels were an array of strings, so that "1" is predicted as a
            string.
        image: How files become features, if the data was a directory of images or videos.
    """

    task: Task
    shape: tuple[int, ...]
    outputs: int
    class_names: tuple[str, ...] = ()
    transform: Transform = field(default_factory=Transform)
    columns: tuple[InputColumn, ...] = ()
    label: str = ""
    layout: TableLayout | None = field(default=None, compare=False)
    target: TargetScale | None = None
    positions: int = 1
    text_labels: bool = field(default=False, compare=False)
    image: ImageFormat | None = None

    @property
    def features(self) -> int:
        """The number of features per example."""
        return math.prod(self.shape)

    @property
    def image_spans(self) -> tuple[tuple[int, tuple[int, ...]], ...]:
        """The first feature and the shape of each image in an example."""
        return ((0, self.shape),) if len(self.shape) in (2, 3) else ()

    @property
    def labels(self) -> tuple[str, ...]:
        """The class names in index order, "0", "1", … by default; empty in a regression."""
        if self.task == "regression":
            return ()
        return self.class_names or tuple(str(number) for number in range(self.outputs))
