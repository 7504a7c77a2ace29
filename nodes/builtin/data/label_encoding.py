"""Label encoding: maps class names to class indices."""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence

from nodes.builtin.data.column_names import normal_form
from nodes.errors import DataError

MAX_INFERRED_CLASSES = 1000

LabelKey = int | str
"""A normalized label: an int if the label is an integer, otherwise the string."""

_INTEGER = re.compile(r"(-?(?:0|[1-9][0-9]{0,99}))(?:\.0*)?", re.ASCII)


def label_key(cell: str) -> LabelKey:
    """Normalize a label, so that "3", "3.0" and " 3" are the same class.

    Large integers stay exact. "03", "3E0" and "3_0" stay distinct strings, since they may be codes.
    """
    cell = cell.strip()
    match = _INTEGER.fullmatch(cell)
    return int(match[1]) if match is not None else cell


class LabelEncoder:
    """Maps class names to class indices.

    Args:
        names: The class names, in index order.
        accept_indices: Also accept a class index as a label, unless some name starts with a digit,
            which would be ambiguous.
    """

    def __init__(self, names: Sequence[str], *, accept_indices: bool = False) -> None:
        self.names = tuple(names)
        self._codes: dict[LabelKey, int] = {
            label_key(name): code for code, name in enumerate(names)
        }
        self._composed = {normal_form(name): i for i, name in enumerate(names)}
        # A stored boolean is "True", and a CSV file has its own.
        for code, name in enumerate(names):
            if name.lower() in ("false", "true"):
                self._codes = (
                    dict.fromkeys((name.lower(), name.title(), name.upper()), code) | self._codes
                )
        if accept_indices and not any(name.lstrip("+-.")[:1].isdecimal() for name in names):
            self._codes |= {code: code for code in range(len(names))}

    @property
    def listed(self) -> str:
        """The class names, abbreviated for an error message."""
        names = self.names
        return ", ".join(names) if len(names) <= 5 else f"{names[0]} to {names[-1]}"

    def find(self, key: LabelKey) -> int | None:
        """Return the class index of a label in any Unicode form, or None if the label is unknown."""
        code = self._codes.get(key)
        if code is None and isinstance(key, str):
            return self._composed.get(normal_form(key))
        return code


def fit_label_encoder(
    labels: Collection[LabelKey], location: str, classes: int | None
) -> LabelEncoder:
    """Assign class indices to the training labels in sorted order, integers before strings.

    Args:
        labels: The labels that occur in the training data.
        location: The file and the column or array, for error messages.
        classes: `data.classes`. If set and all labels are integers, each label is its own index.

    Raises:
        DataError: There are too many or too few classes, or a name is not valid Unicode.
    """
    keys = sorted(set(labels), key=lambda key: (isinstance(key, str), key))
    if classes is not None and all(isinstance(key, int) for key in keys):
        keys = list(range(classes))
    elif classes is not None and len(keys) > classes:
        raise DataError(
            f"{location} has {len(keys)} distinct values, but data.classes is {classes}: increase "
            "data.classes"
        )
    elif classes is None and len(keys) > MAX_INFERRED_CLASSES:
        raise DataError(
            f"{location} has {len(keys)} distinct values: set data.classes if they are classes, or "
            'set data.task = "regression"'
        )
    elif classes is None and len(keys) < 2:
        raise DataError(
            f"{location} is {keys[0]!r} in every row, but classification needs at least 2 classes: "
            "check that it contains the labels"
        )
    names = [str(key) for key in keys]
    for name in names:
        try:
            name.encode()
        except UnicodeEncodeError:  # possible in a directory name, but a model file cannot store it
            raise DataError(
                f"{location}: class name {name!r} is not valid Unicode: rename it"
            ) from None
    names += [f"class {number}" for number in range(len(names), classes or 0)]
    return LabelEncoder(names)
