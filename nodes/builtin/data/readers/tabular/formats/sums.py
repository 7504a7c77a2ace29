"""Recognizes the row of sums that a spreadsheet has below its data."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from nodes.builtin.data.readers.tabular import cells
from nodes.errors import DataError
from paramserver.base import Doubles

MIN_TERMS = 3
"""The fewest nonzero numbers that make a sum. With fewer, the rows 1, 2, 3 would end in one."""
ROUNDING = 1e-3
"""The relative error of a sum of fractions. A spreadsheet adds more digits than it saves."""

Batches = Iterable[pa.RecordBatch]


def without_sums(
    batches: Batches, again: Callable[[], Batches], confirm: Callable[[], bool]
) -> Iterator[pa.RecordBatch]:
    """Yield nonempty ``batches``, except for a last row of sums.

    In such a row, each number is the sum of its column, and one is larger than all its terms. The other
    cells are empty, except for a caption that its column does not have above.

    Args:
        batches: All rows.
        again: Returns them once more. It is called only if the last batch suggests sums.
        confirm: Called if there is such a row. It returns False to keep it.
    """
    held = None
    try:
        for batch in batches:
            if held is not None:
                yield held
            held = batch
    except DataError:  # `data.on_error` may keep the rows before the damage
        yield from [held] if held is not None else []
        raise
    if held is not None and _ends_in_sums(held, again) and confirm():
        held = held[:-1]
    if held is not None and len(held):
        yield held


def _ends_in_sums(last: pa.RecordBatch, again: Callable[[], Batches]) -> bool:
    totals = {}
    captions = {}
    stands_out = False
    for index, column in enumerate(last.columns):
        cell = column[-1:]
        total = _numbers(cell)[0]
        if np.isfinite(total):
            totals[index] = total
            above = np.nan_to_num(_numbers(column[:-1]))
            stands_out |= abs(total) > np.abs(above).max(initial=0)
            if above.any() and above.min() >= 0 and total < above.sum() * (1 - ROUNDING):
                return False  # as nearly every file shows without a second pass
        elif pa.types.is_string(cell.type) and not cells.missing_tokens(cell)[0]:
            captions[index] = cell[0]
        if len(captions) > 1:
            return False
    if not stands_out or any(_count(last, *one) > 1 for one in captions.items()):
        return False
    total = np.array([*totals.values()])
    sums, sizes, terms, reached, fractions = np.zeros((5, len(total)))
    repeats = 0
    for batch in again():  # which includes the last row
        repeats += sum(_count(batch, *one) for one in captions.items())
        values = np.nan_to_num([_numbers(batch[index]) for index in totals], posinf=0, neginf=0)
        sums += values.sum(axis=1)
        sizes += np.abs(values).sum(axis=1)
        terms += np.count_nonzero(values, axis=1)
        reached += (np.abs(values) >= np.abs(total)[:, None]).sum(axis=1)
        fractions += (values % 1 != 0).any(axis=1)
    tolerance = np.where(fractions, ROUNDING * (sizes - np.abs(total)), 0)
    are_sums = (np.abs(sums - 2 * total) <= tolerance).all()
    # A number within the rounding of zero is the "sum" of any centred column.
    is_telling = (terms > MIN_TERMS) & (reached == 1) & (np.abs(total) > tolerance)
    return bool(are_sums and repeats <= 1 and is_telling.any())


def _count(batch: pa.RecordBatch, index: int, caption: pa.Scalar) -> int:
    column = batch[index]
    return pc.equal(column, caption).true_count if column.type == caption.type else 0


def _numbers(column: pa.Array) -> Doubles:
    """Return a column's numbers, with NaN for other cells."""
    is_text = pa.types.is_string(column.type)
    numbers = cells.cast_numbers(column, integers=False) if is_text else column
    if numbers is None:
        return cells.parse_numbers(cells.strip(column), ".")
    return cells.to_doubles(numbers)
