"""Reads a CSV or TSV file with DuckDB, in the dialect that its first lines have."""

from __future__ import annotations

import contextlib
import glob
import re
import tempfile
from collections.abc import Collection, Iterable, Iterator, Sequence
from functools import partial
from itertools import islice
from pathlib import Path

import duckdb
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyarrow import csv

from nodes.builtin.data.readers.tabular import cells, database
from nodes.builtin.data.readers.tabular.decimal_commas import DecimalCommas
from nodes.builtin.data.readers.tabular.formats.dialect import (
    DECIMAL_COMMA,
    DELIMITERS,
    MAX_ROW_BYTES,
    THOUSANDS,
    read_rows,
    sniff_dialect,
)
from nodes.builtin.data.readers.tabular.formats.records import (
    Record,
    read_records,
    split_lines,
)
from nodes.builtin.data.readers.tabular.formats.sums import without_sums
from nodes.builtin.data.readers.tabular.parts import ReadOptions, Reject, unique_names
from nodes.builtin.data.readers.tabular.separators import Separators, shows_point
from nodes.builtin.data.readers.tabular.spool import no_space_error
from nodes.builtin.data.readers.text_files import open_text, starts_as_utf8
from nodes.errors import DataError
from paramserver.base import echo, pluralize

SAMPLE_LINES = 100
"""The number of lines used to detect the dialect."""
MAX_SAMPLE_LINES = 1000
"""The limit when the sample is extended to finish a multiline quoted field."""

_DECIMALS = re.compile(r"[-+.eE0-9\n]*")


