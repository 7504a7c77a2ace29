"""Pushes of bsp: microbatches summed in order, repeats that do nothing, steps that overflow."""

from __future__ import annotations

from fractions import Fraction
from typing import Any

import numpy as np
import pytest

from paramserver.errors import BadMessage, Evicted, NonFinite, Rejected
from paramserver.spec.table import Optimizer
from tests.harness.shard import ADD, SIZE, A, FakeShard

ONE = np.ones(SIZE, np.float32)


def test_microbatches_are_summed_in_microbatch_order_and_weighted_by_examples() -> None:
    bench = FakeShard(steps=3)
    pieces = [np.full(SIZE, value, np.float32) for value in (1e8, -1e8, 1.0)]
    counts = (2, 1, 1)
    for microbatch in (2, 0):
        bench.finish(bench.push_microbatch(0, microbatch, pieces[microbatch], counts[microbatch]))
        assert bench.slices[0].step == 0
        assert (bench.weights() == 0).all()
    bench.finish(bench.push_microbatch(0, 1, pieces[1], counts[1]))
    # (1e8 − 1e8) + 1 is 1; in another order float32 loses the 1.
    assert (bench.weights() == -0.25).all()
    assert [slice_.step for slice_ in bench.slices] == [1, 1, 1]


def nearest(exact: Fraction) -> np.float32:
    """Round to float32 once: to the nearest, and to the even one of two that are as near."""
    guess = np.float32(float(exact))
    around = [np.nextafter(guess, np.float32(side)) for side in (-np.inf, np.inf)]
    return min(
        (guess, *around),
        key=lambda one: (abs(Fraction(float(one)) - exact), int(one.view(np.uint32)) & 1),
    )


@pytest.mark.parametrize(
    "counts", [[10] * 10, [12, 0, 7, 1, 0, 30, 11, 13, 17, 9], [0, 0, 99, 1], [100]]
)
def test_the_mean_of_weights_is_exact_to_float32_s_last_bit(
    counts: list[int], rng: np.random.Generator
) -> None:
    # As iterative reduce does it: 100 examples dealt to 10 workers, and their weights averaged.
    bench = FakeShard(steps=len(counts), combine="mean")
    spread = 10.0 ** rng.integers(-3, 3, (len(counts), SIZE))
    pushed = (rng.standard_normal((len(counts), SIZE)) * spread).astype(np.float32)
    for microbatch in rng.permutation(len(counts)):
        bench.finish(
            bench.push_microbatch(0, int(microbatch), pushed[microbatch], counts[microbatch])
        )
    exact = [
        sum(
            (Fraction(n) * Fraction(float(w)) for n, w in zip(counts, column, strict=True)),
            Fraction(0),
        )
        / 100
        for column in pushed.T
    ]
    np.testing.assert_array_equal(bench.weights(), [nearest(one) for one in exact])
    assert [(slice_.step, slice_.weights.n) for slice_ in bench.slices] == [(1, 1)] * 3
    for microbatch in range(len(counts)):  # a second step begins its sum anew
        bench.finish(
            bench.push_microbatch(1, microbatch, np.full(SIZE, 3, np.float32), counts[microbatch])
        )
    assert (bench.weights() == 3).all()


def test_a_mean_of_large_weights_does_not_overflow() -> None:
    bench = FakeShard(steps=2, combine="mean")
    largest = np.full(SIZE, np.finfo(np.float32).max, np.float32)
    for microbatch in (0, 1):
        bench.finish(bench.push_microbatch(0, microbatch, largest, 50))
    np.testing.assert_array_equal(bench.weights(), largest)


def test_the_first_copy_of_a_microbatch_counts_and_one_of_a_closed_step_does_nothing() -> None:
    bench = FakeShard(steps=2)
    bench.finish(bench.push_microbatch(0, 0, ONE))
    again = bench.push_microbatch(0, 0, 9 * ONE)
    assert (again.duplicates, again.due) == (3, False)
    bench.finish(bench.push_microbatch(0, 1, ONE))
    late = bench.push_microbatch(0, 1, 9 * ONE)
    assert (late.duplicates, late.due) == (3, False)
    assert (bench.weights() == -1).all()
    with pytest.raises(Rejected, match="step 3"):
        bench.push_microbatch(3, 0, ONE)
    with pytest.raises(BadMessage, match="microbatch 2 of a step that has 2"):
        bench.push_microbatch(1, 2, ONE)


def test_a_dropped_worker_s_microbatch_is_refused() -> None:
    bench = FakeShard(steps=2)
    bench.table.dedup.evict(A)
    with pytest.raises(Evicted):
        bench.push_microbatch(0, 0, ONE)


def test_microbatches_that_wait_are_copied() -> None:
    bench = FakeShard(steps=3)
    for microbatch in (2, 1):
        mine = ONE.copy()
        assert not bench.push_microbatch(0, microbatch, mine).due
        mine[:] = 9
    bench.finish(bench.push_microbatch(0, 0, ONE))
    assert (bench.weights() == -1).all()


@pytest.mark.parametrize("optimizer", [ADD, Optimizer(name="adam")])
def test_a_step_that_overflows_ends_in_an_answer(optimizer: Optimizer) -> None:
    """Each microbatch is finite, and their sum is not: nothing is published, and nobody waits for more."""
    bench = FakeShard(steps=2, optimizer=optimizer)
    bench.finish(bench.push_microbatch(0, 0, ONE), bench.push_microbatch(0, 1, ONE))
    before = bench.weights()
    huge = np.full(SIZE, 3e38, np.float32)
    bench.finish(bench.push_microbatch(1, 0, huge))
    assert isinstance(bench.run(bench.push_microbatch(1, 1, huge))[0], NonFinite)
    np.testing.assert_array_equal(bench.weights(), before)
    for microbatch in (0, 1):  # who pushes again, or waits, is told the same
        with pytest.raises(NonFinite, match="step 1 of table 't' has overflowed"):
            bench.push_microbatch(1, microbatch, ONE)


@pytest.mark.parametrize("combine", ["update", "mean"])
def test_a_mean_without_examples_is_refused(combine: Any) -> None:
    bench = FakeShard(steps=2, combine=combine)
    bench.finish(bench.push_microbatch(0, 0, ONE, 0))
    if combine == "update":
        bench.finish(bench.push_microbatch(0, 1, ONE, 0))
        assert (bench.weights() == -2).all()
        return
    with pytest.raises(BadMessage, match="no example"):
        bench.push_microbatch(0, 1, ONE, 0)
    bench.finish(bench.push_microbatch(0, 1, ONE, 3))
    assert (bench.weights() == 1).all()
