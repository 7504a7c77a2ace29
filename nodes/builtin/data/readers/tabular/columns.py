"""Converts the many Arrow column types of input data to a few canonical types, without parsing text."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from nodes.builtin.data.column_names import normal_form
from nodes.builtin.data.images.file_types import is_image, is_video
from nodes.builtin.data.readers.tabular import cells
from nodes.builtin.data.readers.tabular.nested import IMAGE_FIELDS, is_list

DAY_OF_TIMES = int(np.datetime64("1900-01-01", "us").astype(np.int64))
"""The date that `strptime` gives a time of day, in microseconds since 1970."""
_SCALARS = {pa.int64(), pa.float64(), pa.bool_(), cells.TIMESTAMP, cells.INSTANT, pa.string()}
_INTEGER_LIST = pa.list_(pa.int64())
_WIDER_LISTS = [{_INTEGER_LIST, pa.list_(item)} for item in (pa.float64(), pa.string())]
_MAY_COMPOSE = r"\x{a0}|[^\x00-\x{2ff}]"
"""Matches the characters that `normal_form` may change."""


class UnsupportedType(Exception):
    """A column has values that no feature can be made from. The argument describes them."""


def normalize(values: pa.Array, *, text: bool, any_type: bool) -> pa.Array:
    """Convert a batch of a column to a type that `ParsedRows` stores; missing values become null.

    Args:
        values: The batch, as a reader yields it.
        text: Convert values of any scalar type to strings.
        any_type: Keep values of an unsupported type instead of rejecting them.

    Raises:
        UnsupportedType: The values have a type that no feature can be made from.
    """
    values = simplify(values)
    kind = values.type
    if values.null_count == len(values):
        return pa.nulls(len(values))
    if kind in _SCALARS and text:
        return cells.to_text(values)
    if text or not (any_type or _is_supported(kind)):
        raise UnsupportedType(str(kind))
    if pa.types.is_floating(kind):
        return cells.null_where(pc.is_nan(values), values)
    return cells.strip(values) if pa.types.is_string(kind) else values


def compose(values: pa.Array) -> pa.Array:
    """Convert strings, also in lists, to their `normal_form`."""
    if values.type == pa.list_(pa.string()):
        if not cells.any_match(values.flatten(), _MAY_COMPOSE):
            return values
        rows = values.to_pylist()
        return pa.array(
            [row and [one and _compose(one) for one in row] for row in rows], values.type
        )
    if not pa.types.is_string(values.type) or pc.all(pc.string_is_ascii(values)).as_py():
        return values
    found = pc.match_substring_regex(values, _MAY_COMPOSE).fill_null(False)
    composed = pa.array(map(_compose, values.filter(found).to_pylist()), pa.string())
    return pc.replace_with_mask(values, found, composed)


def _compose(text: str) -> str:
    composed = normal_form(text)
    # A file is found only by its exact name.
    return text if composed == text or is_image(text) or is_video(text) else composed


def spell(values: pa.Array) -> pa.Array:
    """Convert values of any type to strings, without rounding them or changing their kind."""
    kind = values.type
    if pa.types.is_timestamp(kind) or pa.types.is_floating(kind) or pa.types.is_decimal(kind):
        return values.cast(pa.string())  # Python's types have other precisions
    return pa.array([None if one is None else str(one) for one in values.to_pylist()], pa.string())


def common_type(one: pa.DataType, other: pa.DataType) -> pa.DataType:
    """Return the type to which two batches of a column can both be cast.

    Raises:
        UnsupportedType: There is no such type.
    """
    types = {one, other} - {pa.null()}
    if len(types) < 2:
        return next(iter(types), one)
    if types <= {pa.int64(), pa.float64(), pa.bool_()}:
        return pa.float64()
    if types == {cells.TIMESTAMP, cells.INSTANT}:
        return cells.INSTANT
    if pa.string() in types and types <= _SCALARS:
        return pa.string()
    if types in _WIDER_LISTS:
        return (types - {_INTEGER_LIST}).pop()
    raise UnsupportedType(f"both {one} and {other}")


def simplify(values: pa.Array) -> pa.Array:
    """Cast values to the canonical type of their kind, such as int64 for all integer types."""
    if pa.types.is_dictionary(values.type):
        values = values.dictionary.cast(_simple_type(values.type.value_type), safe=False).take(
            values.indices
        )
    if pa.types.is_struct(values.type) and {f.name for f in values.type} == IMAGE_FIELDS:
        values = pc.struct_field(values, "bytes")
    kind = values.type
    if pa.types.is_uint64(kind) and (pc.max(values).as_py() or 0) >= 1 << 63:
        return values.cast(pa.string())
    unsigned = is_list(kind) and pa.types.is_uint64(kind.value_type)
    if unsigned and (pc.max(values.flatten()).as_py() or 0) >= 1 << 63:
        return values.cast(pa.list_(pa.string()))
    if pa.types.is_decimal(kind):  # through text, which rounds correctly
        return cells.cast_numbers(values.cast(pa.string()), integers=True)
    if pa.types.is_duration(kind):
        ticks = values.cast(pa.duration("us"), safe=False).cast(pa.int64())
        return pc.divide(ticks.cast(pa.float64(), safe=False), 1e6)
    if pa.types.is_time(kind):
        ticks = values.cast(pa.time64("us"), safe=False).cast(pa.int64())
        return pc.add(ticks, DAY_OF_TIMES).cast(cells.TIMESTAMP)
    simple = _simple_type(kind)
    return values if simple == kind else values.cast(simple, safe=False)


def cast_dictionaries(
    column: pa.ChunkedArray, convert: Callable[[pa.DictionaryType], pa.DataType]
) -> pa.ChunkedArray:
    """Cast each dictionary-encoded part of a column to the type that ``convert`` returns for it.

    That includes the parts within lists and structs.
    """

    def replace(kind: pa.DataType) -> pa.DataType:
        if pa.types.is_struct(kind):
            return pa.struct([field.with_type(replace(field.type)) for field in kind])
        if is_list(kind):
            item = replace(kind.value_type)
            return kind if item == kind.value_type else pa.large_list(item)
        return convert(kind) if pa.types.is_dictionary(kind) else kind

    kind = replace(column.type)
    return column if kind == column.type else column.cast(kind)


def _simple_type(kind: pa.DataType) -> pa.DataType:
    types = pa.types
    if types.is_integer(kind):
        return pa.int64()
    if types.is_floating(kind):
        return pa.float64()
    if types.is_large_string(kind) or types.is_string_view(kind):
        return pa.string()
    if types.is_binary(kind) or types.is_binary_view(kind):
        return pa.large_binary()
    if types.is_timestamp(kind) or types.is_date(kind):
        return cells.INSTANT if getattr(kind, "tz", None) else cells.TIMESTAMP
    if types.is_list(kind) or types.is_large_list(kind) or types.is_fixed_size_list(kind):
        item = kind.value_type
        if types.is_decimal(item) or types.is_boolean(item):
            return pa.list_(pa.float64())
        return pa.list_(_simple_type(item.value_type if types.is_dictionary(item) else item))
    return kind


def _is_supported(kind: pa.DataType) -> bool:
    if pa.types.is_list(kind):
        return kind.value_type in (pa.int64(), pa.float64(), pa.string())
    if pa.types.is_map(kind):
        return bool(pa.types.is_integer(kind.key_type) and pa.types.is_floating(kind.item_type))
    return kind in (*_SCALARS, pa.large_binary())
