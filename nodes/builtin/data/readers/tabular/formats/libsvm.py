"""Reads a LIBSVM (SVMlight) file, with lines ``label index:value …``, as sparse rows."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from nodes.builtin.data.encoded import FLOAT32_MAX
from nodes.builtin.data.readers.in_memory import SPARSE_COLUMN
from nodes.builtin.data.readers.tabular import cells, database
from nodes.builtin.data.readers.tabular.formats.lines import LineNumbers, find_line, read_lines
from nodes.builtin.data.readers.tabular.parts import ReadOptions, Reject

MAX_FEATURE_INDEX = (1 << 64) - 1


class LibsvmFile:
    """A `PartReader` for LIBSVM, with the columns "features" and "label".

    "features" maps each index, as the file has it, to its value, in the order of the line. Indices
    from 2⁶³ keep their bits, and are negative as int64. Comments (#) and query ids (qid:) are ignored.
    """

    named = True
    names = (SPARSE_COLUMN, "label")

    def __init__(self, path: Path, options: ReadOptions) -> None:
        self.name = str(path)
        self._path = path

    def scan(
        self, columns: Sequence[str], reject: Reject, exact: Collection[str]
    ) -> Iterator[pa.RecordBatch]:
        """Yield the file's rows as Arrow batches, and call ``reject`` for each malformed line."""
        return database.coalesce(batch for _, batch in self._batches(reject))

    def locate(self, row: int) -> str:
        """Return "line N" for the row with this zero-based index, for use in messages."""
        return find_line((numbers for numbers, _ in self._batches(lambda _: None)), row)

    def _batches(self, reject: Reject) -> Iterator[tuple[LineNumbers, pa.RecordBatch]]:
        # Comments may be in any encoding.
        for numbers, lines in read_lines(self._path, "latin-1", "#", prefer_utf8=False):
            if cells.contains(lines, "q"):
                lines = pc.replace_substring_regex(lines, r"^(\S+)\s+qid:\S*", r"\1")
            batch = _parse(lines)
            if batch is None:
                problems = [_find_problem(line) for line in lines.to_pylist()]
                for number, problem in zip(numbers, problems, strict=True):
                    if problem:
                        reject(f"{self.name}: line {number}: {problem}")
                valid = np.array([not problem for problem in problems])
                if not valid.any():
                    continue
                numbers = numbers[valid]
                batch = _parse(lines.filter(valid))
            yield numbers, batch


def _parse(lines: pa.Array) -> pa.RecordBatch | None:
    """Parse lines, or return None if any is malformed. `_find_problem` can then describe the error."""
    words = pc.ascii_split_whitespace(lines)
    entries = pc.list_slice(words, 1)
    pairs = pc.split_pattern(entries.flatten(), ":")
    if pc.any(pc.not_equal(pc.list_value_length(pairs), 2)).as_py():
        return None
    flat = pairs.flatten()
    even = np.arange(0, 2 * len(pairs), 2)
    keys = flat.take(even)  # several times as fast as `list_element`
    if pc.any(pc.invert(pc.ascii_is_decimal(keys))).as_py():
        return None
    try:
        labels = pc.list_element(words, 0).cast(pa.float64())
        indices = keys.cast(pa.uint64()).to_numpy()
        values = flat.take(even + 1).cast(pa.float64()).to_numpy()
    except pa.ArrowInvalid:
        return None
    rows = pc.list_parent_indices(entries).to_numpy()
    if not (np.abs(values) <= FLOAT32_MAX).all() or _has_duplicates(rows, indices):
        return None
    features = pa.MapArray.from_arrays(
        entries.offsets, indices.view(np.int64), values.astype(np.float32)
    )
    return pa.record_batch({SPARSE_COLUMN: features, "label": labels})


def _has_duplicates(rows: npt.NDArray[np.int64], indices: npt.NDArray[np.uint64]) -> bool:
    """Return True if two entries have the same row and index."""
    # Sorting one hash of both is far faster, and nearly always settles it.
    if np.diff(np.sort(indices + rows.view(np.uint64) * np.uint64(0x9E3779B97F4A7C15))).all():
        return False
    order = np.lexsort((indices, rows))
    return bool(((np.diff(rows[order]) == 0) & (np.diff(indices[order]) == 0)).any())


def _find_problem(line: str) -> str:
    """Describe the first error in a line; return "" if it has none."""
    label, *entries = re.split(r"\s+", line, flags=re.ASCII)
    if _number(label) is None:
        return f"label {label!r:.60} is not a number: write `label index:value …`"
    seen: set[int] = set()
    for entry in entries:
        index, _, text = entry.partition(":")
        if not index.isdecimal() or (value := _number(text)) is None:
            return f"{entry!r:.60} is not an index:value pair, such as 3:0.5"
        # Check the length first: int() rejects strings of more than 4,300 digits.
        index = index.lstrip("0") or "0"
        if len(index) > 20 or int(index) > MAX_FEATURE_INDEX:
            return f"{entry!r:.60} exceeds the maximum feature index {MAX_FEATURE_INDEX:,}"
        if not abs(value) <= FLOAT32_MAX:
            return f"feature {index} is {value}, not a finite float32"
        if int(index) in seen:
            return f"duplicate feature index {index}"
        seen.add(int(index))
    return ""


def _number(text: str) -> float | None:
    return cells.parse_number(text) if text.isprintable() else None
