"""Converts between a user's values and the flat float32 array that a table stores.

A value is an array, or nested dicts, lists and tuples of arrays (a pytree). An array is anything that
numpy can convert, including a number, a list of numbers, and a PyTorch or JAX tensor on any device.
Floats of other widths are rounded to float32; integers and booleans must be exactly representable.
Versioned tables keep their dtypes instead; see `paramserver.client.packing`.
"""

from __future__ import annotations

import contextlib
import math
import operator
import os
import sys
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from paramserver.base import Floats, aligned, join_first, numpy_dtype, to_scalar
from paramserver.config import (
    MAX_DEPTH,
    SEQUENCE_TAGS,
    Shape,
    Shapes,
    TableSpec,
    expand_path,
    index_path,
    key_path,
)
from paramserver.errors import NonFinite, Rejected, UserError
from paramserver.shard.messages import FLOAT32_MAX
from paramserver_kernels.engine.magnitude import is_finite

MAX_EXACT_INTEGER = 1 << 24
"""float32 represents all integers up to this magnitude exactly."""
MAX_COUNT = 1 << 53
"""The largest count that a message can carry."""
MAX_LISTED = 5
"""The maximum number of arrays that an error message lists."""

Arrays = dict[str, npt.NDArray[Any]]
"""Arrays by their paths; see `paramserver.config.spec.shapes`."""
NamedTuples = Mapping[str, Any]
"""The classes of a value's named tuples, by their paths. They are the caller's, and never stored."""


def split_value(
    table: str, value: object, known: Shapes = None, *, exact: bool = False
) -> tuple[Shapes, Arrays]:
    """Split a value into its structure and its arrays.

    Args:
        table: The table's name, for error messages.
        value: An array, or nested dicts, lists and tuples of arrays.
        known: The table's shapes, if it exists. They decide whether ``(0.5, 1.0)`` is one array or
            two scalars; by default it is one array.
        exact: True to keep the dtypes, for a versioned table.

    Returns:
        The shapes, and the arrays by their paths.

    Raises:
        UserError: The value contains something that is not a numeric array.
    """
    arrays: Arrays = {}
    shapes = _collect(table, arrays, value, "", 0, known, partial(as_array, table, exact=exact))
    flat = isinstance(shapes, list) and len(shapes) == 1 and shapes[0] not in SEQUENCE_TAGS
    return (None if flat else shapes), arrays


# The recursive functions in this module are not nested. A nested function that calls itself forms a
# reference cycle with its closure, which keeps the arrays alive until the cycle collector runs.
def _collect(
    table: str,
    arrays: Arrays,
    value: Any,
    path: str,
    depth: int,
    known: Any,
    convert: Callable[[str, Any], Any],
) -> Any:
    """Walk the nested dicts and lists in ``value``, and add each array to ``arrays`` by its path.

    ``path`` is the path of ``value`` itself, and ``convert`` makes an array of a path and a leaf.
    Returns the same nested structure with shapes in place of the arrays.
    """
    if depth > MAX_DEPTH:
        raise UserError(f"table {table!r} expects at most {MAX_DEPTH} levels of nesting")
    if isinstance(value, Mapping):
        children = known if isinstance(known, dict) else {}
        return {
            key: _collect(
                table, arrays, item, key_path(path, key), depth + 1, children.get(key), convert
            )
            for key, item in value.items()
        }
    if _is_list(value, known):
        children = dict(enumerate(known[1:])) if isinstance(known, list) else {}
        shapes = (
            _collect(
                table,
                arrays,
                item,
                index_path(path, index),
                depth + 1,
                children.get(index),
                convert,
            )
            for index, item in enumerate(value)
        )
        return ["tuple" if isinstance(value, tuple) else "list", *shapes]
    if path in arrays:
        raise UserError(f"table {table!r} expects unique paths, but two arrays have {path!r:.80}")
    arrays[path] = convert(path, value)
    return list(arrays[path].shape)


