"""The JSON encoding of a table's array shapes, as stored in its `TableSpec`.

- ``[784, 10]`` is an array of that shape, and ``[]`` is a scalar.
- ``{"weight": …, "bias": …}`` is a dict of arrays.
- ``["list", …]`` and ``["tuple", …]`` are a list and a tuple of arrays.
- ``None`` is a single flat array.

The arrays are concatenated in the table. Dict entries are sorted by key, so clients agree on the
layout whatever the insertion order of their dicts.
"""

from __future__ import annotations

import json
import math
from collections import Counter
from collections.abc import Iterator
from itertools import count
from typing import Any

Shapes = list[Any] | dict[str, object] | None
Shape = tuple[int, ...]

SEQUENCE_TAGS = ("list", "tuple")
MAX_DEPTH = 32
"""The maximum nesting depth of dicts, lists and tuples."""
MAX_DIMENSIONS = 32
MAX_ARRAYS = 16_384
"""The maximum number of arrays in a table."""
MAX_SHAPES_BYTES = 4 << 20
"""The maximum size of a table's shapes as JSON."""
MAX_LAYOUT_BYTES = MAX_SHAPES_BYTES + 16 * MAX_ARRAYS
"""The maximum size of a table's shapes and dtypes as JSON."""


def shapes_by_path(shapes: Shapes, size: int) -> dict[str, Shape]:
    """Return the shape of each array by its path, such as ``layers[0].weight``, in table order.

    A table that is a single array has the empty path. ``size`` is the table's number of elements.
    """
    return dict(_walk(shapes, "")) if shapes is not None else {"": (size,)}


def _walk(shapes: Any, path: str) -> Iterator[tuple[str, Shape]]:
    if isinstance(shapes, dict):
        for key in sorted(shapes):
            yield from _walk(shapes[key], key_path(path, key))
    elif shapes and shapes[0] in SEQUENCE_TAGS:
        for index, inner in enumerate(shapes[1:]):
            yield from _walk(inner, index_path(path, index))
    else:
        yield path, tuple(shapes)


def key_path(path: str, key: object) -> str:
    """Return the path, such as ``encoder.weight``, of the item ``key`` of the dict at ``path``."""
    return f"{path}.{key}" if path else str(key)


def index_path(path: str, index: int) -> str:
    """Return the path, such as ``layers[0]``, of the item ``index`` of the sequence at ``path``."""
    return f"{path}[{index}]"


def check_shapes(shapes: object, size: int | None) -> None:
    """Validate the shapes that a client requests for a table of ``size`` elements, or of any size.

    Raises:
        ValueError: The shapes are malformed, too large as JSON, or do not add up to ``size``.
    """
    if shapes is None:
        return
    _check(shapes, "", 0, count(1))
    length = len(json.dumps(shapes))
    if length > MAX_SHAPES_BYTES:
        raise ValueError(
            f"the names and shapes of the arrays take {length} bytes, but the limit is "
            f"{MAX_SHAPES_BYTES}: shorten the names, or concatenate arrays"
        )
    arrays = list(_walk(shapes, ""))
    named = dict(arrays)
    if len(named) < len(arrays):
        ((duplicate, _),) = Counter(path for path, _ in arrays).most_common(1)
        raise ValueError(f"two arrays have the path {duplicate!r:.80}")
    total = sum(math.prod(shape) for shape in named.values())
    if size is not None and total != size:
        raise ValueError(f"the arrays have {total} elements, not {size}")


def _check(shapes: object, path: str, depth: int, arrays: Iterator[int]) -> None:
    """Raise ValueError unless ``shapes`` are well formed. ``arrays`` counts the arrays."""
    location = f"{path!r:.80}" if path else "the value"
    if depth > MAX_DEPTH:
        raise ValueError(f"dicts and lists are nested more than {MAX_DEPTH} levels deep")
    if isinstance(shapes, dict):
        for key, inner in shapes.items():
            if not isinstance(key, str) or not key.isprintable():
                raise ValueError(
                    f"{location} has the key {key!r:.80}: keys must be printable strings"
                )
            _check(inner, key_path(path, key), depth + 1, arrays)
    elif isinstance(shapes, list) and shapes and shapes[0] in SEQUENCE_TAGS:
        for index, inner in enumerate(shapes[1:]):
            _check(inner, index_path(path, index), depth + 1, arrays)
    elif next(arrays) > MAX_ARRAYS:
        raise ValueError(
            f"a table has at most {MAX_ARRAYS:,} arrays: concatenate some, or use several tables"
        )
    elif (
        not isinstance(shapes, list)
        or len(shapes) > MAX_DIMENSIONS
        or not all(type(length) is int and 0 <= length <= 1 << 40 for length in shapes)
    ):
        raise ValueError(f"{location} has an invalid shape: {shapes!r:.80}")
