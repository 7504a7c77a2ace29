"""Reads Arrow columns as the types that a pipeline expects, however a source happened to type them."""

from __future__ import annotations

from typing import Annotated, Literal

import duckdb
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pydantic import Field

from nodes.builtin.data.encoded import FLOAT32_MAX, Mask, offsets
from nodes.builtin.data.pipeline.hashing import MISSING_ID, string_ids
from nodes.builtin.data.pipeline.values import (
    Images,
    InputKind,
    Ints,
    Ragged,
    Strings,
    Tokens,
    Value,
    ValueCounts,
    positions,
)
from nodes.builtin.data.readers.tabular import cells
from nodes.errors import DataError
from paramserver.base import Doubles
from paramserver.config import Section

MAX_QUOTED_LENGTH = 60
MAX_UNIX_SECONDS = 1e11
"""The Unix time of the year 5138. A larger number is in a smaller unit, or is no time."""
_ROUNDED_INTEGER = r"^-?[1-9](\.\d+)?[eE]\+1[5-9]$"
"""Matches a large integer that pandas or a spreadsheet has written as a float, such as 1.2e+18.

The plus sign is required, so that a hexadecimal id such as 1e18 does not match.
"""


class Input(Section):
    """A source column that a pipeline reads.

    Attributes:
        name: The column's name.
        kind: The type that it is read as.
        decimal: The decimal separator if numbers are formatted, as in "$1,200.50".
        unit: A suffix that follows numbers, such as "kg".
        format: The `strptime` format of dates that are text, or `cells.UNIX` for numbers.
        time_unit: The unit of Unix times.
        path: For images, the file that a cell names, with `{}` for the cell. The caller replaces cells
            by such paths, since only the caller knows where the data is.
        numeric: True if the categories or ids were numbers in training, so that "02134" and 2134 are
            the same value.
        invalid: Whether a cell of another type is an error or counts as missing.
        complete: True if training had no missing value, and no step would report one.
        zones: The time zones of the dates in training, as `find_zones` names them.
    """

    name: str
    kind: InputKind
    decimal: cells.Decimal | None = None
    unit: Annotated[str, Field(max_length=16)] = ""
    format: Annotated[str, Field(max_length=64)] = cells.ISO
    time_unit: cells.TimeUnit = "seconds"
    path: Annotated[str, Field(max_length=4096)] = "{}"
    numeric: bool = False
    invalid: Literal["error", "missing"] = "error"
    complete: bool = False
    zones: tuple[str, ...] = ()

    @property
    def is_plain_number(self) -> bool:
        """True if the column's numbers are written without thousands separators or units."""
        return self.kind == "number" and self.decimal is None and not self.unit

    @property
    def is_unix_time(self) -> bool:
        """True if the column's dates are written as numbers."""
        return self.kind == "date" and self.format == cells.UNIX

    def read(self, array: pa.Array | pa.ChunkedArray, report: ValueCounts) -> Value:
        """Convert a column to the values of `kind`.

        Raises:
            CellError: Cells are not of this type, and ``report`` is strict.
            DataError: The column's Arrow type cannot hold such values.
        """
        value = self._read(plain_array(array), report)
        if self.complete:
            report.count("missing", self.name, count_missing(value))
        return value

    def _read(self, array: pa.Array, report: ValueCounts) -> Value:
        try:
            if self.numeric and is_string(array.type):
                array = self._read_codes(array, report)
            match self.kind:
                case "number":
                    return self._read_numbers(array, report)
                case "date":
                    return self._read_dates(array, report)
                case "category" | "text":
                    return read_strings(array)
                case "id":
                    return self.read_ids(array, report)
                case "tokens":
                    return self._read_tokens(array, report)
                case "image":
                    return _read_images(array)
                case "list" | "sparse":
                    return self._read_entries(array, report)
        except pa.ArrowException, TypeError:
            raise DataError(
                f"column {self.name!r} has the type {array.type}, which cannot be read as {self.kind}"
            ) from None

    def read_ids(self, array: pa.Array, report: ValueCounts) -> Ragged:
        """Convert each cell of a column to a 64-bit id for a sparse model.

        An integer is its own id, and any other value is converted by `string_ids`. Invalid cells are
        passed to ``report``.
        """
        if pa.types.is_integer(array.type):
            return Ragged.single(
                array.cast(pa.int64(), safe=False).fill_null(MISSING_ID).to_numpy()
            )
        self._check_exact(array, np.arange(len(array)), report)
        return self.ids_of(read_strings(array), report)

    def ids_of(self, strings: Strings, report: ValueCounts) -> Ragged:
        """Convert each string to a 64-bit id for a sparse model.

        A string such as "1.2e+18" is passed to ``report`` as invalid, because it is an id that has lost
        digits.
        """
        if cells.contains(strings.dictionary, "+"):
            rounded = cells.matches(strings.dictionary, _ROUNDED_INTEGER)[strings.codes]
            if rounded.any():
                cell = strings.dictionary[strings.codes[rounded.argmax()]].as_py()
                report.reject(self.name, np.flatnonzero(rounded), _lost_digits(cell))
        return Ragged.single(string_ids(strings.dictionary)[strings.codes])

    def _read_tokens(self, array: pa.Array, report: ValueCounts) -> Tokens:
        lengths, items = _flatten(array)
        rows = np.repeat(np.arange(len(array)), lengths)
        self._check_exact(items, rows, report)
        strings = read_strings(items)
        present = ~strings.missing
        return Tokens(
            len(array), rows[present], Strings(strings.codes[present], strings.dictionary)
        )

    def _check_exact(self, ids: pa.Array, rows: Ints, report: ValueCounts) -> None:
        """Reject the rows whose id is a float that is too large to represent an integer exactly.

        Different ids may have been rounded to the same float, and could no longer be told apart.
        """
        if pa.types.is_floating(ids.type):
            values = cells.to_doubles(ids)
            rounded = np.abs(values) >= cells.MAX_EXACT_INTEGER
            if rounded.any():
                problem = _lost_digits(values[rounded.argmax()])
                report.reject(self.name, np.unique(rows[rounded]), problem)

    def _read_codes(self, strings: pa.Array, report: ValueCounts) -> pa.Array:
        """Parse strings that are numeric category codes, such as product numbers, without rounding.

        If any code has too many digits to be parsed exactly, all codes are returned as strings. Ids
        have no vocabulary, so a word among them is one more id. A code never depends on the other
        rows: "007" is still 7 beside "u3" or a long code, and a long code loses its leading zeros too.
        """
        numbers = cells.exact_numbers(strings)
        if numbers is not None:
            return numbers
        if self.kind != "id":
            self._read_numbers(strings, report)  # this rejects words
        codes = cells.without_missing(strings).cast(pa.string())
        codes = pc.replace_substring_regex(codes, r"^(?:\+|(-))?0*(\d+)$", r"\1\2")
        parsed = cells.parse_numbers(codes)
        is_exact = np.abs(parsed) < cells.MAX_EXACT_INTEGER
        return pc.if_else(is_exact, cells.to_text(pa.array(parsed)), codes)

    def _read_numbers(self, array: pa.Array, report: ValueCounts) -> Doubles:
        if is_string(array.type) and self.is_plain_number:
            numbers = cells.cast_numbers(array, integers=False)  # much faster than what follows
            array = array if numbers is None else numbers
        if is_string(array.type):
            # `read_strings` would turn "8.000" into "8".
            strings = Strings.encode(cells.strip(array))
            parsed = cells.parse_numbers(strings.dictionary, self.decimal, self.unit)
            values = self._expand(parsed, strings, "a number", report)
        elif pa.types.is_duration(array.type):
            values = cells.to_seconds(array)
        else:
            values = cells.to_doubles(array)
        huge = np.abs(values) > FLOAT32_MAX
        if np.count_nonzero(huge):
            self._reject(huge, f"{values[huge.argmax()]}", "a finite float32", report)
            values = np.where(huge, np.nan, values)
        return values

    def _read_dates(self, array: pa.Array, report: ValueCounts) -> Doubles:
        if is_moment(array.type):
            return self._check_zones(array, cells.to_seconds(array), report)
        if self.is_unix_time:
            return self._read_unix_times(array, report)
        return self._parse_dates(array, self.format, f"a date of the form {self.format}", report)

    def _parse_dates(
        self, array: pa.Array, day: str, expected: str, report: ValueCounts
    ) -> Doubles:
        strings = read_strings(array)
        try:
            parsed = cells.to_seconds(cells.parse_dates(strings.dictionary, day))
        except duckdb.Error:
            raise DataError(f"column {self.name!r}: invalid date format {day!r}") from None
        return self._check_zones(array, self._expand(parsed, strings, expected, report), report)

    def _read_unix_times(self, array: pa.Array, report: ValueCounts) -> Doubles:
        """Convert numbers in `time_unit` to whole seconds. Dates in ISO 8601 are accepted too."""
        expected = f"a time in {self.time_unit} since 1970"
        numbers = cells.cast_numbers(array, integers=False) if is_string(array.type) else array
        ticks = (
            cells.parse_numbers(cells.strip(array))
            if numbers is None
            else cells.to_doubles(numbers)
        )
        seconds = np.floor(ticks / cells.TICKS[self.time_unit])
        far = np.abs(seconds) >= MAX_UNIX_SECONDS
        if far.any():
            self._reject(far, f"{ticks[far.argmax()]:.0f}", expected, report)
            seconds[far] = np.nan
        if numbers is None:
            others = cells.null_where(pa.array(~np.isnan(ticks)), array)
            seconds = np.fmax(seconds, self._parse_dates(others, cells.ISO, expected, report))
        return seconds

    def _check_zones(self, dates: pa.Array, seconds: Doubles, report: ValueCounts) -> Doubles:
        """Count in ``report`` the dates whose time zone is new, and return ``seconds`` unchanged.

        Their hour and weekday in UTC may stand for another local time than they did in training.
        """
        if self.zones:
            zones = find_zones(dates)
            accepted = list(self.zones)
            if any(self.zones):
                accepted.append(cells.ANY_ZONE)
            known = pc.is_in(zones, pa.array(accepted))
            if cells.ANY_ZONE in self.zones:
                known = pc.or_(known, pc.not_equal(zones, ""))
            other = ~cells.to_mask(known) & ~np.isnan(seconds)
            if other.any():
                example = quote(dates.slice(other.argmax(), 1).cast(pa.string())[0].as_py())
                report.count("time zone", self.name, int(other.sum()), example)
        return seconds

    def _expand(
        self, parsed: Doubles, strings: Strings, expected: str, report: ValueCounts
    ) -> Doubles:
        """Return each row's number, given the number ``parsed`` from each string of the dictionary.

        ``strings`` is dictionary-encoded. Rows whose string is not missing but could not be parsed
        are rejected as invalid.
        """
        if np.isnan(parsed).any():
            bad = (np.isnan(parsed) & ~cells.missing_tokens(strings.dictionary))[strings.codes]
            if bad.any():
                cell = strings.dictionary[strings.codes[bad.argmax()]].as_py()
                self._reject(bad, quote(cell), expected, report)
        return parsed[strings.codes]

    def _reject(self, bad: Mask, cell: str, expected: str, report: ValueCounts) -> None:
        if self.invalid == "missing":
            report.count("invalid", self.name, int(bad.sum()), cell)
        else:
            report.reject(self.name, np.flatnonzero(bad), f"is {cell}, not {expected}")

    def _read_entries(self, array: pa.Array, report: ValueCounts) -> Ragged:
        if self.kind == "list" or array.null_count == len(array):
            lengths, items = _flatten(array)
            entries = Ragged(offsets(lengths), positions(lengths), cells.to_doubles(items))
        else:
            if not is_sparse(array.type):
                raise TypeError
            pair = pa.struct([array.type.key_field, array.type.item_field])
            lengths, items = _flatten(array.cast(pa.list_(pair)))
            indices, values = items.flatten()
            entries = Ragged(
                offsets(lengths),
                indices.cast(pa.int64(), safe=False).to_numpy(),
                cells.to_doubles(values),
            )
        huge = np.abs(entries.values) > FLOAT32_MAX
        if huge.any():
            problem = f"contains {entries.values[huge.argmax()]}, not a finite float32"
            report.reject(self.name, np.unique(entries.rows[huge]), problem)
            return Ragged(entries.indptr, entries.indices, np.where(huge, np.nan, entries.values))
        return entries