def _is_list(value: Any, known: object) -> bool:
    """Return True if ``value`` is a sequence of separate arrays, and False if it is a single array.

    A list of numbers counts as a single array, unless it is a named tuple or ``known`` says otherwise.
    ``known`` is the table's structure at this path, or None if the table does not exist yet.
    """
    if isinstance(known, list):
        if not known or known[0] not in SEQUENCE_TAGS:
            return False
        has_length = isinstance(value, list | tuple) or getattr(value, "ndim", 0) > 0
        if has_length and len(value) == len(known) - 1:
            return True
    return isinstance(value, list | tuple) and not _is_numbers(value)


def _is_numbers(value: list[object] | tuple[object, ...]) -> bool:
    """Return True if a (nested) list contains only numbers, and so denotes a single array."""
    if not value or _is_named_tuple(value):
        return False
    kinds = (bool, int, float, np.number, np.bool_)
    return all(
        isinstance(item, kinds) or (isinstance(item, list | tuple) and _is_numbers(item))
        for item in value
    )


def to_numpy(value: object, expects: str, *, exact: bool = False) -> npt.NDArray[Any]:
    """Convert a list, or an array of any library, to NumPy; if ``exact``, with the same dtype.

    Raises:
        UserError: The conversion failed; the message starts with ``expects``.
    """
    if isinstance(value, np.ma.MaskedArray):
        raise UserError(f"{expects}, not a masked array: fill it first")
    torch: Any = sys.modules.get("torch")
    tensor: Any = getattr(torch, "Tensor", ())
    try:
        if isinstance(value, tensor):
            # numpy has no bfloat16, and rejects tensors that are on a GPU or require grad.
            if value.is_floating_point() and not exact:
                value = value.float().numpy(force=True)
            elif value.dtype == torch.bfloat16:
                value = value.view(torch.int16).numpy(force=True).view(numpy_dtype("bfloat16"))
            else:
                value = value.numpy(force=True)
        return np.asarray(value)
    except Exception as error:  # each array library raises its own type when conversion fails
        reason = next(iter(str(error).splitlines()), type(error).__name__)
        raise UserError(f"{expects}, not this {type(value).__name__}: {reason:.200}") from error


def as_array(table: str, path: str, value: object, *, exact: bool = False) -> npt.NDArray[Any]:
    """Convert the array at ``path`` of a value to NumPy; raise `UserError` unless it is numeric."""
    torch: Any = sys.modules.get("torch")
    if torch is not None and type(value) is torch.Tensor:  # most gradients, of which there are many
        tensor: Any = value
        if tensor.dtype is torch.float32:
            try:
                converted: Floats = tensor.numpy(force=True)
                return converted
            except TypeError, RuntimeError:  # `to_numpy` explains it
                pass
    prefix = f"table {table!r} expects numbers{f' for {path!r:.80}' if path else ''}"
    if isinstance(value, list | tuple) and (exact or not _is_numbers(value)):
        # NumPy rejects lists of tensors, and would round the integer in [2**60 + 1, 0.5].
        items = [as_array(table, path, item, exact=exact) for item in value]
        if exact and len({item.dtype for item in items}) > 1:
            raise UserError(
                f"{prefix} of one type in a list: convert it, or each item, to an array"
            )
        value = items
    array = to_numpy(value, prefix, exact=exact)
    is_integer = array.dtype.kind in "biu"
    # The name is slow to compute, but also matches JAX's bfloat16.
    if not is_integer and array.dtype.kind != "f" and "float" not in array.dtype.name:
        what = f"{type(value).__name__} of {array.dtype}" if array.ndim else type(value).__name__
        hint = ": convert it to a list" if isinstance(value, Iterator) else ""
        raise UserError(f"{prefix}, not {what}{hint}")
    if (
        is_integer
        and not exact
        and array.size
        and not -MAX_EXACT_INTEGER <= array.min() <= array.max() <= MAX_EXACT_INTEGER
    ):
        raise UserError(f"{prefix} that are exact in float32: integers up to {MAX_EXACT_INTEGER:,}")
    return array


