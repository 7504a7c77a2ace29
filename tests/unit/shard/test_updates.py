"""Pushes of ssp and asp: applied once and wholly, or not at all."""

from __future__ import annotations

import math
import random

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from paramserver.base.identity import PeerId
from paramserver.errors import NonFinite, Rejected
from paramserver.shard.pushes import SequencedPush
from paramserver.spec.table import Optimizer
from paramserver_kernels.optimizer import OPTIMIZERS
from tests.harness.shard import SIZE, A, B, FakeShard


def test_a_push_is_applied_once_however_often_it_is_sent() -> None:
    bench = FakeShard()
    first = bench.push(A, 0, 1.0)
    again = bench.push(A, 0, 1.0)
    assert (again.due, again.joined) == (False, 0b111)
    bench.finish(first)
    assert (bench.weights() == -1).all()
    late = bench.push(A, 0, 1.0)
    assert (late.due, late.duplicates, late.joined) == (False, 3, 0)
    assert (bench.table.applied, bench.table.duplicates) == (1, 1)


def test_staleness_counts_the_updates_since_the_version_pulled() -> None:
    bench = FakeShard()
    first, second = bench.push(A, 0, 1.0), bench.push(B, 0, 1.0)
    bench.finish(first, second)
    assert (first.staleness, second.staleness) == ([0, 0, 0], [1, 1, 1])
    assert bench.table.staleness.max == 1


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_a_push_that_overflows_one_slice_changes_none(name: str) -> None:
    """Neither weights nor optimizer state, and later pushes go on as if it had never been."""
    benches = [FakeShard(optimizer=Optimizer(name=name)) for _ in range(2)]
    for bench in benches:
        bench.finish(bench.push(A, 0, 1.0))
    bench, spared = benches
    before = bench.weights()
    for sequence, (value, scale) in enumerate(
        [(math.nan, 1.0), (math.inf, 1.0), (3e38, 3e38), (1.0, math.inf)], start=1
    ):
        gradient = np.ones(SIZE, np.float32)
        gradient[-7] = value
        (error,) = bench.run(bench.push(A, sequence, gradient, sequence, scale=scale))
        assert isinstance(error, NonFinite)
        assert "a#0001 to table 't'" in str(error)
        np.testing.assert_array_equal(bench.weights(), before)
    assert (bench.table.rejected, bench.table.applied, bench.table.stopped) == (4, 1, None)
    for one in benches:
        one.finish(one.push(A, 9, 2.0, 9), one.push(B, 0, 3.0))
    np.testing.assert_array_equal(bench.weights(), spared.weights())
    assert [slice_.weights.n for slice_ in bench.slices] == [3, 3, 3]


def test_a_push_of_steps_is_told_which_call_fits() -> None:
    with pytest.raises(
        Rejected, match=r"in steps \(bsp\): push it a microbatch of one, by push_microbatch"
    ):
        FakeShard(steps=1).push(A, 0, 1.0)
    with pytest.raises(
        Rejected, match=r"whole updates \(asp\), not microbatches of a step: .* by push\(\)"
    ):
        FakeShard().push_microbatch(0, 0, np.ones(SIZE, np.float32))


@settings(max_examples=40, deadline=None)
@given(st.integers(0, 10**6))
def test_integer_pushes_sum_exactly_under_repeats_and_any_batching(seed: int) -> None:
    """Pushes of several workers, repeated at random, some refused, in batches of random size."""
    chance = random.Random(seed)
    bench = FakeShard()
    waiting: list[SequencedPush] = []
    total = 0
    sent: dict[PeerId, int] = {A: 0, B: 0}
    refused: set[PeerId] = set()
    for _ in range(60):
        worker = chance.choice([A, B])
        if sent[worker] and worker not in refused and chance.random() < 0.3:
            repeat = bench.push(worker, sent[worker] - 1, 1000.0)
            assert not repeat.due
        elif chance.random() < 0.1:
            waiting.append(bench.push(worker, sent[worker], math.inf))
            sent[worker] += 1
            refused.add(worker)
        else:
            value = chance.randrange(10)
            total += value
            refused.discard(worker)
            waiting.append(bench.push(worker, sent[worker], float(value)))
            sent[worker] += 1
        if chance.random() < 0.4:
            bench.finish(*waiting)
            waiting.clear()
    bench.finish(*waiting)
    assert (bench.weights() == -total).all()
