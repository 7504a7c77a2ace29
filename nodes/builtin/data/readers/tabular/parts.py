"""The interface between tabular data and the readers of its files."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

import pyarrow as pa

from nodes.builtin.data.column_names import fold
from nodes.builtin.data.config import DataConfig
from nodes.builtin.data.schema import LATEST_READING, Reading

UNNAMED_PREFIX = "Unnamed: "

Reject = Callable[[str], None]
"""Reports a malformed row, by a message with its location. If it returns, the row is left out."""


@dataclass(frozen=True)
class ReadOptions:
    """How to read tabular data.

    Attributes:
        config: The format keys (`header`, `delimiter`, `decimal`, `encoding`) and `on_error`.
        expected: A model's column names. A first line that has all of them is a header.
        inference: True if the file is input for a trained model. It may then differ from ``config`` in
            its delimiter and encoding.
        keep_empty_rows: True to keep a CSV row such as ",," as a row of missing values. Such rows at
            the end of the file are still dropped.
        scratch: The directory for temporary files, which can be as large as the data. By default
            the system's.
        progress: Called with the number of rows parsed so far.
        flatten: True to turn each field of a nested object into a column of its own. It is False for a
            query, which reads whole objects.
        decimals: A model's exceptions to `config.decimal`, by folded name. "." means that a point is a
            decimal point there too, and "," that the pipeline itself parses the decimal commas.
        is_decimal_assumed: True if `config.decimal` is that of a model's training data, so that a
            file may show another.
        delimiter: See `TabularSchema.delimiter`.
        numbers: The folded names of the columns that a model reads as numbers.
        texts: Those of its other inputs.
        reading: The version of the rules.
        date_formats: The formats in which a query read columns of dates in training.
        date_zones: The time zones that such columns had in training.
    """

    config: DataConfig = DataConfig(source="digits")  # noqa: RUF009 (immutable)
    expected: Sequence[str] = ()
    inference: bool = False
    keep_empty_rows: bool = False
    scratch: Path | None = None
    progress: Callable[[int], None] | None = None
    flatten: bool = True
    decimals: Mapping[str, str] = field(default_factory=dict)
    is_decimal_assumed: bool = False
    delimiter: str = ""
    numbers: Collection[str] = ()
    texts: Collection[str] = ()
    reading: Reading = LATEST_READING
    date_formats: Mapping[str, str] = field(default_factory=dict)
    date_zones: Mapping[str, tuple[str, ...]] = field(default_factory=dict)

    def has_decimal_comma(self, column: str) -> bool:
        """Return True if a reader that turns a number into text must give it a decimal comma.

        The number 8.125 would otherwise be taken for the text "8.125", which means 8125.
        """
        return self.decimals.get(fold(column), self.config.decimal) == ","


class PartReader(Protocol):
    """The interface for reading one part of tabular data: a file, a data frame or a query's result."""

    @property
    def name(self) -> str:
        """The name of this part in messages to the user."""

    @property
    def names(self) -> Sequence[str]:
        """The column names in order; "0", "1", … if there is no header."""

    @property
    def named(self) -> bool:
        """True if the columns have names, which those of a file without a header do not."""

    def scan(
        self, columns: Sequence[str], reject: Reject, exact: Collection[str]
    ) -> Iterator[pa.RecordBatch]:
        """Yield batches with at least ``columns``, as strings if the format has no types.

        Args:
            columns: The columns that are needed.
            reject: Called for each malformed row.
            exact: The columns whose strings must be kept. Others may be parsed as float64.

        Raises:
            DataError: The rest of the part cannot be read.
        """

    def locate(self, row: int) -> str:
        """Return "line N" or "row N" for the zero-based index of a row that `scan` yields."""


def unique_names(cells: Sequence[str]) -> tuple[str, ...]:
    """Make header names unique as pandas does: "Unnamed: 3" for a blank, "a.1" for a duplicate."""
    names: dict[str, None] = {}
    for index, cell in enumerate(cells):
        name = stem = cell.strip() or f"{UNNAMED_PREFIX}{index}"
        number = 0
        while name in names:
            number += 1
            name = f"{stem}.{number}"
        names[name] = None
    return tuple(names)
