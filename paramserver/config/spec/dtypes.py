"""How the arrays of a versioned table, which keep their dtypes, are packed into its flat vector.

The shards only copy such a table, so its float32 elements are merely words of four bytes. Each array
starts at a multiple of its item size. Slices start at multiples of 128 bytes, so they split no number.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np

from paramserver.base import Floats
from paramserver.config.spec.shapes import Shape
from paramserver.config.spec.slicing import ITEMSIZE
from paramserver_kernels.engine.magnitude import is_bounded

_ITEM_SIZES = {"bool": 1, "float16": 2, "bfloat16": 2, "float32": 4, "float64": 8} | {
    f"{kind}{8 * size}": size for kind in ("int", "uint") for size in (1, 2, 4, 8)
}
_INFINITY = {"float16": 0x7C00, "bfloat16": 0x7F80, "float32": 0xFF << 23, "float64": 0x7FF << 52}


class PackedArray(NamedTuple):
    """An array of a versioned table, which occupies the table's bytes ``[start, stop)``."""

    path: str
    shape: Shape
    dtype: str
    start: int
    stop: int


def packed_layout(shapes: Mapping[str, Shape], dtypes: Sequence[str]) -> list[PackedArray]:
    """Place arrays one after another; raise `ValueError` unless each has a supported dtype."""
    layout = []
    stop = 0
    for (path, shape), dtype in zip(shapes.items(), dtypes, strict=True):
        if dtype not in _ITEM_SIZES:
            raise ValueError(
                f"{path or 'the array':.80} is {dtype:.20}: use {', '.join(_ITEM_SIZES)}"
            )
        start = stop + -stop % _ITEM_SIZES[dtype]
        stop = start + math.prod(shape) * _ITEM_SIZES[dtype]
        layout.append(PackedArray(path, shape, dtype, start, stop))
    return layout


def packed_size(layout: Sequence[PackedArray]) -> int:
    """Return the size, in 4-byte words, of a table that holds the arrays in ``layout``.

    Even empty arrays take one word, because a table needs a slice to count its versions.
    """
    return max(-(-layout[-1].stop // ITEMSIZE), 1) if layout else 0


def find_nan(layout: Sequence[PackedArray], words: Floats, first: int = 0) -> PackedArray | None:
    """Return an array that has NaN in ``words``, the part of a table from its word ``first`` on."""
    offset = first * ITEMSIZE
    for array in layout:
        if array.dtype in _INFINITY and offset < array.stop and array.start < offset + words.nbytes:
            part = words.view(np.uint8)[max(array.start - offset, 0) : array.stop - offset]
            if array.dtype == "float32" and is_bounded(part.view(np.float32)):
                continue
            # NaN has a larger bit pattern than the infinity of its sign. Comparing those needs no
            # temporary array, and is much faster than NumPy's 16-bit arithmetic.
            size = _ITEM_SIZES[array.dtype]
            positive = int(part.view(f"i{size}").max(initial=0))
            negative = int(part.view(f"u{size}").max(initial=0)) - (1 << (8 * size - 1))
            if max(positive, negative) > _INFINITY[array.dtype]:
                return array
    return None
