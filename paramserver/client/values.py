"""Values of a program as a table holds them, and back: one flat float32 array.

A value is an array, or dicts, lists and tuples of arrays. An array is whatever numpy makes one of:
also a number, a list of numbers, or a tensor of PyTorch or JAX on any device. Floating-point numbers
of other widths are rounded to float32; whole numbers and booleans must be exact in it.
"""

from __future__ import annotations

import math
import operator
import sys
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
import numpy.typing as npt

from paramserver.base.arrays import Floats, aligned, to_scalar
from paramserver.errors import NonFinite, UserError
from paramserver.spec.shapes import DEEPEST, SEQUENCES, Shape, Shapes, at_index, at_key
from paramserver.spec.table import TableSpec
from paramserver.wire.messages.shard import FLOAT32_MAX
from paramserver_kernels.engine.magnitude import is_finite

LARGEST_WHOLE = 1 << 24
"""float32 has every whole number up to this one."""
MAX_LISTED = 5
"""Arrays that an error lists."""

Arrays = dict[str, npt.NDArray[Any]]
"""Arrays by their paths: see `paramserver.spec.shapes`."""


def take_apart(table: str, value: object, known: Shapes = None) -> tuple[Shapes, Arrays]:
    """Return the shapes of a value for ``table``, and its arrays by their paths.

    (0.5, 1.0) may be one array or two. The ``known`` shapes of the table decide that; without them it
    is one.

    Raises:
        UserError: it holds something that is no array of numbers.
    """
    arrays: Arrays = {}
    shapes = _collect(table, arrays, value, "", 0, known)
    flat = isinstance(shapes, list) and len(shapes) == 1 and shapes[0] not in SEQUENCES
    return (None if flat else shapes), arrays


# The recursive functions in this module are not nested. A nested function that calls itself forms a
# reference cycle with its closure, which keeps the arrays alive until the cycle collector runs.
def _collect(table: str, arrays: Arrays, value: Any, path: str, depth: int, known: Any) -> Any:
    """Add the arrays under ``path`` to ``arrays``, and return their shapes."""
    if depth > DEEPEST:
        raise UserError(f"table {table!r} takes dicts and lists up to {DEEPEST} deep")
    if isinstance(value, Mapping):
        children = known if isinstance(known, dict) else {}
        return {
            key: _collect(table, arrays, item, at_key(path, key), depth + 1, children.get(key))
            for key, item in value.items()
        }
    if _is_list(value, known):
        children = dict(enumerate(known[1:])) if isinstance(known, list) else {}
        shapes = (
            _collect(table, arrays, item, at_index(path, index), depth + 1, children.get(index))
            for index, item in enumerate(value)
        )
        return ["tuple" if isinstance(value, tuple) else "list", *shapes]
    if path in arrays:
        raise UserError(f"table {table!r} takes no two arrays that are called {path!r:.80}")
    arrays[path] = _as_array(table, path, value)
    return list(arrays[path].shape)


def _is_list(value: Any, known: object) -> bool:
    """Return True for a list of arrays, and False for one array, which may be written as a list.

    ``known`` are the shapes that the table has in this place, if any.
    """
    if isinstance(known, list):
        if not known or known[0] not in SEQUENCES:
            return False
        has_length = isinstance(value, list | tuple) or getattr(value, "ndim", 0) > 0
        if has_length and len(value) == len(known) - 1:
            return True
    return isinstance(value, list | tuple) and not _is_numbers(value)


def _is_numbers(value: list[object] | tuple[object, ...]) -> bool:
    """Return True for what is an array, not a list of arrays: numbers, and lists of numbers."""
    kinds = (bool, int, float, np.number, np.bool_)
    return bool(value) and all(
        isinstance(one, kinds) or (isinstance(one, list | tuple) and _is_numbers(one))
        for one in value
    )


def _as_array(table: str, path: str, value: object) -> npt.NDArray[Any]:
    place = f"table {table!r} takes numbers{f' for {path!r:.80}' if path else ''}"
    tensor: Any = getattr(sys.modules.get("torch"), "Tensor", ())
    if isinstance(value, list | tuple) and not _is_numbers(value):
        value = [_as_array(table, path, one) for one in value]  # numpy takes no list of tensors
    try:
        if isinstance(value, tensor):
            # numpy has no bfloat16, and refuses tensors of other devices or with a gradient.
            value = (value.float() if value.is_floating_point() else value).numpy(force=True)
        array = np.asarray(value)
    except Exception as error:  # whatever a library raises where it cannot convert its array
        why = next(iter(str(error).splitlines()), type(error).__name__)
        raise UserError(f"{place}, not this {type(value).__name__}: {why:.200}") from error
    whole = array.dtype.kind in "biu"
    if not whole and "float" not in array.dtype.name:  # which bfloat16 of JAX has in its name too
        what = f"{type(value).__name__} of {array.dtype}" if array.ndim else type(value).__name__
        hint = ": make a list of it" if isinstance(value, Iterator) else ""
        raise UserError(f"{place}, not {what}{hint}")
    if isinstance(value, np.ma.MaskedArray):
        raise UserError(f"{place}, not a masked array: fill it first")
    if whole and array.size and not -LARGEST_WHOLE <= array.min() <= array.max() <= LARGEST_WHOLE:
        raise UserError(f"{place} that float32 holds exactly: whole ones up to {LARGEST_WHOLE:,}")
    return array


