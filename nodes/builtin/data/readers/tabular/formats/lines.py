"""Reads the non-blank lines of a text file as Arrow arrays, with their numbers."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from pathlib import Path

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from nodes.builtin.data.readers.text_files import open_text

LineNumbers = npt.NDArray[np.int64]


def read_lines(
    path: Path, encoding: str | None, comment: str = "", *, prefer_utf8: bool = True
) -> Iterator[tuple[LineNumbers, pa.Array]]:
    """Yield one-based line numbers and stripped lines, about a megabyte at a time.

    Args:
        path: The file, optionally compressed.
        encoding: See `open_text`.
        comment: The character that starts a comment, if any.
        prefer_utf8: See `open_text`.

    Raises:
        DataError: The file is missing, corrupt or not text.
    """
    first = 1
    with open_text(path, encoding, prefer_utf8=prefer_utf8) as chunks:
        for chunk in chunks:
            lines = pc.split_pattern(pa.array([chunk.removesuffix("\n")]), "\n").flatten()
            if comment and comment in chunk:
                lines = pc.replace_substring_regex(lines, f"{comment}.*", "")
            lines = pc.ascii_trim_whitespace(lines)
            kept = np.flatnonzero(pc.binary_length(lines).to_numpy())
            if len(kept):
                yield kept + first, lines.take(kept)
            first += len(lines)


def find_line(numbers: Iterable[LineNumbers], row: int) -> str:
    """Return "line N" for a zero-based row, given the line numbers of all rows."""
    rest = row
    for batch in numbers:
        if rest < len(batch):
            return f"line {batch[rest]}"
        rest -= len(batch)
    return f"row {row}"  # the file has changed
