"""The bounds of a table's slices."""

from __future__ import annotations

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from paramserver.config.spec.slicing import slice_bounds


@given(st.integers(1, 1 << 33))
def test_bounds_cover_the_table_in_slices_of_the_promised_size(size: int) -> None:
    bounds = slice_bounds(size, 4096)
    assert bounds[0] == 0
    assert bounds[-1] == size
    lengths = [(b - a) * 4 for a, b in pairwise(bounds)]
    assert len(lengths) <= 4096
    assert all(length % 128 == 0 for length in lengths[:-1])
    assert len(set(lengths[:-1])) <= 1
    if size * 4 >= 16 * 4096:
        assert len(lengths) >= 16
    if len(lengths) > 1:
        assert lengths[0] >= 4096
    if size * 4 <= 4096 * 4 * 1024 * 1024:
        assert lengths[0] <= 4 * 1024 * 1024


@given(st.integers(1, 1 << 33))
def test_default_bounds_ascend_and_are_aligned(size: int) -> None:
    bounds = slice_bounds(size)
    assert (bounds[0], bounds[-1]) == (0, size)
    assert len(bounds) - 1 <= 4096
    assert all(start < stop and start % 32 == 0 for start, stop in pairwise(bounds))


def test_the_last_two_large_slices_are_halved() -> None:
    mebibytes = [(stop - start) >> 18 for start, stop in pairwise(slice_bounds(10 << 20))]
    assert mebibytes == [4] * 8 + [2] * 4


def test_bounds_are_stable() -> None:
    assert slice_bounds(4810, 4096) == (0, 1024, 2048, 3072, 4096, 4810)
    assert slice_bounds(407_050) == (0, 203_552, 407_050)


@pytest.mark.parametrize(
    ("size", "slices"),
    [
        (4810, 1),
        (249_999, 1),
        (250_000, 2),
        (999_999, 2),
        (1_000_000, 4),
        (16_000_000, 18),
        (80_000_000, 78),
    ],
)
def test_a_table_has_only_as_many_slices_as_its_size_justifies(size: int, slices: int) -> None:
    assert len(slice_bounds(size)) - 1 == slices


@pytest.mark.parametrize("size", [0, -1])
def test_empty_table_is_rejected(size: int) -> None:
    with pytest.raises(ValueError, match="at least one element"):
        slice_bounds(size)
