"""Encoded rows expand to the same dense features, however many there are."""

import numpy as np
import pytest

from nodes.builtin.data.encoded import MIN_ASSIGNED_CELLS, Encoded, Sparse


@pytest.mark.parametrize("rows", [2, MIN_ASSIGNED_CELLS])
@pytest.mark.parametrize(("columns", "expected"), [([0, 2], [7, 1, 0, 1]), ([1, 1], [7, 0, 2, 0])])
def test_entries_in_one_column_are_summed(
    rows: int, columns: list[int], expected: list[int]
) -> None:
    starts = np.arange(0, 2 * rows + 1, 2)
    sparse = Sparse(starts, np.tile(columns, rows), np.ones(2 * rows, np.float32), 3)
    dense = Encoded(np.full((rows, 1), 7, np.float32), sparse).to_dense()
    np.testing.assert_array_equal(dense, np.tile(expected, (rows, 1)))
