"""Infers a column's type from all of its values, while converting them batch by batch."""

from __future__ import annotations

from typing import Literal

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from nodes.builtin.data.readers.tabular import cells
from nodes.builtin.data.readers.tabular.nested import IMAGE_FIELDS

Kind = Literal["number", "boolean", "date", "text"]

FLOAT32_MAX = float(np.finfo(np.float32).max)
DAY_OF_TIMES = int(np.datetime64("1900-01-01", "us").astype(np.int64))
"""The date that `strptime` gives a time of day, in microseconds since 1970."""
SAMPLE_VALUES = 200
"""The number of distinct strings from which a column's kind is guessed."""
FEW_VALUES = 20
"""A column with words and up to this many distinct numbers holds categories, as in 0, 1, 2, 3+."""
MAX_WORD_FRACTION = 0.1
"""If a smaller fraction of a column's distinct values are not numbers or dates, those are errors."""
DECISIVE_ROWS = 10_000
"""The number of rows after which a column that looks like text is taken to be text."""
MAX_WORDS = 100_000
MAX_REMEMBERED = 500
"""The number of distinct values that are kept per column, to count them across small batches."""
_INTEGER_LIST = pa.list_(pa.int64())
_WIDER_LISTS = [{_INTEGER_LIST, pa.list_(item)} for item in (pa.float64(), pa.string())]


class UnsupportedType(Exception):
    """A column has values that no feature can be made from. The argument describes them."""