class CsvFile:
    """A `PartReader` for CSV. The constructor reads the first lines to detect the dialect.

    DuckDB reads a regular UTF-8 file in place. Any other file is first rewritten as a regular UTF-8
    file. The rewritten rows of a wide file go to Arrow instead, which needs a fifth of DuckDB's time to
    set up a column.

    Raises:
        DataError: The file is missing, corrupt, empty or not text.
    """

    def __init__(self, path: Path, options: ReadOptions) -> None:
        self.name = str(path)
        self._path = path
        self._scratch = options.scratch
        self._keep_empty = options.keep_empty_rows
        config = options.config
        delimiters = [config.delimiter] if config.delimiter else []
        if options.inference or not delimiters:  # a trained model's input may be in another dialect
            delimiters += DELIMITERS
        self._encoding = config.encoding
        self._open = partial(open_text, path, config.encoding, prefer_utf8=options.inference)
        with self._open() as chunks:
            lines = _read_sample(split_lines(chunks))
            dialect = sniff_dialect(lines, config, delimiters, options.expected)
        if dialect is None:
            raise DataError(f"{path}: contains no rows")
        self._dialect = dialect
        has_delimiter = dialect.delimiter != "," or dialect.columns > 1
        separators = Separators(self.name, options, dialect.delimiter if has_delimiter else "")
        self.separators = separators if options.reading > 1 else None
        self._has_commas = self.separators is None and dialect.decimal == ","
        self._may_use_decimal_comma = config.decimal is None and dialect.delimiter != ","
        skipped = "".join(lines[: dialect.skip_lines])
        self._regular = (
            dialect.delimiter != " " and dialect.skip_lines <= 1 and not skipped.count('"') % 2
        )
        self._reported: set[str] = set()
        grouping = dialect.delimiter != "," or dialect.columns == 1
        self.commas = DecimalCommas(self.name, options, grouping=grouping)
        self.named = dialect.header is not None
        self.names = unique_names(dialect.header or [str(n) for n in range(dialect.columns)])
        self._floats = self._find_floats(lines)
        if dialect.ambiguous_row is not None:
            role, override = ("a header", "false") if self.named else ("data", "true")
            echo(
                f"{path}: treating the first line ({_abbreviate(dialect.ambiguous_row)}) as "
                f"{role}; if that is wrong, set data.header = {override}"
            )

    @property
    def decimal_comma(self) -> bool:
        """True if the rows so far have numbers such as 1,5."""
        return self.separators.has_commas if self.separators else self._has_commas

    def scan(
        self, columns: Sequence[str], reject: Reject, exact: Collection[str]
    ) -> Iterator[pa.RecordBatch]:
        """Yield the CSV file's rows as Arrow batches, and call ``reject`` for each malformed row.

        By default, a last row of sums and rows whose fields are all empty are left out.
        `PartReader.scan` describes the arguments.
        """
        if self.separators is None:
            return self._rows(columns, reject, exact)
        rows = partial(self._rows, self.names, exact=exact)
        batches = without_sums(rows(reject), partial(rows, lambda _: None), self._drops_sums)
        return (batch.select(columns) for batch in batches)

    def _drops_sums(self) -> bool:
        """Say that the last row has sums. Return False if it stays, as every row to predict does."""
        fate = "gets a prediction too" if self._keep_empty else "is left out"
        self._say(f"warning: {self.name}: the last row has the sums of its columns, and {fate}")
        return not self._keep_empty

    def _rows(
        self, columns: Sequence[str], reject: Reject, exact: Collection[str]
    ) -> Iterator[pa.RecordBatch]:
        empty = 0
        floats = () if self._has_commas else self._floats.difference(exact)
        for batch in self._all_rows(reject, floats):
            filled = _without_empty_rows(batch, only_last=self._keep_empty)
            if self._keep_empty and empty and filled.num_rows:  # they were not the last after all
                yield pa.record_batch({name: pa.nulls(empty) for name in columns})
                empty = 0
            empty += batch.num_rows - filled.num_rows
            if filled.num_rows:
                yield self._clean(filled, columns, exact)
        if empty:
            self._say(f"{self.name}: ignored {pluralize(empty, 'empty row')}")

    def _say(self, note: str) -> None:
        """Print a note once, however often the file is read."""
        if note not in self._reported:
            self._reported.add(note)
            echo(note)

    def locate(self, row: int) -> str:
        """Return the line on which a row begins."""
        with self._open() as chunks:
            records = read_records(chunks, self._dialect)
            rows = (r for r in records if r.text or (self._keep_empty and not r.problem))
            record = next(islice(rows, row, None), None)
        return f"line {record.line}" if record is not None else f"row {row}"

    def _all_rows(self, reject: Reject, floats: Collection[str]) -> Iterator[pa.RecordBatch]:
        """Yield all rows of the file, falling back to a slower parsing method when one fails.

        The first method parses the columns ``floats`` as numbers. The second reads every column as
        strings. The third parses a temporary copy of the file without its malformed rows.
        """
        done = 0
        is_wide = len(self.names) > database.WIDE_COLUMNS
        if self._regular and not is_wide:
            with self._as_utf8() as path:
                # If parsing some columns as floats fails, the next attempt reads all as text.
                attempts = [floats, ()] if floats else [()]
                for numbers in attempts:
                    with contextlib.suppress(duckdb.Error):
                        for batch in self._parse(path, self._dialect.skip_lines, done, numbers):
                            if any(map(self._is_suspect, batch.columns)):
                                break
                            done += batch.num_rows
                            yield batch
                        else:
                            return
                    self._floats = set()
            self._regular = False
        with self._open() as chunks:
            rows = self._rewrite(read_records(chunks, self._dialect), reject)
            if is_wide:
                yield from self._parse_wide(rows, floats)
                return
            with self._copy(islice(rows, done, None)) as path:
                try:
                    yield from self._parse(path, 0, 0, ())
                except duckdb.Error as error:
                    raise self._invalid(error) from None

    def _rewrite(self, records: Iterable[Record], reject: Reject) -> Iterator[str]:
        empty = self._dialect.delimiter.join(['""'] * len(self.names)) + "\n"
        for line, text, problem in records:
            if problem:
                reject(f"{self.name}: line {line}: {problem}")
            else:
                yield text or empty

    def _parse(
        self, path: Path, skip_lines: int, skip_rows: int, floats: Collection[str]
    ) -> Iterator[pa.RecordBatch]:
        kinds = ("DOUBLE" if name in floats else "VARCHAR" for name in self.names)
        types = ", ".join(f"c{index}: '{kind}'" for index, kind in enumerate(kinds))
        query = (
            f"FROM read_csv({database.literal(glob.escape(str(path.absolute())))}, "
            f"delim = {database.literal(self._dialect.delimiter)}, skip = {skip_lines}, "
            f"""columns = {{{types}}}, quote = '"', escape = '"', header = false, """
            "auto_detect = false, strict_mode = true, compression = 'none', "
            f"hive_partitioning = false, max_line_size = {MAX_ROW_BYTES}, "
            f"buffer_size = {4 * MAX_ROW_BYTES})"
        )
        with database.connect() as connection:
            for batch in database.stream(connection, query):
                if skip_rows < batch.num_rows:
                    yield batch.slice(skip_rows).rename_columns(self.names)
                skip_rows = max(skip_rows - batch.num_rows, 0)

    def _parse_wide(self, rows: Iterator[str], floats: Collection[str]) -> Iterator[pa.RecordBatch]:
        """Parse the rows from `_rewrite` into Arrow batches, for a file with many columns.

        The columns ``floats`` are parsed as numbers. Once that fails, they are read as strings.
        """
        limit = database.BATCH_BYTES * database.width_factor(len(self.names)) // 4
        for first in rows:
            text = bytearray(first.encode())
            while len(text) < limit and (row := next(rows, "")):
                text += row.encode()
            for numbers in (floats, ()):
                try:
                    table = self._parse_block(text, numbers)
                    break
                except pa.ArrowInvalid as error:
                    if not numbers:
                        raise self._invalid(error) from None
                    floats = self._floats = set()
            yield from table.to_batches()

    def _parse_block(self, text: bytearray, floats: Collection[str]) -> pa.Table:
        types = {name: pa.float64() if name in floats else pa.string() for name in self.names}
        return csv.read_csv(
            pa.BufferReader(text),
            csv.ReadOptions(use_threads=False, block_size=len(text), column_names=self.names),
            csv.ParseOptions(delimiter=self._dialect.delimiter, newlines_in_values=True),
            csv.ConvertOptions(column_types=types, null_values=[""], strings_can_be_null=True),
        )

    def _invalid(self, error: Exception) -> DataError:
        return DataError(f"{self.name}: invalid CSV: {database.summarize(error)}")

    def _find_floats(self, lines: Sequence[str]) -> set[str]:
        """Return the columns that have only numbers in the first lines, some with a decimal point."""
        if (
            self.separators
            and self._dialect.delimiter != ","
            and re.search(r"\d,\d", "".join(lines))
        ):
            return set()  # beside decimal commas, `Separators` must see each point
        rows = read_rows(lines[self._dialect.skip_lines :], self._dialect.delimiter, strict=False)
        columns = zip(*(row for row in rows if len(row) >= len(self.names)), strict=False)
        return {
            name
            for name, column in zip(self.names, columns, strict=False)
            if "." in (text := "\n".join(column))
            and _DECIMALS.fullmatch(text)
            and (self.separators is None or shows_point(text))
        }

    def _is_suspect(self, strings: pa.Array) -> bool:
        """Return True if DuckDB may have misread a column, so that the file needs careful parsing.

        The signs are a NUL character, or a cell that looks like several rows joined by stray quotes.
        """
        data = strings.buffers()[2] if pa.types.is_string(strings.type) else None
        if data is None or not data.size or np.frombuffer(data, np.uint8).min() > ord("\r"):
            return False
        delimiter = re.escape(self._dialect.delimiter)
        stray = r"\t.*\n|\n.*\t" if self._dialect.delimiter == "\t" else rf"^({delimiter}.*|\r)?\n"
        return cells.any_match(strings, rf"\x00|{stray}")

    def _clean(
        self, batch: pa.RecordBatch, columns: Sequence[str], exact: Collection[str]
    ) -> pa.RecordBatch:
        """Normalize the newlines, thousands separators and decimal commas of some columns."""
        values = {name: _with_newlines(batch[name]) for name in columns}
        if self.separators is None:
            return pa.record_batch({n: self._convert_commas(n, one) for n, one in values.items()})
        for name, one in values.items():
            self.separators.observe(name, one, exact=name in exact)
        convert = self.separators.convert
        return pa.record_batch({n: convert(n, one, exact=n in exact) for n, one in values.items()})

    def _convert_commas(self, name: str, strings: pa.Array) -> pa.Array:
        if not pa.types.is_string(strings.type):
            return strings
        if not self._has_commas and self._may_use_decimal_comma and cells.contains(strings, ","):
            self._has_commas = _has_decimal_commas(strings)
        return self.commas.convert(name, strings) if self._has_commas else strings

    @contextlib.contextmanager
    def _as_utf8(self) -> Iterator[Path]:
        # DuckDB fails at a later byte that is not UTF-8, and `_all_rows` goes on with a copy.
        if starts_as_utf8(self._path, self._encoding):
            yield self._path
        else:
            with self._open() as chunks, self._copy(chunks) as path:
                yield path

    @contextlib.contextmanager
    def _copy(self, texts: Iterator[str]) -> Iterator[Path]:
        """Write the strings ``texts`` to a temporary file, and yield its path."""
        with tempfile.NamedTemporaryFile(prefix="paramserver-", dir=self._scratch) as file:
            for text in texts:
                try:
                    file.write(text.encode())
                except OSError as error:
                    raise no_space_error(self._scratch, error) from None
            try:
                file.flush()
            except OSError as error:
                raise no_space_error(self._scratch, error) from None
            yield Path(file.name)


