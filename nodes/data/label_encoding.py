"""The names of classes, and their numbers."""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence

from nodes.errors import DataError

MAX_COUNTED = 1000

Key = int | str
"""A class as a file names it: a whole number, or any other text."""

_WHOLE = re.compile(r"(-?(?:0|[1-9][0-9]{0,99}))(?:\.0*)?", re.ASCII)


def key_of(cell: str) -> Key:
    """Return the class that a file's text names: "3", "3.0" and " 3" are one.

    Whole numbers are exact, however large. "03", "3E0" and "3_0" are other texts, and so other classes:
    they may be codes, and keep their names.
    """
    cell = cell.strip()
    match = _WHOLE.fullmatch(cell)
    return int(match[1]) if match is not None else cell


class LabelEncoder:
    """The number of each class by its name.

    If ``by_number`` is set, and no name begins with a digit, a class may also be given by its number.
    """

    def __init__(self, names: Sequence[str], *, by_number: bool = False) -> None:
        self.names = tuple(names)
        self._codes: dict[Key, int] = {key_of(name): code for code, name in enumerate(names)}
        if by_number and not any(name.lstrip("+-.")[:1].isdecimal() for name in names):
            self._codes |= {code: code for code in range(len(names))}

    def __repr__(self) -> str:
        return f"<LabelEncoder {self.listed}>"

    @property
    def listed(self) -> str:
        """The classes for an error's text."""
        names = self.names
        return ", ".join(names) if len(names) <= 5 else f"{names[0]} to {names[-1]}"

    def find(self, key: Key) -> int | None:
        """Return a class's number, None if there is no such class."""
        return self._codes.get(key)


def number_classes(found: Collection[Key], what: str, classes: int | None) -> LabelEncoder:
    """Number the classes of training labels in order: numbers first, then text.

    ``classes`` is data.classes: if it is given, whole numbers are the classes' own numbers. Raises
    DataError, in which ``what`` names the labels, if these are no classes to tell apart.
    """
    keys = sorted(set(found), key=lambda key: (isinstance(key, str), key))
    if classes is not None and all(isinstance(key, int) for key in keys):
        keys = list(range(classes))
    elif classes is not None and len(keys) > classes:
        raise DataError(f"{what} has {len(keys)} distinct values, data.classes says {classes}")
    elif classes is None and len(keys) > MAX_COUNTED:
        raise DataError(
            f"{what} has {len(keys)} distinct values: give data.classes if these are classes, or set "
            'data.task = "regression"'
        )
    elif classes is None and len(keys) < 2:
        raise DataError(f"{what} is {keys[0]!r} in every row: are these the labels?")
    names = [str(key) for key in keys]
    for name in names:
        try:
            name.encode()
        except UnicodeEncodeError:  # a folder may be called so, but a model could not be written
            raise DataError(f"{what}: the class {name!r} is no valid text: rename it") from None
    names += [f"class {number}" for number in range(len(names), classes or 0)]
    return LabelEncoder(names)