class ColumnConverter:
    """Converts a column to int64, float64, bool, timestamp[us], string, binary, list or map values.

    The kind of a column of strings is guessed from its first batch. Later values can refute the
    guess; the strings that were already converted are then lost, and the column is `stale`.

    Args:
        kind: The kind that the column must have, or None to infer it.
        date_format: The format of its dates, or None to infer it.
        lossless: Reject nothing, and keep a column as text unless it converts without loss.
        infer: If False, strings are text unless ``kind`` says otherwise.

    Attributes:
        stale: True if the column must be converted again from its first row, after `restart`.
        type: The type to which all batches so far can be cast.
    """

    def __init__(
        self, kind: Kind | None, date_format: str | None, *, lossless: bool, infer: bool
    ) -> None:
        self.kind = kind
        self.date_format = date_format
        self._required = kind is not None
        self._ambiguous = date_format is None
        self._lossless = lossless
        self._infer = infer
        self.restart()

    def restart(self) -> None:
        """Forget the values, but not what was learned from them."""
        self.stale = False
        self.type = pa.null()
        self._rows = 0
        self._lossy = False
        self._plain = True
        self._words: set[str] = set()
        self._remembered = pa.array([], pa.float64())
        self._distinct = 0

    @property
    def ambiguous(self) -> bool:
        """True if no date has shown whether the day or the month comes first."""
        return self.kind == "date" and self._ambiguous and self._swapped() is not None

    @property
    def needs_strings(self) -> bool:
        """False if a reader may parse the column's numbers itself."""
        return self._lossless or self.kind not in (None, "number")

    @property
    def final_type(self) -> pa.DataType:
        """The column's type; float64 if it has no values and no required kind."""
        if self.kind == "text":
            return pa.string()
        if not pa.types.is_null(self.type):
            return self.type
        return cells.TIMESTAMP if self.kind == "date" else pa.float64()

    def convert(self, values: pa.Array) -> tuple[pa.Array, pa.Array | None]:
        """Convert the next batch.

        Returns:
            The values, with nulls for missing ones, and a mask of the invalid values or None.

        Raises:
            UnsupportedType: The column's type is not supported, or differs between batches.
        """
        values = simplify(values)
        invalid = None
        if values.null_count == len(values):
            values = pa.nulls(len(values))
        elif pa.types.is_string(values.type):
            values, invalid = self._parse(values)
        elif self.kind == "text":
            values = _format(values)
        elif _is_supported(values.type):
            self._lossy = True
            if pa.types.is_floating(values.type) and self.kind in (None, "number"):
                self.kind = "number"  # strings may follow
                if self._rows < DECISIVE_ROWS:
                    self._count_distinct(values[:MAX_REMEMBERED])
        elif not self._lossless:
            raise UnsupportedType(str(values.type))
        self._rows += len(values)
        self._widen(values.type)
        if pa.types.is_floating(values.type):
            values = cells.null_where(pc.is_nan(values), values)
        if not self._lossless and (large := _beyond_float32(values)) is not None:
            invalid = large if invalid is None else pc.or_(invalid, large)
        return values, invalid

    def finish(self) -> None:
        """Decide, after the last batch, whether the values that did not parse are errors."""
        if self._is_text():
            self._become_text()

    def describe(self, value: object) -> str:
        """Return why a value that `convert` marked is invalid, as in "is 'x', not a number"."""
        if not isinstance(value, str):
            verb = "has a value that is" if isinstance(value, list) else f"is {value},"
            return f"{verb} not a finite float32"
        if self.kind != "date" and (number := cells.parse_number(value)) is not None:
            return f"is {number}, not a finite float32"
        return f"is {value.strip()!r:.60}, not a {self.kind}"

    def _parse(self, strings: pa.Array) -> tuple[pa.Array, pa.Array | None]:
        if self.kind is None:
            self._guess(strings)
        if self.kind == "number" and self._lossless and cells.has_codes(strings):
            self._become_text()
        if self.kind == "text":
            return cells.normalize_text(strings), None
        values, invalid = self._parse_kind(strings)
        if not self._required and cells.loses_digits(strings, values):
            self._become_text()  # the pipeline can still read it as numbers
            return cells.normalize_text(strings), None
        if not self._required and (invalid is not None or self._rows < DECISIVE_ROWS):
            self._count_distinct(values if invalid is not None else values[:MAX_REMEMBERED])
        if invalid is not None and not self._required and len(self._words) < MAX_WORDS:
            self._words.update(pc.unique(strings.filter(invalid)).to_pylist())
            if self._rows + len(strings) >= DECISIVE_ROWS and self._is_text():
                self._become_text()
                return cells.normalize_text(strings), None
        self._lossy = True
        return values, invalid

    def _parse_kind(self, strings: pa.Array) -> tuple[pa.Array, pa.Array | None]:
        """Parse strings as the current kind; return them and a mask of those that did not parse."""
        integers = not pa.types.is_floating(self.type)
        if self.kind == "number" and self._plain:
            if (values := cells.cast_numbers(strings, integers=integers)) is not None:
                return values, None
            self._plain = False
        present = cells.without_missing(strings)
        if present.null_count == len(present):
            return pa.nulls(len(present)), None
        if self.kind == "date":
            values = self._parse_dates(present)
        elif self.kind == "boolean":
            values = cells.parse_booleans(present)
        elif (values := cells.cast_numbers(present, integers=integers)) is None:
            values = cells.parse_numbers(present, integers=integers)
            if self._required:
                values = pc.coalesce(values, cells.parse_booleans(present).cast(values.type))
        if values.null_count == present.null_count:
            return values, None
        return values, pc.and_(values.is_null(), present.is_valid())

    def _parse_dates(self, strings: pa.Array) -> pa.Array:
        if self.date_format is None:
            self.date_format = next(iter(cells.find_date_formats(_sample(strings))), cells.ISO)
        dates = cells.parse_dates(strings, self.date_format)
        swapped = self._swapped()
        if swapped is not None and self._ambiguous:
            others = cells.parse_dates(strings, swapped)
            self._ambiguous = others.null_count == dates.null_count
            if others.null_count < dates.null_count:
                self.date_format, self.stale = swapped, self._lossy
                return others
        return dates

    def _swapped(self) -> str | None:
        return cells.swap_day_and_month(self.date_format or "")

    def _guess(self, strings: pa.Array) -> None:
        if not self._infer:
            self._become_text()
            return
        if not strings.null_count and _are_plain_numbers(strings[:SAMPLE_VALUES]):
            self.kind = "number"
            return
        sample = _sample(strings)
        if not len(sample):
            return
        if 2 * cells.parse_numbers(sample).null_count < len(sample):
            self.kind = "number"
        elif not cells.parse_booleans(sample).null_count:
            self.kind = "boolean"
        elif formats := cells.find_date_formats(sample):
            self.kind, self.date_format = "date", formats[0]
        else:
            self._become_text()

    def _count_distinct(self, values: pa.Array) -> None:
        """Update the estimate of the number of distinct values that parsed."""
        found = pc.unique(values.drop_null())
        if pa.types.is_timestamp(found.type):
            found = found.cast(pa.int64())
        found = found.cast(pa.float64(), safe=False)
        known = pc.unique(pa.concat_arrays([self._remembered, found]))
        self._remembered = pa.concat_arrays([known[:MAX_REMEMBERED]])  # a slice would keep it all
        self._distinct = max(self._distinct, len(known))
        if 2 * len(found) > len(values) > MAX_REMEMBERED:  # continuous, so it grows with the rows
            self._distinct = max(
                self._distinct, len(found) + self._rows * len(found) // len(values)
            )

    def _is_text(self) -> bool:
        """Return True if the strings that did not parse are too many to be mistakes."""
        if not self._words or self.kind == "text":
            return False
        if self._lossless or self.kind == "boolean":
            return True
        distinct, words = self._distinct, len(self._words)
        few = distinct <= FEW_VALUES and self.kind == "number"
        return few or words >= MAX_WORD_FRACTION * (distinct + words)

    def _become_text(self) -> None:
        self.kind, self.stale = "text", self.stale or self._lossy

    def _widen(self, other: pa.DataType) -> None:
        if self.kind == "text" or pa.types.is_null(other) or other == self.type:
            return
        if pa.types.is_null(self.type):
            self.type = other
        elif {self.type, other} <= {pa.int64(), pa.float64(), pa.bool_()}:
            self.type = pa.float64()
        elif (types := {self.type, other}) in _WIDER_LISTS:
            (self.type,) = types - {_INTEGER_LIST}
        else:
            raise UnsupportedType(f"both {self.type} and {other}")


