"""Keys, initial values and blocks of rows."""

from __future__ import annotations

import numpy as np
import pytest

from paramserver import SparseOptimizer
from paramserver.config.spec.rows import (
    RowBlock,
    RowsSpec,
    add_blocks,
    coalesce,
    distinct_keys,
    ids_of,
    initial_rows,
    keys_of,
    read_blocks,
    slice_offsets,
)
from paramserver.config.spec.table import TableSpec
from paramserver.errors import BadMessage, UserError


def test_keys_are_a_bijection_that_spreads_consecutive_ids(rng: np.random.Generator) -> None:
    ids = np.concatenate([[0, -1, -(2**63), 2**63 - 1], rng.integers(-(2**63), 2**63 - 1, 1000)])
    assert (ids_of(keys_of(ids)) == ids).all()
    sizes = np.diff(slice_offsets(np.sort(keys_of(np.arange(70_000) << 20)), 7))
    assert sizes.min() > 9_600
    assert sizes.max() < 10_400


def test_keys_match_splitmix64() -> None:
    """Model files store keys, so they may never change. This is the generator's first output."""
    assert keys_of(np.zeros(1, np.int64))[0] == 0xE220A8397B1DCDAF


def test_initial_rows_are_uniform_and_depend_only_on_seed_and_id() -> None:
    spec = RowsSpec(dim=5, init_scale=0.5, seed=3)
    keys = keys_of(np.arange(20_000))
    rows = initial_rows(spec, keys)
    assert np.abs(rows).max() <= 0.5
    np.testing.assert_allclose(np.cov(rows.T), np.eye(5) / 12, atol=0.003)
    assert (initial_rows(spec, keys[7:8]) == rows[7]).all()
    other = initial_rows(spec.model_copy(update={"seed": 4}), keys)
    assert abs(np.corrcoef(rows[:, 0], other[:, 0])[0, 1]) < 0.03


def test_repeated_ids_are_summed(rng: np.random.Generator) -> None:
    ids = rng.integers(-20, 20, 300)
    values = rng.integers(-9, 9, (300, 3)).astype(np.float32)
    expected = np.zeros((40, 3), np.float32)
    np.add.at(expected, ids, values)
    keys, positions = distinct_keys(ids)
    assert (keys[positions] == keys_of(ids)).all()
    halves = coalesce(ids[:30], values[:30]), coalesce(ids[30:], values[30:])
    for block in coalesce(ids, values), add_blocks(*halves), add_blocks(*halves[::-1]):
        assert (block.keys == keys).all()
        assert (block.values == expected[ids_of(keys)]).all()


@pytest.mark.parametrize(("keys", "rows"), [([2, 1], 2), ([1, 1], 2), ([1, 2], 1), ([1, 2], 2**50)])
def test_malformed_blocks_are_rejected(keys: list[int], rows: int) -> None:
    body = b"".join(RowBlock(np.array(keys, np.uint64), np.ones((2, 3), np.float32)).buffers())
    with pytest.raises(BadMessage):
        read_blocks(memoryview(body), [(rows, 3)])


def test_optimizer_rejects_what_it_would_ignore() -> None:
    with pytest.raises(UserError, match="sgd does not use l1"):
        SparseOptimizer(name="sgd", l1=1.0)


@pytest.mark.parametrize("size", [0, 1, 5000, 100_000_000])
def test_dense_elements_are_spread_over_the_slices_of_rows(size: int) -> None:
    bounds = TableSpec(size=size, rows={"a": RowsSpec(dim=1)}, row_slices=4).bounds
    assert (bounds[0], bounds[-1], len(bounds)) == (0, size, 25 if size > 5000 else 5)
    assert 0 <= np.diff(bounds).min() <= np.diff(bounds).max() <= 4 << 20


@pytest.mark.parametrize("count", [0, 1, 64, 500])
def test_keys_that_differ_only_in_their_low_bits_are_sorted(
    rng: np.random.Generator, count: int
) -> None:
    keys = rng.integers(8, size=count, dtype=np.uint64) << 61 | rng.integers(
        9, size=count, dtype=np.uint64
    )
    values = rng.standard_normal((count, 2), np.float32)
    np.testing.assert_equal(distinct_keys(ids_of(keys)), np.unique(keys, return_inverse=True))
    order = keys.argsort(kind="stable")
    distinct, first = np.unique(keys[order], return_index=True)
    expected = distinct, np.add.reduceat(values[order], first)
    np.testing.assert_equal(tuple(coalesce(ids_of(keys), values)), expected)


@pytest.mark.parametrize(("tables", "dim"), [(1, 65536), (64, 1)])
def test_a_table_cannot_exhaust_a_shard_before_it_has_a_row(tables: int, dim: int) -> None:
    rows = {str(index): RowsSpec(dim=dim) for index in range(tables)}
    assert TableSpec(size=0, rows=rows, row_slices=256).slices == 256
    with pytest.raises(ValueError, match="row_slices: 4,096 are too many"):
        TableSpec(size=0, rows=rows, row_slices=4096)
