"""BSP pushes: ordered summation, duplicate microbatches, and overflowing steps."""

from __future__ import annotations

from fractions import Fraction
from typing import Any

import numpy as np
import pytest

from paramserver.errors import BadMessage, Evicted, NonFinite, Rejected
from paramserver.spec.table import Optimizer
from tests.harness.shard import ADD, SIZE, A, FakeShard

ONE = np.ones(SIZE, np.float32)


def test_microbatches_are_summed_in_index_order_and_weighted_by_examples() -> None:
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


def nearest(exact: Fraction) -> np.float32:
    """Round to float32 once: to nearest, ties to even."""
    guess = np.float32(float(exact))
    around = [np.nextafter(guess, np.float32(side)) for side in (-np.inf, np.inf)]
    return min(
        (guess, *around),
        key=lambda one: (abs(Fraction(float(one)) - exact), int(one.view(np.uint32)) & 1),
    )


@pytest.mark.parametrize(
    "counts", [[10] * 10, [12, 0, 7, 1, 0, 30, 11, 13, 17, 9], [0, 0, 99, 1], [100]]
)
def test_weighted_mean_is_correctly_rounded(counts: list[int], rng: np.random.Generator) -> None:
    # Model averaging: 100 examples are split over the workers, and their weights are averaged.
    shard = FakeShard(steps=len(counts), combine="mean")
    spread = 10.0 ** rng.integers(-3, 3, (len(counts), SIZE))
    pushed = (rng.standard_normal((len(counts), SIZE)) * spread).astype(np.float32)
    for microbatch in rng.permutation(len(counts)):
        shard.finish(
            shard.push_microbatch(0, int(microbatch), pushed[microbatch], counts[microbatch])
        )
    exact = [
        sum(
            (Fraction(n) * Fraction(float(w)) for n, w in zip(counts, column, strict=True)),
            Fraction(0),
        )
        / 100
        for column in pushed.T
    ]
    np.testing.assert_array_equal(shard.weights(), [nearest(one) for one in exact])
    assert [(slice_.step, slice_.weights.n) for slice_ in shard.slices] == [(1, 1)] * 3
    for microbatch in range(len(counts)):  # the next step starts a new sum
        shard.finish(
            shard.push_microbatch(1, microbatch, np.full(SIZE, 3, np.float32), counts[microbatch])
        )
    assert (shard.weights() == 3).all()


def test_a_mean_of_large_weights_does_not_overflow() -> None:
    shard = FakeShard(steps=2, combine="mean")
    largest = np.full(SIZE, np.finfo(np.float32).max, np.float32)
    for microbatch in (0, 1):
        shard.finish(shard.push_microbatch(0, microbatch, largest, 50))
    np.testing.assert_array_equal(shard.weights(), largest)


def test_duplicate_and_late_microbatches_are_ignored() -> None:
    shard = FakeShard(steps=2)
    shard.finish(shard.push_microbatch(0, 0, ONE))
    again = shard.push_microbatch(0, 0, 9 * ONE)
    assert (again.duplicates, again.has_job) == (3, False)
    shard.finish(shard.push_microbatch(0, 1, ONE))
    late = shard.push_microbatch(0, 1, 9 * ONE)
    assert (late.duplicates, late.has_job) == (3, False)
    assert (shard.weights() == -1).all()
    with pytest.raises(Rejected, match="step 3"):
        shard.push_microbatch(3, 0, ONE)
    with pytest.raises(BadMessage, match="microbatch 2 is out of range: a step has 2"):
        shard.push_microbatch(1, 2, ONE)


def test_microbatch_of_an_evicted_worker_is_rejected() -> None:
    shard = FakeShard(steps=2)
    shard.table.dedup.evict(A)
    with pytest.raises(Evicted):
        shard.push_microbatch(0, 0, ONE)


def test_out_of_order_microbatches_are_copied() -> None:
    shard = FakeShard(steps=3)
    for microbatch in (2, 1):
        mine = ONE.copy()
        assert not shard.push_microbatch(0, microbatch, mine).has_job
        mine[:] = 9
    shard.finish(shard.push_microbatch(0, 0, ONE))
    assert (shard.weights() == -1).all()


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


@pytest.mark.parametrize("combine", ["update", "mean"])
def test_mean_without_examples_is_rejected(combine: Any) -> None:
    shard = FakeShard(steps=2, combine=combine)
    shard.finish(shard.push_microbatch(0, 0, ONE, 0))
    if combine == "update":
        shard.finish(shard.push_microbatch(0, 1, ONE, 0))
        assert (shard.weights() == -2).all()
        return
    with pytest.raises(BadMessage, match="no example"):
        shard.push_microbatch(0, 1, ONE, 0)
    shard.finish(shard.push_microbatch(0, 1, ONE, 3))
    assert (shard.weights() == 1).all()