def _are_plain_numbers(strings: pa.Array) -> bool:
    """A shortcut for the usual column, which matters in tables with thousands of them."""
    numbers = cells.cast_numbers(strings, integers=False)
    return numbers is not None and bool(np.isfinite(numbers.to_numpy()).all())


def _sample(strings: pa.Array) -> pa.Array:
    """Return the first distinct strings that are not missing values."""
    sample = pc.unique(cells.without_missing(strings[:DECISIVE_ROWS])).drop_null()
    if not len(sample):
        sample = pc.unique(cells.without_missing(strings)).drop_null()
    return sample[:SAMPLE_VALUES]


def simplify(values: pa.Array) -> pa.Array:
    """Cast values to the one type of their family."""
    if pa.types.is_dictionary(values.type):
        values = values.dictionary.cast(_simple_type(values.type.value_type), safe=False).take(
            values.indices
        )
    if pa.types.is_struct(values.type) and {f.name for f in values.type} == IMAGE_FIELDS:
        values = pc.struct_field(values, "bytes")
    kind = values.type
    if pa.types.is_uint64(kind) and (pc.max(values).as_py() or 0) >= 1 << 63:
        return values.cast(pa.string())
    is_list = isinstance(kind, pa.ListType | pa.LargeListType | pa.FixedSizeListType)
    unsigned = is_list and pa.types.is_uint64(kind.value_type)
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
        return cells.TIMESTAMP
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
    return kind in (pa.int64(), pa.float64(), pa.bool_(), cells.TIMESTAMP, pa.large_binary())


def _format(values: pa.Array) -> pa.Array:
    """Return typed values as the text that a CSV file from pandas would have."""
    kind = values.type
    if pa.types.is_boolean(kind):
        return pc.if_else(values, "True", "False")
    if pa.types.is_nested(kind) or kind == pa.large_binary() or not _is_supported(kind):
        raise UnsupportedType(str(kind))
    if pa.types.is_timestamp(kind):
        return pc.replace_substring_regex(values.cast(pa.string()), r"( 00:00:00)?\.0+$", "")
    if not pa.types.is_floating(kind):
        return values.cast(pa.string())
    values = cells.null_where(pc.is_nan(values), values)
    exact = pc.less(pc.abs(values), float(cells.MAX_EXACT_INTEGER))  # else not to pass for an id
    whole = pc.and_(pc.equal(values, pc.floor(values)), exact)
    integers = pc.if_else(whole, values, 0.0).cast(pa.int64(), safe=False)
    return pc.if_else(whole, integers.cast(pa.string()), values.cast(pa.string()))


def _beyond_float32(values: pa.Array) -> pa.Array | None:
    """Return a mask of the rows with a number that is infinite as a float32, or None."""
    is_list = pa.types.is_list(values.type)
    numbers = values.flatten() if is_list else values
    if not pa.types.is_floating(numbers.type):
        return None
    large = np.abs(numbers.to_numpy(zero_copy_only=False)) > FLOAT32_MAX
    if not large.any():
        return None
    if not is_list:
        return pa.array(large)
    mask = np.zeros(len(values), np.bool_)
    mask[pc.list_parent_indices(values).filter(large).to_numpy()] = True
    return pa.array(mask)