def flatten(table: str, value: object, spec: TableSpec, *, finite: bool = False) -> Floats:
    """Return a value for a table as one flat array; a contiguous float32 array is not copied.

    ``finite`` says that its numbers are known to be.

    Raises:
        UserError: it has not the arrays of the table, or not their shapes.
        NonFinite: it holds NaN, infinity, or a number beyond float32.
    """
    if type(value) is np.ndarray and value.dtype == np.float32 and "" in spec.arrays:
        return join(table, {"": value}, spec, finite=finite)
    known = spec.shapes if spec.shapes is not None else [spec.size]
    return join(table, take_apart(table, value, known)[1], spec, finite=finite)


def join(table: str, arrays: Arrays, spec: TableSpec, *, finite: bool = False) -> Floats:
    """Return the arrays of a table as one flat array; see `flatten`."""
    if {path: array.shape for path, array in arrays.items()} != spec.arrays:
        raise UserError(f"table {table!r} takes {_differences(arrays, spec.arrays)}")
    if len(arrays) == 1:
        (array,) = arrays.values()
        if array.dtype != np.float32:
            with np.errstate(over="ignore"):
                array = array.astype(np.float32)
        flat = np.ascontiguousarray(array).reshape(-1)
    else:
        flat = aligned(spec.size)
        with np.errstate(over="ignore"):
            for path, place in _places(spec, flat):
                place[...] = arrays[path]
    if not finite and not is_finite(flat):
        path = next(path for path, place in _places(spec, flat) if not np.isfinite(place).all())
        raise NonFinite(
            f"values for table {table!r} hold NaN or infinity{f' at {path!r:.80}' if path else ''}: "
            "not sent"
        )
    return flat


def _differences(arrays: Arrays, wanted: dict[str, Shape]) -> str:
    """Return in words the arrays that a table takes, where others were given."""
    found = []
    for path in {**wanted, **arrays}:
        name = f"{path!r:.80}" if path else "an array"
        if path not in arrays:
            found.append(f"{name} of shape {[*wanted[path]]}, which is missing")
        elif path not in wanted:
            found.append(f"no {name if path else 'single array'} of shape {[*arrays[path].shape]}")
        elif arrays[path].shape != wanted[path]:
            found.append(f"{name} of shape {[*wanted[path]]}, not {[*arrays[path].shape]}")
    more = f"; and {len(found) - MAX_LISTED} more" if len(found) > MAX_LISTED else ""
    return "; ".join(found[:MAX_LISTED]) + more


def _places(spec: TableSpec, flat: Floats) -> Iterator[tuple[str, Floats]]:
    """Return each array of a table as a view of ``flat``, with its path."""
    start = 0
    for path, shape in spec.arrays.items():
        stop = start + math.prod(shape)
        yield path, flat[start:stop].reshape(shape)
        start = stop


def put_together(spec: TableSpec, flat: Floats) -> Any:
    """Return a table's value as its creator wrote it; its arrays are views of ``flat``."""
    return flat if spec.shapes is None else assemble(spec.shapes, dict(_places(spec, flat)))


def assemble(shapes: Any, arrays: Arrays, path: str = "") -> Any:
    """Return the value that `take_apart` took apart, with these arrays."""
    if isinstance(shapes, dict):
        return {key: assemble(item, arrays, at_key(path, key)) for key, item in shapes.items()}
    if shapes and isinstance(shapes[0], str):
        items = [assemble(item, arrays, at_index(path, at)) for at, item in enumerate(shapes[1:])]
        return tuple(items) if shapes[0] == "tuple" else items
    return arrays[path]


def whole_number(number: Any) -> int:
    """Return a step, microbatch or count of a program, which may be numpy's, as the wire takes it.

    Raises:
        UserError: it is no whole number.
    """
    try:
        return operator.index(number)
    except TypeError:
        raise UserError(
            f"steps, microbatches and examples are whole numbers, not {number!r:.50}"
        ) from None


def scale_of(number: Any) -> float:
    """Return the scale of a push, which may be a scalar of numpy or JAX, as the wire takes it.

    Raises:
        UserError: it is no number, or beyond float32.
    """
    scale = to_scalar(number)
    if not isinstance(scale, int | float) or not abs(scale) <= FLOAT32_MAX:
        raise UserError(f"a gradient cannot be scaled by {number!r:.50}, which is no float32")
    return float(scale)
