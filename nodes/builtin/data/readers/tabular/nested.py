"""Turns the fields of nested objects into columns with names such as "user.address.city"."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from nodes.errors import DataError

MAX_JSON_DEPTH = 64
"""JSON with more levels is refused. Python 3.14 parses thousands, which Arrow cannot handle."""
MAX_DEPTH = 8
MAX_FIELDS = 1000
"""The most keys of an object that is split into columns.

An object with more keys is likely a mapping, for example from ids to values.
"""
IMAGE_FIELDS = frozenset({"bytes", "path"})
"""The fields in which Hugging Face datasets store an image."""

Fields = Iterable[tuple[str, Any]]
"""Names with their types."""


@dataclass(frozen=True)
class LeafColumn:
    """Locates a top-level column, or a nested field that is read as a column of its own.

    Attributes:
        keys: Its name at each level, from the top down.
        indices: Its position at each level.
        type: Its type, in the terms of the file format.
    """

    keys: tuple[str, ...]
    indices: tuple[int, ...]
    type: Any

    def read(self, column: pa.Array | pa.ChunkedArray) -> pa.Array | pa.ChunkedArray:
        """Extract this field's values from the top-level column that contains it.

        The value is null in rows where an enclosing object is null.
        """
        return pc.struct_field(column, list(self.indices[1:])) if self.indices[1:] else column


def struct_fields(kind: pa.DataType) -> Sequence[tuple[str, pa.DataType]]:
    """Return the fields of an Arrow struct; none for an image or another type."""
    if not pa.types.is_struct(kind) or {field.name for field in kind} == IMAGE_FIELDS:
        return ()
    return [(field.name, field.type) for field in kind]


def is_list(kind: pa.DataType) -> bool:
    """Return True for Arrow's list types."""
    return isinstance(kind, pa.ListType | pa.LargeListType | pa.FixedSizeListType)


def is_categorical(kind: pa.DataType) -> bool:
    """Return True for a dictionary type, or for lists of one.

    This is how Arrow declares categories, such as pandas' `category` and Polars' `Categorical`.
    """
    return bool(pa.types.is_dictionary(kind.value_type if is_list(kind) else kind))


def find_leaves(
    location: str,
    columns: Fields,
    *,
    flatten: bool,
    fields: Callable[[Any], Sequence[tuple[str, Any]]] = struct_fields,
) -> dict[str, LeafColumn]:
    """Return the data's columns by name.

    Args:
        location: The data's name in messages to the user.
        columns: Its top-level columns.
        flatten: Replace each object by its fields.
        fields: Returns the fields of a column type. The result is empty if the type is not a nested
            object.

    Raises:
        DataError: A column and a field have the same name.
    """

    def walk(level: Fields, parent: LeafColumn) -> Iterator[LeafColumn]:
        for index, (key, kind) in enumerate(level):
            leaf = LeafColumn((*parent.keys, key), (*parent.indices, index), kind)
            inner = fields(kind) if flatten and len(leaf.keys) < MAX_DEPTH else ()
            yield from walk(inner, leaf) if 0 < len(inner) <= MAX_FIELDS else [leaf]

    leaves: dict[str, LeafColumn] = {}
    for leaf in walk(columns, LeafColumn((), (), None)):
        name = ".".join(leaf.keys)
        if leaves.setdefault(name, leaf) is not leaf:
            raise DataError(f"{location}: {name!r} names both a column and a field of an object")
    return leaves
