"""The shapes of a table's arrays, as the table's specification holds them.

- [784, 10] is an array of that shape, and [] a single number.
- {"weight": …, "bias": …} is a dict of arrays.
- ["list", …] and ["tuple", …] are a list and a tuple of arrays.
- None is one flat array.

The arrays lie in the table one after another, those of a dict in the order of its sorted keys: so
programs that wrote their dicts in another order agree.
"""

from __future__ import annotations

import json
import math
from collections import Counter
from collections.abc import Iterator
from typing import Any

Shapes = list[Any] | dict[str, object] | None
Shape = tuple[int, ...]

SEQUENCES = ("list", "tuple")
DEEPEST = 32
"""Dicts and lists in each other."""
MAX_DIMENSIONS = 32
LARGEST = 64 * 1024
"""Bytes of a table's shapes as JSON: every map of the cluster holds them."""


def arrays_of(shapes: Shapes, size: int) -> dict[str, Shape]:
    """Return the shape of each array by its path, such as ``layers[0].weight``, in the table's order.

    The path of an array that is the whole table is empty. ``size`` is the number of the table's
    elements.
    """
    return dict(_walk(shapes, "")) if shapes is not None else {"": (size,)}


def _walk(shapes: Any, path: str) -> Iterator[tuple[str, Shape]]:
    if isinstance(shapes, dict):
        for key in sorted(shapes):
            yield from _walk(shapes[key], at_key(path, key))
    elif shapes and shapes[0] in SEQUENCES:
        for index, inner in enumerate(shapes[1:]):
            yield from _walk(inner, at_index(path, index))
    else:
        yield path, tuple(shapes)


def at_key(path: str, key: object) -> str:
    """Return the path of a dict's value."""
    return f"{path}.{key}" if path else str(key)


def at_index(path: str, index: int) -> str:
    """Return the path of an element of a list or tuple."""
    return f"{path}[{index}]"


def check_shapes(shapes: object, size: int) -> None:
    """Check the shapes that a program asks for; ``size`` is the number of the table's elements.

    Raises:
        ValueError: they are malformed, too many, or do not fit the size.
    """
    if shapes is None:
        return
    _check(shapes, "", 0)
    length = len(json.dumps(shapes))
    if length > LARGEST:
        raise ValueError(
            f"the names and shapes of its arrays take {length} bytes, and {LARGEST} are the limit: "
            "shorten the names, or join arrays"
        )
    found = list(_walk(shapes, ""))
    named = dict(found)
    if len(named) < len(found):
        ((twice, _),) = Counter(path for path, _ in found).most_common(1)
        raise ValueError(f"two of its arrays are called {twice!r:.80}")
    total = sum(math.prod(shape) for shape in named.values())
    if total != size:
        raise ValueError(f"its arrays have {total} elements, not {size}")


def _check(shapes: object, path: str, depth: int) -> None:
    """Raise ValueError unless ``shapes`` are well formed."""
    place = f"{path!r:.80}" if path else "it"
    if depth > DEEPEST:
        raise ValueError(f"its dicts and lists are nested more than {DEEPEST} deep")
    if isinstance(shapes, dict):
        for key, inner in shapes.items():
            if not isinstance(key, str) or not key.isprintable():
                raise ValueError(f"{place} has the key {key!r:.80}: a key must be printable text")
            _check(inner, at_key(path, key), depth + 1)
    elif isinstance(shapes, list) and shapes and shapes[0] in SEQUENCES:
        for index, inner in enumerate(shapes[1:]):
            _check(inner, at_index(path, index), depth + 1)
    elif (
        not isinstance(shapes, list)
        or len(shapes) > MAX_DIMENSIONS
        or not all(type(length) is int and 0 <= length <= 1 << 40 for length in shapes)
    ):
        raise ValueError(f"{place} is no shape: {shapes!r:.80}")