def leaves_of(
    table: str, value: object, spec: TableSpec, convert: Callable[[str, Any], Any]
) -> dict[str, Any]:
    """Return what ``convert`` makes of the path and the array of each leaf in ``value``, by path.

    Raises:
        UserError: The structure or shapes differ from the table's.
    """
    arrays: dict[str, Any] = {}
    _collect(table, arrays, value, "", 0, spec.shapes, convert)
    require_shapes(table, arrays, spec)
    return arrays


def flatten(table: str, value: object, spec: TableSpec) -> Floats:
    """Convert a value to a table's flat array. A contiguous float32 array is not copied.

    Args:
        table: The table's name, for error messages.
        value: Arrays with the table's structure and shapes.
        spec: The table's specification.

    Returns:
        float32 [size].

    Raises:
        UserError: The structure or shapes differ from the table's.
        NonFinite: The value contains NaN, infinity, or a number that overflows float32.
        Rejected: The table is versioned.
    """
    if spec.is_versioned:
        raise Rejected(f"table {table!r} is versioned: call publish() to change it")
    known = spec.shapes if spec.shapes is not None else [spec.size]
    return concatenate(table, split_value(table, value, known)[1], spec)


def concatenate(table: str, arrays: Arrays, spec: TableSpec) -> Floats:
    """Concatenate a model's arrays, given by path, into the flat float32 vector of a table.

    The function raises `UserError` if their paths or shapes differ from those in ``spec``.
    """
    require_shapes(table, arrays, spec)
    with np.errstate(over="ignore"):
        if len(arrays) == 1:
            flat = np.ascontiguousarray(next(iter(arrays.values())), np.float32).reshape(-1)
        else:
            flat = aligned(spec.size)
            for path, view in views(spec, flat):
                view[...] = arrays[path]
    if not is_finite(flat):
        path = next(path for path, view in views(spec, flat) if not np.isfinite(view).all())
        raise non_finite_error(table, path)
    return flat


def non_finite_error(table: str, path: str) -> NonFinite:
    """Return the error for a value whose array at ``path`` is not finite in float32."""
    where = f" at {path!r:.80}" if path else ""
    return NonFinite(f"values for table {table!r} contain NaN or infinity{where}: not sent")


def require_shapes(table: str, arrays: Arrays, spec: TableSpec) -> None:
    """Raise `UserError` unless the arrays have the table's paths and shapes."""
    if {path: array.shape for path, array in arrays.items()} != spec.arrays:
        raise UserError(f"table {table!r} expects {_format_mismatches(arrays, spec.arrays)}")


def _format_mismatches(arrays: Arrays, expected: dict[str, Shape]) -> str:
    """Describe how the given arrays differ from those that the table expects."""
    # One unexpected array comes first. If all names have a wrong prefix, the missing ones would
    # otherwise fill the message, and hide the cause.
    unexpected = [path for path in arrays if path not in expected]
    mismatches = []
    for path in [*unexpected[:1], *expected, *unexpected[1:]]:
        given = arrays[path].shape if path in arrays else None
        if given != expected.get(path):
            mismatches.append(format_mismatch(path, expected.get(path), given))
    return join_first(mismatches, MAX_LISTED, "; ")


def format_mismatch(path: str, expected: Shape | None, given: Shape | None) -> str:
    """Say what a table expects at ``path``. A shape is None if there is no such array."""
    name = f"{path!r:.80}" if path else "an array"
    if expected is None:
        return f"no {name if path else 'single array'} of shape {list(given or ())}"
    problem = "which is missing" if given is None else f"not {[*given]}"
    return f"{name} of shape {[*expected]}, {problem}"


