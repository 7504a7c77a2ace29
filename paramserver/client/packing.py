"""Converts between a user's values and a versioned table's words, without changing a bit.

`paramserver.config.spec.dtypes` describes the layout.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import numpy.typing as npt

from paramserver.base import Floats, aligned, numpy_dtype
from paramserver.client.values import Arrays, assemble, require_shapes, split_value
from paramserver.config import (
    PackedArray,
    Shapes,
    TableSpec,
    check_shapes,
    find_nan,
    packed_layout,
    packed_size,
    shapes_by_path,
)
from paramserver.errors import NonFinite, UserError


def packed_fields(table: str, shapes: Shapes, arrays: Arrays) -> dict[str, object]:
    """Return the fields of `TableSpec` that describe a value, given the result of `split_value`."""
    if shapes is None:
        shapes = [arrays[""].size]
    try:
        check_shapes(shapes, None)
        by_path = shapes_by_path(shapes, 0)
        dtypes = tuple(arrays[path].dtype.name for path in by_path)
        size = packed_size(packed_layout(by_path, dtypes))
    except ValueError as error:
        raise UserError(f"table {table!r}: {error}") from None
    return {"size": size, "shapes": shapes, "dtypes": dtypes}


def pack(table: str, value: object, spec: TableSpec) -> Floats:
    """Convert a value to a table's words. A single contiguous array that fills them is not copied.

    Raises:
        UserError: The structure, a shape or a dtype differs from the table's.
        NonFinite: The value contains NaN.
    """
    _, arrays = split_value(table, value, spec.shapes, exact=True)
    require_shapes(table, arrays, spec)
    for packed in spec.layout:
        if arrays[packed.path].dtype.name != packed.dtype:
            raise UserError(
                f"table {table!r} expects {packed.dtype} for {packed.path or 'its array':.80}, not "
                f"{arrays[packed.path].dtype}: convert it, or create the table with that dtype"
            )
    first = next(iter(arrays.values()))
    if first.nbytes == 4 * spec.size and first.dtype.isnative:
        words = first.ravel().view(np.float32)
    else:
        words = aligned(spec.size)
        words.fill(0)  # the padding must not disclose this process's memory
        for packed in spec.layout:
            _view(words, packed)[...] = arrays[packed.path]
    if (found := find_nan(spec.layout, words)) is not None:
        raise NonFinite(f"table {table!r}: {found.path or 'the array':.80} contains NaN: not sent")
    return words


def unpack(spec: TableSpec, words: Floats) -> Any:
    """Convert a table's words to the value that was packed; its arrays are views of ``words``."""
    return assemble(spec.shapes, {packed.path: _view(words, packed) for packed in spec.layout})


def _view(words: Floats, packed: PackedArray) -> npt.NDArray[Any]:
    content = words.view(np.uint8)[packed.start : packed.stop]
    return content.view(numpy_dtype(packed.dtype)).reshape(packed.shape)
