"""The in-memory form of columns between pipeline steps, and what a transform reports about them."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from nodes.builtin.data.encoded import Mask, offsets
from nodes.builtin.data.images.format import ImageFormat
from nodes.errors import DataError
from paramserver.base import Doubles, Floats, join_first, pluralize

InputKind = Literal["number", "category", "id", "text", "date", "tokens", "list", "sparse", "image"]
Kind = Literal[InputKind, "feature", "dense features", "sparse features", "ids"]
"""The type of a column, which determines how its values are held.

number, feature     float64 [rows], NaN if missing. A feature is a number that needs no more scaling.
date                float64 [rows]: seconds since 1970, NaN if missing
category, text      `Strings`
id                  `Ragged`, with one index per row: a category that is read only to become ids
tokens              `Tokens`
list, sparse        `Ragged`
image               `Images`
dense features      float32 [rows, features]
sparse features     `Ragged`
ids                 `Ragged`, whose indices are int64 ids
"""
FEATURE_KINDS: tuple[Kind, ...] = ("feature", "dense features", "sparse features", "ids")

Ints = npt.NDArray[np.int64]


@dataclass(frozen=True, eq=False)
class Strings:
    """Dictionary-encoded strings, so that work on them is done once per distinct value.

    Attributes:
        codes: [rows] indices into ``dictionary``.
        dictionary: An Arrow string array. Null means missing, and values may repeat.
    """

    codes: npt.NDArray[np.int32]
    dictionary: pa.Array

    @classmethod
    def encode(cls, array: pa.Array) -> Strings:
        """Dictionary-encode an Arrow string array."""
        encoded = pc.dictionary_encode(array, null_encoding="encode")
        return cls(encoded.indices.to_numpy(), encoded.dictionary.cast(pa.string()))

    @property
    def missing(self) -> Mask:
        """A mask [rows] of the missing values."""
        mask: Mask = self.dictionary.is_null().to_numpy(zero_copy_only=False)[self.codes]
        return mask

    def decode(self) -> pa.Array:
        """Return the strings as an Arrow array [rows]."""
        return self.dictionary.take(self.codes)

    def distinct(self) -> Strings:
        """Return an equal column whose Arrow dictionary encoding lists each string only once.

        In the result, two rows have the same code exactly if they have the same string.
        """
        merged = Strings.encode(self.dictionary)
        return Strings(merged.codes[self.codes], merged.dictionary)

    def lookup(self, vocabulary: pa.Array) -> npt.NDArray[np.int32]:
        """Return each string's index [rows] in ``vocabulary``, or -1 if it is missing or unknown."""
        found = pc.index_in(self.dictionary, value_set=vocabulary).fill_null(-1)
        indices: npt.NDArray[np.int32] = found.to_numpy()[self.codes]
        return indices


@dataclass(frozen=True, eq=False)
class Tokens:
    """A column in which each row has any number of strings, called tokens.

    Attributes:
        row_count: The number of rows.
        rows: [tokens] the row of each token, in any order.
        strings: The text of each token. No token is null.
    """

    row_count: int
    rows: Ints
    strings: Strings


@dataclass(frozen=True, eq=False)
class Ragged:
    """Any number of (index, value) entries per row, in compressed sparse row form.

    Attributes:
        indptr: [rows + 1] where each row's entries begin.
        indices: [entries] the index of each entry. In a column of lists, it is the entry's position in
            its list.
        values: [entries] the value of each entry.
    """

    indptr: Ints
    indices: npt.NDArray[np.integer]
    values: npt.NDArray[np.floating]

    @classmethod
    def from_rows(
        cls,
        row_count: int,
        rows: Ints,
        indices: npt.NDArray[np.integer],
        values: npt.NDArray[np.floating],
    ) -> Ragged:
        """Build sparse rows from the row number, the index and the value of each entry.

        The entries must already be sorted by row number.
        """
        return cls(offsets(np.bincount(rows, minlength=row_count)), indices, values)

    @classmethod
    def single(cls, indices: npt.NDArray[np.integer]) -> Ragged:
        """Build sparse rows in which row i has one entry, with index ``indices[i]`` and value 1."""
        return cls(np.arange(len(indices) + 1), indices, np.ones(len(indices), np.float32))

    @classmethod
    def one_hot(cls, indices: npt.NDArray[np.integer]) -> Ragged:
        """Build one-hot rows: row i has a 1 at ``indices[i]``, or no entry if that is negative."""
        known = indices >= 0
        if known.all():
            return cls.single(indices)
        indptr = offsets(known.view(np.uint8))
        return cls(indptr, indices[known], np.ones(indptr[-1], np.float32))

    @property
    def row_count(self) -> int:
        """The number of rows."""
        return len(self.indptr) - 1

    @property
    def rows(self) -> Ints:
        """The row number of each stored entry, as an array [entries]."""
        return np.repeat(np.arange(self.row_count), np.diff(self.indptr))