def views(spec: TableSpec, flat: Floats) -> Iterator[tuple[str, Floats]]:
    """Yield the path of each of a table's arrays, and the array as a view of ``flat``."""
    start = 0
    for path, shape in spec.arrays.items():
        stop = start + math.prod(shape)
        yield path, flat[start:stop].reshape(shape)
        start = stop


def unflatten(spec: TableSpec, flat: Floats) -> Any:
    """Convert a table's flat array to its original structure; the arrays are views of ``flat``."""
    return flat if spec.shapes is None else assemble(spec.shapes, dict(views(spec, flat)))


def assemble(shapes: Any, arrays: Arrays, named: NamedTuples | None = None, path: str = "") -> Any:
    """Rebuild a value from its shapes, arrays and ``named`` tuples: the inverse of `split_value`."""
    if isinstance(shapes, dict):
        return {k: assemble(item, arrays, named, key_path(path, k)) for k, item in shapes.items()}
    if shapes and isinstance(shapes[0], str):
        inner = enumerate(shapes[1:])
        items = [assemble(item, arrays, named, index_path(path, at)) for at, item in inner]
        return rebuild_sequence(shapes[0], items, named.get(path) if named else None)
    return arrays[path]


def rebuild_sequence(kind: str, items: list[Any], named_tuple: Any) -> Any:
    """Return ``items`` as a "list" or a "tuple", of the class ``named_tuple`` if one is given."""
    if kind == "list":
        return items
    return tuple(items) if named_tuple is None else named_tuple._make(items)


def named_tuples_in(value: object, path: str = "") -> NamedTuples:
    """Return the classes of the named tuples in a value that `split_value` has accepted."""
    found: dict[str, Any] = {path: type(value)} if _is_named_tuple(value) else {}
    if isinstance(value, Mapping):
        for key, item in value.items():
            found |= named_tuples_in(item, key_path(path, key))
    elif isinstance(value, list | tuple) and _is_list(value, None):
        for index, item in enumerate(value):
            found |= named_tuples_in(item, index_path(path, index))
    return found


def _is_named_tuple(value: object) -> bool:
    return isinstance(value, tuple) and hasattr(value, "_make")


def check_integer(number: Any, what: str = "step, microbatch and examples") -> int:
    """Convert a step, version, index or count, which may be a numpy integer, to an int.

    Raises:
        UserError: The number is not an integer, is negative, or is too large to be sent.
    """
    with contextlib.suppress(TypeError):
        integer = operator.index(number)
        if 0 <= integer <= MAX_COUNT:
            return integer
    raise UserError(f"{what} must be integers from 0 to 2**53, not {number!r:.50}")


def check_number(
    name: str, number: Any, low: float = -FLOAT32_MAX, high: float = FLOAT32_MAX
) -> float:
    """Convert the argument ``name``, which may be a numpy or JAX scalar, to a float.

    Raises:
        UserError: The argument is not a number from ``low`` to ``high``.
    """
    value = number if type(number) is float else to_scalar(number)
    if not isinstance(value, (int, float)) or not low <= value <= high:
        raise UserError(
            f"{name} must be a finite number from {low:g} to {high:g}, not {number!r:.50}"
        )
    return float(value)


def check_path(name: str, path: object) -> Path:
    """Convert the argument ``name`` to a local path, and expand a leading ``~``.

    Raises:
        UserError: The argument is not a local path. The message does not quote it, because a caller may
            have passed a credential in place of its file's name.
    """
    if not isinstance(path, str | os.PathLike):
        raise UserError(f"{name} must be one path, not {type(path).__name__}")
    text = os.fsdecode(path)
    if "\n" in text or "PRIVATE KEY-----" in text:
        raise UserError(f"{name} must be the path of a file, not its content")
    if "://" in text:
        raise UserError(f"{name} must be a local path, not a URL")
    try:
        return expand_path(text)
    except ValueError as error:
        raise UserError(f"{name}: {error}") from None
