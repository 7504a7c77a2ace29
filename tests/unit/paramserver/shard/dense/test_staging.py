"""Staged sums are returned only to the push that names them, and their memory is bounded."""

from __future__ import annotations

import tracemalloc

import numpy as np

from paramserver.cluster.map import ClusterMap
from paramserver.config.spec.table import TableSpec
from paramserver.coordination.member_info import Member
from paramserver.shard.dense.sums import MAX_SIZES, MIN_CHARGE, Staging
from tests.harness.shard import A, B

SIZE = 1 << 16
ONES = np.ones(SIZE, np.float32)


def empty_staging() -> Staging:
    shard = Member(name="s", incarnation=1, address="s:1")
    spec = TableSpec(size=SIZE)
    return Staging(ClusterMap().with_table("t", spec, [shard], replicas=1).tables["t"])


def test_copy_is_returned_once_and_only_under_its_own_key() -> None:
    staging = empty_staging()
    body = ONES.copy()
    assert staging.put(0, A, 7, 1, body)
    body.fill(np.nan)  # the receive buffer is reused
    for other in ((1, A, 7, 1), (0, B, 7, 1), (0, A._replace(incarnation=2), 7, 1), (0, A, 6, 1)):
        assert staging.take(*other) is None
    assert np.array_equal(staging.take(0, A, 7, 1), ONES)  # type: ignore[arg-type]
    assert staging.take(0, A, 7, 1) is None


def test_sums_that_were_computed_again_replace_the_earlier_ones() -> None:
    staging = empty_staging()
    assert all(staging.put(0, A, 7, token, ONES) for token in range(1, 5))
    assert staging.take(0, A, 7, 3) is None


def test_sums_expire_after_the_next_step_and_when_a_step_is_undone() -> None:
    for later, is_kept in ((8, True), (9, False), (6, False)):
        staging = empty_staging()
        assert staging.put(0, A, 7, 1, ONES)
        assert staging.put(0, B, later, 1, ONES)
        assert (staging.take(0, A, 7, 1) is not None) == is_kept


def test_room_is_twice_the_table_and_comes_back() -> None:
    staging = empty_staging()
    assert [staging.put(index, A, 0, 1, ONES) for index in range(3)] == [True, True, False]
    assert staging.take(0, A, 0, 1) is not None
    assert [staging.put(0, B, 0, 1, body) for body in (ONES[:0], ONES)] == [False, True]
    assert all(staging.put(index, A, 2, 1, ONES) for index in range(2))


def test_tiny_bodies_are_limited_in_number() -> None:
    staging = empty_staging()
    stored = [staging.put(index, A, 0, 1, ONES[:1]) for index in range(1000)]
    assert sum(stored) == 2 * SIZE // MIN_CHARGE


def test_bodies_of_ever_new_sizes_do_not_accumulate() -> None:
    staging = empty_staging()
    tracemalloc.start()
    try:
        assert all(staging.put(0, A, 0, 1, ONES[cut:]) for cut in range(100))
        assert tracemalloc.get_traced_memory()[1] < (MAX_SIZES + 2) * ONES.nbytes
    finally:
        tracemalloc.stop()