@dataclass(frozen=True, eq=False)
class Images:
    """An image or video per row, not yet decoded.

    Attributes:
        sources: [rows] a path, a file's content, or None if it is missing.
        format: The image steps that the pipeline has applied so far; None before the first step.
    """

    sources: list[str | bytes | None]
    format: ImageFormat | None = None

    @property
    def present(self) -> list[str | bytes]:
        """The path or the file content of each row that has an image or a video."""
        return [source for source in self.sources if source is not None]


Value = Doubles | Floats | Strings | Tokens | Ragged | Images


def positions(lengths: npt.NDArray[np.integer]) -> Ints:
    """Concatenate ``range(n)`` for each n in ``lengths``, so that [2, 3] gives [0, 1, 0, 1, 2]."""
    starts = offsets(lengths)
    result: Ints = np.arange(starts[-1]) - np.repeat(starts[:-1], lengths)
    return result


class CellError(DataError):
    """Cells of one column cannot be used. The caller knows the file and adds the location.

    Attributes:
        column: The column's name.
        rows: The indices of all such rows in the batch, ascending. The message describes the first of
            these rows.
    """

    def __init__(self, column: str, rows: Ints, problem: str) -> None:
        super().__init__(f"column {column!r} {problem}")
        self.column = column
        self.rows = rows


class UnusableImages(CellError):
    """Images of one column cannot be decoded.

    Attributes:
        problems: For each of `rows`, the file, or "" for encoded bytes, and what is wrong with it.
    """

    def __init__(self, column: str, rows: Ints, problems: list[tuple[str, str]]) -> None:
        listed = join_first([": ".join(filter(None, problem)) for problem in problems])
        super().__init__(column, rows, f"has unusable images ({listed})")
        self.problems = problems


Event = Literal[
    "imputed", "missing", "unseen", "rare", "unknown ids", "outside", "time zone", "invalid"
]

_EVENTS: dict[Event, str] = {
    "imputed": "imputed missing values",
    "missing": "missing values, of which training had none,",
    "unseen": "categories not seen in training",
    "rare": "categories that were rare or absent in training",
    "unknown ids": "ids unknown to the model",
    "outside": "clipped values far outside the training range",
    "time zone": "times in another time zone than in training (no offset means UTC)",
    "invalid": "invalid values treated as missing",
}
MAX_LISTED_COLUMNS = 5


@dataclass
class ValueCounts:
    """Counts the unusual values that preprocessing meets, such as missing cells or new categories.

    Pass one instance with every batch, and then show its `lines` to the user.

    Attributes:
        strict: Raise `CellError` for invalid cells. Otherwise they count as missing.
        counts: The number of affected rows, for each column and each kind of event, such as an imputed
            value.
        examples: The first affected value, with the same keys as ``counts``.
    """

    strict: bool = True
    counts: dict[Event, dict[str, int]] = field(default_factory=dict)
    examples: dict[tuple[Event, str], str] = field(default_factory=dict)

    def count(self, event: Event, column: str, rows: int, example: str | None = None) -> None:
        """Record that ``event`` happened in ``rows`` rows of a column."""
        if rows:
            counts = self.counts.setdefault(event, {})
            counts[column] = counts.get(column, 0) + rows
            if example is not None:
                self.examples.setdefault((event, column), example)

    def add(self, other: ValueCounts) -> None:
        """Add the counts of ``other``."""
        for event in other.counts:
            for column, rows in other.by_column(event).items():
                self.count(event, column, rows, other.examples.get((event, column)))

    def by_column(self, event: Event) -> dict[str, int]:
        """Return the number of rows of each column in which ``event`` happened."""
        return _merge_date_parts(self.counts[event]) if event == "imputed" else self.counts[event]

    def reject(self, column: str, rows: Ints, problem: str) -> None:
        """Report invalid cells in a column: raise `CellError` if `strict`, and otherwise count them.

        ``problem`` describes the cell in the first of ``rows``, as in "is 'x', not a number".
        """
        if self.strict:
            raise CellError(column, rows, problem)
        self.count("invalid", column, len(rows))

    def lines(self) -> list[str]:
        """Return one line for each kind of event that occurred, most affected columns first."""
        lines = []
        for event in self.counts:
            counts = self.by_column(event)
            parts = []
            for column in sorted(counts, key=lambda name: -counts[name])[:MAX_LISTED_COLUMNS]:
                example = self.examples.get((event, column))
                such_as = f", such as {example}" if example is not None else ""
                parts.append(f"{column!r} ({pluralize(counts[column], 'row')}{such_as})")
            if len(counts) > MAX_LISTED_COLUMNS:
                parts.append(f"and {len(counts) - MAX_LISTED_COLUMNS} more")
            lines.append(f"{_EVENTS[event]} in {', '.join(parts)}")
        return lines


def _merge_date_parts(counts: dict[str, int]) -> dict[str, int]:
    """Merge the missing-value counts of a date's parts into one count for the date column.

    A missing date also makes its month, weekday and other parts missing. Without merging, the report
    would list the same rows once for each part.
    """
    merged = {}
    for name, rows in counts.items():
        date = name.rpartition(":")[0]
        merged[date if counts.get(f"{date}:elapsed") == rows else name] = rows
    return merged
