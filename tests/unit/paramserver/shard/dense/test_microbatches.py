"""BSP pushes: ordered summation, duplicate microbatches, and overflowing steps."""

from __future__ import annotations

from itertools import pairwise
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from paramserver.base.spans import Span
from paramserver.client.steps import PartialSum
from paramserver.config.spec.reduction import subtrees
from paramserver.config.spec.table import Optimizer
from paramserver.errors import BadMessage, Evicted, NonFinite, StepNotOpen
from tests.harness.cluster import tree_sum
from tests.harness.shard import ADD, SIZE, A, FakeShard

ONE = np.ones(SIZE, np.float32)


def test_microbatches_are_summed_in_tree_order_and_weighted_by_examples() -> None:
    shard = FakeShard(steps=3)
    pieces = [np.full(SIZE, value, np.float32) for value in (1e8, -1e8, 1.0)]
    counts = (2, 1, 1)
    for microbatch in (2, 0):
        shard.finish(shard.push_microbatch(0, microbatch, pieces[microbatch], counts[microbatch]))
        assert shard.slices[0].step == 0
        assert (shard.weights() == 0).all()
    shard.finish(shard.push_microbatch(0, 1, pieces[1], counts[1]))
    # (1e8 − 1e8) + 1 is 1; in another order float32 loses the 1.
    assert (shard.weights() == -0.25).all()
    assert [slice_.step for slice_ in shard.slices] == [1, 1, 1]


def test_duplicate_and_late_microbatches_are_ignored() -> None:
    shard = FakeShard(steps=2)
    shard.finish(shard.push_microbatch(0, 0, ONE))
    again = shard.push_microbatch(0, 0, 9 * ONE)
    assert (again.duplicates, again.has_job) == (3, False)
    shard.finish(shard.push_microbatch(0, 1, ONE))
    late = shard.push_microbatch(0, 1, 9 * ONE)
    assert (late.duplicates, late.has_job) == (3, False)
    assert (shard.weights() == -1).all()
    with pytest.raises(StepNotOpen, match="step 3"):
        shard.push_microbatch(3, 0, ONE)
    with pytest.raises(BadMessage, match="microbatch 2 .* range"):
        shard.push_microbatch(1, 2, ONE)


def test_microbatch_of_an_evicted_worker_is_rejected() -> None:
    shard = FakeShard(steps=2)
    shard.table.dedup.evict(A)
    with pytest.raises(Evicted):
        shard.push_microbatch(0, 0, ONE)


@settings(max_examples=60, deadline=None)
@given(st.data(), st.integers(1, 21), st.booleans())
def test_result_does_not_depend_on_how_microbatches_are_grouped(
    data: st.DataObject, count: int, may_hold: bool
) -> None:
    """Ranges overlap, as after a reassignment, and jobs run at arbitrary times after their push."""
    rng = np.random.default_rng(count)
    leaves = [
        *(rng.standard_normal((count, SIZE)) * 10.0 ** rng.integers(-3, 3, (count, 1))).astype(
            np.float32
        )
    ]
    ends = st.sets(st.integers(0, count), min_size=2, max_size=2).map(sorted)
    edges = sorted({0, count} | data.draw(st.sets(st.integers(0, count))))
    ranges = data.draw(st.permutations([*pairwise(edges), *data.draw(st.lists(ends, max_size=4))]))
    shard = FakeShard(steps=1)
    queue = []
    if not may_hold:
        shard.bodies.limit = 0
    for start, stop in ranges:
        sums = [
            PartialSum(span, 3 * len(span), tree_sum(leaves[span.start : span.stop]))
            for span in subtrees(Span(start, stop), count)
        ]
        queue.append(shard.push_sums(0, sums, count))
        for _ in range(data.draw(st.integers(0, len(queue)))):
            shard.finish(queue.pop(0))
    shard.finish(*queue)
    expected = -(np.float32(1 / (3 * count)) * tree_sum(leaves))
    np.testing.assert_array_equal(shard.weights(), expected)
    assert shard.bodies.size == 0


def test_waiting_sums_stay_in_their_requests_up_to_a_limit() -> None:
    shard = FakeShard(steps=8)
    shard.bodies.limit = 2 * ONE.nbytes
    for microbatch, held in ((0, 1), (2, 2), (4, 0), (6, 1), (1, 1), (3, 1), (5, 1), (7, 0)):
        shard.finish(shard.push_microbatch(0, microbatch, ONE))
        assert shard.bodies.size == held * ONE.nbytes
    assert (shard.weights() == -1).all()


def test_lost_slices_and_dropped_tables_release_their_requests() -> None:
    shard = FakeShard(steps=2)
    shard.push_microbatch(0, 0, ONE)
    closing = shard.push_microbatch(0, 1, ONE)
    shard.table.remove_slice(1)
    shard.finish(closing)
    assert ([slice_.step for slice_ in shard.slices], shard.bodies.size) == ([1, 0, 1], 0)
    shard.push_microbatch(1, 0, ONE[:1024], slices=shard.slices[:1])
    shard.store.drop("t")
    assert shard.bodies.size == 0


@pytest.mark.parametrize(
    ("combine", "spans", "count", "problem"),
    [
        ("update", [(1, 3)], 4, "not a subtree"),
        ("update", [(0, 3)], 4, "not a subtree"),
        ("update", [(2, 2)], 4, "not a subtree"),
        ("update", [(0, 2), (1, 2)], 4, "not after the previous"),
        ("update", [(0, 1)], 5, "has 4 microbatches, not 5"),
    ],
)
def test_invalid_sums_change_nothing(
    combine: Any, spans: list[tuple[int, int]], count: int, problem: str
) -> None:
    shard = FakeShard(steps=4, combine=combine)
    shard.push_microbatch(0, 3, ONE)
    with pytest.raises(BadMessage, match=problem):
        shard.push_sums(0, [PartialSum(Span(*span), 1, ONE) for span in spans], count)
    assert [slice_.sums.received for slice_ in shard.slices] == [1, 1, 1]
    assert shard.bodies.size == ONE.nbytes


@pytest.mark.parametrize("optimizer", [ADD, Optimizer(name="adam")])
def test_overflowing_step_stops_the_table(optimizer: Optimizer) -> None:
    """The microbatches are finite but their sum is not: nothing is published, and no push hangs."""
    shard = FakeShard(steps=2, optimizer=optimizer)
    shard.finish(shard.push_microbatch(0, 0, ONE), shard.push_microbatch(0, 1, ONE))
    before = shard.weights()
    huge = np.full(SIZE, 3e38, np.float32)
    shard.finish(shard.push_microbatch(1, 0, huge))
    assert isinstance(shard.run(shard.push_microbatch(1, 1, huge))[0], NonFinite)
    np.testing.assert_array_equal(shard.weights(), before)
    for microbatch in (0, 1):  # retries get the same error
        with pytest.raises(NonFinite, match="step 1 of table 't' overflowed"):
            shard.push_microbatch(1, microbatch, ONE)


def test_a_step_without_examples_is_applied() -> None:
    shard = FakeShard(steps=2)
    for microbatch in range(2):
        shard.finish(shard.push_microbatch(0, microbatch, ONE, 0))
    assert (shard.weights() == -2).all()