def _with_newlines(values: pa.Array) -> pa.Array:
    if pa.types.is_string(values.type) and cells.contains(values, "\r"):
        return pc.replace_substring_regex(values, r"\r\n?", "\n")
    return values


def _read_sample(lines: Iterator[str]) -> list[str]:
    """Return the first `SAMPLE_LINES` lines, extended to finish a multiline quoted field."""
    first = list(islice(lines, SAMPLE_LINES))
    in_quotes = sum(line.count('"') for line in first) % 2 == 1
    while in_quotes and len(first) < MAX_SAMPLE_LINES and (line := next(lines, None)) is not None:
        first.append(line)
        in_quotes = line.count('"') % 2 == 0
    return first


def _without_empty_rows(batch: pa.RecordBatch, *, only_last: bool) -> pa.RecordBatch:
    empty = pa.scalar(True)
    for column in batch.columns:
        blank = pc.utf8_is_space(column) if pa.types.is_string(column.type) else column.is_null()
        empty = pc.and_(empty, blank.fill_null(True))
        if not pc.any(empty).as_py():
            return batch
    if only_last:
        filled = pc.indices_nonzero(pc.invert(empty))
        return batch.slice(0, filled[-1].as_py() + 1 if len(filled) else 0)
    return batch.filter(pc.invert(empty))


def _has_decimal_commas(strings: pa.Array) -> bool:
    """Return True if all strings are numbers, and some comma cannot be a thousands separator."""
    present = cells.without_missing(strings)
    if cells.cast_numbers(pc.replace_substring(present, ",", "."), integers=False) is None:
        return False
    others = present.filter(pc.invert(pc.match_substring_regex(present, f"^{THOUSANDS.pattern}$")))
    return cells.any_match(others, f"^{DECIMAL_COMMA.pattern}$")


def _abbreviate(row: Sequence[str]) -> str:
    return ", ".join([*row[:4], "…", row[-1]] if len(row) > 6 else row)
