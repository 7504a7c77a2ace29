"""Parses the parts of a table into a spool, and accounts for every row that is left out."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Mapping, Sequence

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from nodes.builtin.data.config import drop_columns_option
from nodes.builtin.data.readers.tabular.columns import ColumnConverter, UnsupportedType
from nodes.builtin.data.readers.tabular.parts import PartReader, ReadOptions
from nodes.builtin.data.readers.tabular.spool import Spool
from nodes.errors import DataError
from paramserver.base.wording import echo, pluralize

MAX_LISTED = 10
SKIP_ADVICE = 'set data.on_error = "skip" to skip such rows'


class ParsedRows:
    """The result of one pass over a table. It is valid unless a converter is left stale.

    Args:
        parts: The parts in order. An error stands for a file that could not be opened.
        converters: The columns to read.
        options: The error policy, the scratch directory and the progress callback.

    Attributes:
        rows: The number of rows that `batches` yields.
        skipped: The number of malformed or invalid rows that were left out.

    Raises:
        DataError: Columns have unsupported types.
    """

    def __init__(
        self,
        parts: Sequence[PartReader | DataError],
        converters: Mapping[str, ColumnConverter],
        options: ReadOptions,
    ) -> None:
        self._converters = converters
        self._options = options
        self._skip = options.config.on_error == "skip"
        self._spool = Spool(options.scratch)
        self._parts: list[PartReader] = []
        self._starts: list[int] = []
        self._scanned = 0
        self._bad_files: list[str] = []
        self._malformed = 0
        self._first_malformed = ""
        self._invalid: list[npt.NDArray[np.int64]] = []
        self._first_invalid: dict[tuple[int, str], tuple[int, object]] = {}
        for part in parts:
            try:
                if isinstance(part, DataError):
                    raise part
                self._scan(part)
            except DataError as error:
                self._bad_files.append(str(error))
            except _UnsupportedColumns as error:
                raise DataError(*error.args) from None
        for converter in converters.values():
            converter.finish()
        self._dropped = np.concatenate([np.empty(0, np.int64), *self._invalid])
        self.rows = self._scanned - len(self._dropped)
        self.skipped = self._malformed + len(self._dropped)

    @property
    def schema(self) -> pa.Schema:
        """The types of the columns."""
        return pa.schema([(name, column.final_type) for name, column in self._converters.items()])

    def report(self, name: str) -> None:
        """Print what was skipped in the table called ``name``.

        Raises:
            DataError: Files or rows are bad and `data.on_error` is "error", or no row is left.
        """
        cells = list(self._first_invalid.items())
        if not self._skip and (self._bad_files or cells):
            problems = [*self._bad_files, *(self._describe(*cell) for cell in cells[:MAX_LISTED])]
            message = join_problems(problems, len(self._bad_files) + len(cells))
            raise DataError(f"{message}: fix it, or {SKIP_ADVICE}" if cells else message)
        if self._bad_files:
            problems_text = join_problems(self._bad_files, len(self._bad_files))
            if not self.rows:
                raise DataError(problems_text)
            files = pluralize(len(self._bad_files), "file")
            echo(f"{name}: skipped what is unreadable in {files} (data.on_error): {problems_text}")
        if self.skipped:
            first = self._first_malformed or self._describe(*cells[0])
            total = pluralize(self.rows + self.skipped, "row")
            echo(f"{name}: skipped {self.skipped:,} of {total} (data.on_error), such as {first}")
        if not self.rows:
            raise DataError(f"{name}: contains no {'valid ' if self.skipped else ''}rows")

    def batches(self) -> Iterator[pa.RecordBatch]:
        """Yield the valid rows, with the types of `schema`."""
        schema, start = self.schema, 0
        for batch in self._spool:
            end = start + batch.num_rows
            first, last = np.searchsorted(self._dropped, [start, end])
            if last > first:
                keep = np.ones(batch.num_rows, np.bool_)
                keep[self._dropped[first:last] - start] = False
                batch = batch.filter(keep)
            start = end
            if batch.num_rows:
                yield batch if batch.schema == schema else batch.cast(schema, safe=False)

    def locate(self, row: int) -> str:
        """Return "file: line N" for a row of `batches`."""
        kept_before = self._dropped - np.arange(len(self._dropped))
        return self._locate(row + int(np.searchsorted(kept_before, row, side="right")))

    def close(self) -> None:
        """Delete the spool."""
        self._spool.close()

    def _locate(self, scanned: int) -> str:
        index = bisect_right(self._starts, scanned) - 1
        part = self._parts[index]
        return f"{part.name}: {part.locate(scanned - self._starts[index])}"

    def _describe(self, key: tuple[int, str], cell: tuple[int, object]) -> str:
        (index, name), (row, value) = key, cell
        column = _column(self._parts[index], name)
        return f"{self._locate(row)}: {column} {self._converters[name].describe(value)}"

    def _reject(self, message: str) -> None:
        if not self._skip:
            raise DataError(f"{message}, or {SKIP_ADVICE}")
        self._malformed += 1
        self._first_malformed = self._first_malformed or message

    def _scan(self, part: PartReader) -> None:
        self._parts.append(part)
        self._starts.append(self._scanned)
        present = set(part.names)
        names = [name for name in self._converters if name in present]
        exact = {name for name in names if self._converters[name].needs_strings}
        for batch in part.scan(names, self._reject, exact):
            columns = self._convert(part, batch, present)
            if not any(converter.stale for converter in self._converters.values()):
                self._spool.append(pa.record_batch(columns))
            self._scanned += batch.num_rows
            if self._options.progress is not None:
                self._options.progress(self._scanned)

    def _convert(
        self, part: PartReader, batch: pa.RecordBatch, present: set[str]
    ) -> dict[str, pa.Array]:
        columns, unsupported, invalid = {}, {}, []
        for name, converter in self._converters.items():
            raw = batch.column(name) if name in present else pa.nulls(batch.num_rows)
            try:
                columns[name], mask = converter.convert(raw)
            except UnsupportedType as error:
                unsupported[name] = error
                continue
            except pa.ArrowNotImplementedError:
                unsupported[name] = UnsupportedType(str(raw.type))
                continue
            if mask is not None:
                rows = np.flatnonzero(mask.to_numpy(zero_copy_only=False))
                cell = (self._scanned + int(rows[0]), raw[rows[0]].as_py())
                self._first_invalid.setdefault((len(self._parts) - 1, name), cell)
                invalid.append(rows)
        if unsupported:
            raise _UnsupportedColumns(
                f"{part.name}: "
                + ", ".join(
                    f"column {name!r} contains {kind}" for name, kind in unsupported.items()
                )
                + ", expected numbers, strings, dates, or lists of numbers or strings: drop "
                + f"{'it' if len(unsupported) == 1 else 'them'} with {drop_columns_option(unsupported)}"
            )
        if invalid:
            self._invalid.append(np.unique(np.concatenate(invalid)) + self._scanned)
        return columns


class _UnsupportedColumns(Exception):
    """Ends the pass: skipping a file would not help."""


def _column(part: PartReader, name: str) -> str:
    return f"column {name!r}" if part.named else f"column {name}"


def join_problems(problems: Sequence[str], total: int) -> str:
    """Join the first of ``total`` messages to one line."""
    more = f"; and {total - MAX_LISTED:,} more" if total > MAX_LISTED else ""
    return "; ".join(problems[:MAX_LISTED]) + more
