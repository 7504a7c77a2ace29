"""Parses the files of tabular data once, stores the rows for rereading, and counts skipped rows."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Self

import numpy as np
import pyarrow as pa

from nodes.builtin.data.column_names import fold
from nodes.builtin.data.config import drop_columns_option
from nodes.builtin.data.readers.tabular.columns import (
    UnsupportedType,
    common_type,
    compose,
    normalize,
    simplify,
    spell,
)
from nodes.builtin.data.readers.tabular.database import FETCH_ROWS
from nodes.builtin.data.readers.tabular.decimal_commas import DecimalCommas
from nodes.builtin.data.readers.tabular.parts import PartReader, ReadOptions
from nodes.builtin.data.readers.tabular.separators import Separators, ungroup
from nodes.builtin.data.readers.tabular.spool import Spool
from nodes.errors import DataError, InvalidRow
from paramserver.base import echo, join_first, pluralize

SKIP_ADVICE = 'set data.on_error = "skip" to skip such rows'


@dataclass(frozen=True)
class Selection:
    """The options of `TabularData.parse`, which say which columns to read and how to parse them."""

    columns: Sequence[str]
    text: Collection[str]
    exact: Collection[str]
    any_type: bool
    head: bool
    keep: Sequence[str]


class MixedTypes(Exception):
    """Raised if a reader has parsed a column as floats and later finds text in it.

    The floats have lost their spelling, so the data must be parsed again with the column as text.
    """


class ParsedRows:
    """Tabular data in a temporary file, as batches that can be read repeatedly. A context manager.

    A column is either text or has a type that its source stored: int64, float64, bool, timestamp[us]
    (in UTC if it had a time zone), binary, lists of numbers or strings, or sparse vectors (maps from
    index to value). Whether text holds numbers or dates is left to the pipeline. Strings are stripped,
    and empty strings and NaN are null.

    Args:
        name: The data's name in messages to the user.
        parts: The reader of each part, in order. A file that could not be opened is represented by its
            error.
        selection: The columns, and how to read them.
        options: The error policy, the scratch directory and the progress callback.

    Attributes:
        named: False for a file without a header.
        categorical: See `TabularData.categorical`. The batches have the values of these columns.
        rows: The number of rows that `batches` yields.
        is_complete: False if `Selection.head` may have left rows unread.

    Raises:
        DataError: Columns have unsupported types.
        MixedTypes: A column was read as numbers in some batches and as text in others, so the caller
            must parse the data again with `Selection.exact`.
    """

    def __init__(
        self,
        name: str,
        parts: Sequence[PartReader | DataError],
        selection: Selection,
        options: ReadOptions,
    ) -> None:
        self.name = name
        self._selection = selection
        self._options = options
        self.named = next(part.named for part in parts if not isinstance(part, DataError))
        self.categorical = {name for part in parts for name in getattr(part, "categorical", ())}
        self._types = {
            n: pa.string() if n in selection.text else pa.null() for n in selection.columns
        }
        self._skip = options.config.on_error == "skip"
        self._spool = Spool(options.scratch)
        self._kept = Spool(options.scratch)
        self._parts: list[PartReader] = []
        self._starts: list[int] = []
        self._bad_files: list[DataError] = []
        self._first_malformed = ""
        self.rows = self._malformed = 0
        self.is_complete = not selection.head or len(parts) == 1
        for part in parts:
            try:
                if isinstance(part, DataError):
                    raise part
                self._scan(part)
            except DataError as error:
                self._bad_files.append(error.copy())
            except UnsupportedType as error:  # skipping a file would not help
                raise DataError(*error.args) from None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    @property
    def schema(self) -> pa.Schema:
        """The Arrow types of the columns. A column without any values has the type float64."""
        return pa.schema({n: pa.float64() if t == pa.null() else t for n, t in self._types.items()})

    def report(self) -> None:
        """Tell the user which unreadable files and malformed rows were skipped during parsing.

        Raises:
            DataError: Files are bad and `data.on_error` is "error", or no row is left.
        """
        if self._bad_files:
            problems = join_first([error.problem for error in self._bad_files], separator="; ")
            if not (self._skip and self.rows):
                if any(isinstance(error, InvalidRow) for error in self._bad_files):
                    raise InvalidRow(problems).with_advice(f", or {SKIP_ADVICE}")
                raise DataError(problems)
            files = pluralize(len(self._bad_files), "file")
            echo(f"{self.name}: skipped what is unreadable in {files} (data.on_error): {problems}")
        if self._malformed:
            share = f"{self._malformed:,} of {pluralize(self.rows + self._malformed, 'row')}"
            echo(f"{self.name}: skipped {share} (data.on_error), such as {self._first_malformed}")
        if not self.rows:
            raise DataError(f"{self.name}: contains no {'valid ' if self._malformed else ''}rows")

    def batches(self) -> Iterator[pa.RecordBatch]:
        """Yield the rows, with the types of `schema`."""
        schema = self.schema
        for batch in filter(len, self._spool):
            yield batch if batch.schema == schema else batch.cast(schema, safe=False)

    def kept(self) -> Iterator[list[str | None]]:
        """Yield each row's cells in the columns `Selection.keep`, as their reader gave them."""
        return (list(row.values()) for batch in self._kept for row in batch.to_pylist())

    def sample(self, max_rows: int) -> pa.Table:
        """Return a reproducible uniform sample of up to ``max_rows`` rows, or all if they are few."""
        first = next(self.batches())
        size = min(sample_size(len(first), first.nbytes, max_rows), self.rows)
        chosen = np.sort(np.random.default_rng(0).choice(self.rows, size, replace=False))
        batches = []
        seen = 0
        for batch in self.batches():
            start, stop = np.searchsorted(chosen, [seen, seen + len(batch)])
            batches.append(batch.take(chosen[start:stop] - seen))
            seen += len(batch)
        return pa.Table.from_batches(batches).combine_chunks()

    def locate(self, row: int) -> str:
        """Return "file: line N" for the row with this index, for use in error messages."""
        index = bisect_right(self._starts, row) - 1
        part = self._parts[index]
        return f"{part.name}: {part.locate(row - self._starts[index])}"

    def close(self) -> None:
        """Release the parsed rows, and delete their temporary file if there is one."""
        self._spool.close()
        self._kept.close()

    def _reject(self, message: str) -> None:
        if not self._skip:
            raise InvalidRow(message).with_advice(f", or {SKIP_ADVICE}")
        self._malformed += 1
        self._first_malformed = self._first_malformed or message

    def _scan(self, part: PartReader) -> None:
        self._parts.append(part)
        self._starts.append(self.rows)
        present = set(part.names)
        keep = self._selection.keep
        exact = {*self._selection.text, *self._selection.exact, *keep}
        needed = [name for name in dict.fromkeys([*self._types, *keep]) if name in present]
        batches = part.scan(needed, self._reject, exact)
        convert = self._converter(part, exact)
        for batch in islice(batches, 1 if self._selection.head else None):
            columns = {}
            unsupported = {}
            for name in self._types:
                raw = batch.column(name) if name in present else pa.nulls(batch.num_rows)
                try:
                    if convert is not None and pa.types.is_string((raw := simplify(raw)).type):
                        raw = convert(name, raw)
                    columns[name] = self._normalize(name, raw, exact=name in exact)
                except UnsupportedType as error:
                    unsupported[name] = str(error)
                except pa.ArrowNotImplementedError:
                    unsupported[name] = str(raw.type)
            if unsupported:
                found = ", ".join(
                    f"column {n!r} contains {kind}" for n, kind in unsupported.items()
                )
                raise UnsupportedType(
                    f"{part.name}: {found}, expected numbers, strings, dates, or lists of numbers or "
                    f"strings: drop {'it' if len(unsupported) == 1 else 'them'} with "
                    f"{drop_columns_option(unsupported)}"
                )
            self._spool.append(pa.record_batch(columns))
            if keep:
                kept = [spell(batch[n]) if n in present else pa.nulls(len(batch)) for n in keep]
                self._kept.append(pa.record_batch(kept, names=keep))
            self.rows += batch.num_rows
            if self._options.progress is not None:
                self._options.progress(self.rows)
        # Looking ahead would cost a large file another batch.
        if self._selection.head and (self.rows >= FETCH_ROWS or next(batches, None) is not None):
            self.is_complete = False

    def _converter(
        self, part: PartReader, exact: Collection[str]
    ) -> Callable[[str, pa.Array], pa.Array] | None:
        """Return what rewrites a part's strings as a CSV file's reader rewrites its own, if needed."""
        options = self._options
        has_commas = options.config.decimal == ","
        if hasattr(part, "commas") or not (has_commas or options.numbers):
            return None
        if options.reading == 1:
            return DecimalCommas(part.name, options).convert
        separators = Separators(part.name, options)

        def convert(name: str, strings: pa.Array) -> pa.Array:
            if not has_commas:  # a pipeline that expects commas reads them itself
                is_plain = fold(name) not in options.decimals
                return ungroup(name, strings, options, exact=True) if is_plain else strings
            separators.observe(name, strings, exact=name in exact)
            separators.settle([name])
            return separators.convert(name, strings, exact=name in exact)

        return convert

    def _normalize(self, name: str, raw: pa.Array, *, exact: bool) -> pa.Array:
        values = normalize(
            raw, text=name in self._selection.text, any_type=self._selection.any_type
        )
        if not exact and {self._types[name], values.type} == {pa.float64(), pa.string()}:
            raise MixedTypes
        self._types[name] = common_type(self._types[name], values.type)
        return values if self._options.reading == 1 else compose(values)


SAMPLE_BYTES = 32 << 20

MIN_SAMPLE_ROWS = 1000
"""The fewest rows of a sample. A sample of wide rows exceeds `SAMPLE_BYTES` to reach this number."""


def sample_size(rows: int, nbytes: int, max_rows: int) -> int:
    """Return the number of rows to sample, so that the sample takes about `SAMPLE_BYTES`.

    The size of a row is estimated from ``rows`` rows that take ``nbytes`` bytes. The result is raised
    to `MIN_SAMPLE_ROWS`, and then limited to ``max_rows``.
    """
    return min(max(SAMPLE_BYTES * rows // max(nbytes, 1), MIN_SAMPLE_ROWS), max_rows)