def find_zones(dates: pa.Array) -> pa.Array:
    """Return the time zone of each cell in a column of dates; see `cells.time_zones`."""
    if is_string(dates.type):
        return cells.time_zones(pc.utf8_trim_whitespace(dates.cast(pa.string())))
    return pa.repeat(cells.ANY_ZONE if getattr(dates.type, "tz", None) else "", len(dates))


def count_missing(value: Value) -> int:
    """Return the number of missing numbers, dates or strings in a column."""
    if isinstance(value, Strings):
        return int(value.missing.sum()) if value.dictionary.null_count else 0
    return int(np.isnan(value).sum()) if isinstance(value, np.ndarray) else 0


def _lost_digits(cell: object) -> str:
    return (
        f"has the id {cell}, which has lost digits as a float (strings and integers keep them; in "
        "pandas, use the type Int64)"
    )


def quote(cell: str) -> str:
    """Quote a cell for a message, abbreviating a long one."""
    return repr(cell if len(cell) <= MAX_QUOTED_LENGTH else f"{cell[:MAX_QUOTED_LENGTH]}...")


def plain_array(array: pa.Array | pa.ChunkedArray) -> pa.Array:
    """Return a column as one array without dictionary encoding or string views."""
    if isinstance(array, pa.ChunkedArray):
        array = array.chunk(0) if array.num_chunks == 1 else array.combine_chunks()
    if pa.types.is_dictionary(array.type):
        array = plain_array(array.dictionary).take(array.indices)
    return array.cast(pa.string()) if pa.types.is_string_view(array.type) else array


