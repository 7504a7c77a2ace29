"""What a trained model has to know of its training data."""

from __future__ import annotations

import math
from dataclasses import dataclass, field

from nodes.data.config import Task
from nodes.data.transforms.scaling import Transform
from nodes.data.transforms.target import TargetScale


@dataclass(frozen=True)
class InputColumn:
    """A column of the table that a model was trained on.

    It is one feature, or one for each of its ``categories``: 1 for the row's own, 0 for the others.
    ``name`` is empty if the file did not name its columns.
    """

    name: str
    categories: tuple[str, ...] | None = None

    @property
    def width(self) -> int:
        """How many features the column makes."""
        return 1 if self.categories is None else len(self.categories)


@dataclass(frozen=True)
class TableLayout:
    """Where a model's columns stood in the table that it was trained on, its label's not counted.

    ``indices`` has the index of each column, and ``width`` is how many the table had.
    """

    indices: tuple[int, ...]
    width: int


@dataclass(frozen=True)
class Schema:
    """How examples are shaped and prepared, and what is predicted.

    ``shape`` is one example's shape before it was made flat, ``outputs`` the number of classes or
    of targets, ``class_names`` what the classes are called, empty if they are numbers from 0.
    ``columns`` are those that the features were made of if the data was a table, and ``label`` the
    name of the label's, if it had one. ``layout`` finds them in a file without names; the models of
    earlier versions have none. An example of a classification has ``positions`` answers: one, or in a
    text one for each of its characters.
    ``target`` is the scale that a regression is trained on, None: the target's own. ``text_labels`` is
    True if the labels were an array of texts, which may be those of numbers.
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
    text_labels: bool = field(default=False, compare=False)  # earlier models do not say it

    @property
    def features(self) -> int:
        """The number of features of an example."""
        return math.prod(self.shape)

    @property
    def labels(self) -> tuple[str, ...]:
        """The classes' names in order, numbers if they have no names; empty in a regression."""
        if self.task == "regression":
            return ()
        return self.class_names or tuple(str(number) for number in range(self.outputs))