def is_string(kind: pa.DataType) -> bool:
    """Return True for Arrow's string types."""
    return kind in (pa.string(), pa.large_string(), pa.string_view())


def is_binary(kind: pa.DataType) -> bool:
    """Return True for Arrow's types of byte strings."""
    return kind in (pa.binary(), pa.large_binary(), pa.binary_view())


def is_moment(kind: pa.DataType) -> bool:
    """Return True for Arrow's timestamp, date and time types."""
    return bool(pa.types.is_timestamp(kind) or pa.types.is_date(kind) or pa.types.is_time(kind))


def is_sparse(kind: pa.DataType) -> bool:
    """Return True for the Arrow type of sparse rows: a map from integer indices to values."""
    return bool(pa.types.is_map(kind) and pa.types.is_integer(kind.key_type))


def read_strings(array: pa.Array) -> Strings:
    """Read any scalar column as strings that are the same in every file format.

    Strings are trimmed, "" is missing, 3.0 and "3.0" are "3", and True and "TRUE" are "true".
    """
    if pa.types.is_null(array.type):
        array = array.cast(pa.string())
    elif pa.types.is_floating(array.type):
        array = array.cast(pa.float64())
    encoded = pc.dictionary_encode(array, null_encoding="encode")
    texts = cells.to_text(encoded.dictionary)
    booleans = cells.parse_booleans(texts).cast(pa.string())
    return Strings(encoded.indices.to_numpy(), pc.coalesce(booleans, texts))


def _flatten(array: pa.Array) -> tuple[np.typing.NDArray[np.int64], pa.Array]:
    """Return the length of each list, 0 if it is null, and the concatenated items."""
    if array.null_count == len(array):  # such a column may have any type
        return np.zeros(len(array), np.int64), pa.array([], pa.float64())
    lengths = pc.list_value_length(array).fill_null(0).to_numpy().astype(np.int64)
    return lengths, plain_array(pc.list_flatten(array))


def _read_images(array: pa.Array) -> Images:
    if not (is_string(array.type) or is_binary(array.type) or array.null_count == len(array)):
        raise TypeError
    return Images([source or None for source in array.to_pylist()])
