"""SSP and ASP pushes are applied atomically and exactly once."""

from __future__ import annotations

import math
import random
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from paramserver.base.identity import PeerId
from paramserver.config.spec.table import Optimizer
from paramserver.errors import NonFinite, Rejected
from paramserver.shard.dense.pushes import SequencedPush, apply_directly
from paramserver.shard.messages import Push, PushedSlice
from paramserver_kernels.optimizer import OPTIMIZERS
from tests.harness.shard import SIZE, A, B, FakeShard


def test_retried_push_is_applied_once() -> None:
    shard = FakeShard()
    first = shard.push(A, 0, 1.0)
    again = shard.push(A, 0, 1.0)
    assert (again.has_job, again.in_flight_mask) == (False, 0b111)
    shard.finish(first)
    assert (shard.weights() == -1).all()
    late = shard.push(A, 0, 1.0)
    assert (late.has_job, late.duplicates, late.in_flight_mask) == (False, 3, 0)
    assert (shard.table.applied, shard.table.duplicates) == (1, 1)


def test_staleness_counts_the_updates_since_the_pull() -> None:
    shard = FakeShard()
    first = shard.push(A, 0, 1.0)
    second = shard.push(B, 0, 1.0)
    shard.finish(first, second)
    assert (first.staleness, second.staleness) == ([0, 0, 0], [1, 1, 1])
    assert shard.table.staleness.max == 1


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_a_push_that_overflows_one_slice_changes_none(name: str) -> None:
    """Weights and optimizer state are unchanged, and later pushes are unaffected."""
    shards = [FakeShard(optimizer=Optimizer(name=name)) for _ in range(2)]
    for shard in shards:
        shard.finish(shard.push(A, 0, 1.0))
    shard, spared = shards
    before = shard.weights()
    for sequence, (value, scale) in enumerate(
        [(math.nan, 1.0), (math.inf, 1.0), (3e38, 3e38), (1.0, math.inf)], start=1
    ):
        gradient = np.ones(SIZE, np.float32)
        gradient[-7] = value
        (error,) = shard.run(shard.push(A, sequence, gradient, sequence, scale=scale))
        assert isinstance(error, NonFinite)
        assert "a#0001 to table 't'" in str(error)
        np.testing.assert_array_equal(shard.weights(), before)
    assert (shard.table.rejected, shard.table.applied, shard.table.stopped) == (4, 1, None)
    for one in shards:
        one.finish(one.push(A, 9, 2.0, 9), one.push(B, 0, 3.0))
    np.testing.assert_array_equal(shard.weights(), spared.weights())
    assert [slice_.weights.n for slice_ in shard.slices] == [3, 3, 3]


def test_wrong_push_method_names_the_right_one() -> None:
    with pytest.raises(Rejected, match=r"uses BSP: call push_microbatch\(\) instead"):
        FakeShard(steps=1).push(A, 0, 1.0)
    with pytest.raises(Rejected, match=r"uses ASP: call push\(\) instead"):
        FakeShard().push_microbatch(0, 0, np.ones(SIZE, np.float32))


@settings(max_examples=40, deadline=None)
@given(st.integers(0, 10**6))
def test_integer_pushes_sum_exactly_under_retries_and_any_batching(seed: int) -> None:
    """Several workers push, with random retries, rejections and batch sizes."""
    chance = random.Random(seed)
    shard = FakeShard()
    waiting: list[SequencedPush] = []
    total = 0
    sent: dict[PeerId, int] = {A: 0, B: 0}
    refused: set[PeerId] = set()
    for _ in range(60):
        worker = chance.choice([A, B])
        if sent[worker] and worker not in refused and chance.random() < 0.3:
            repeat = shard.push(worker, sent[worker] - 1, 1000.0)
            assert not repeat.has_job
        elif chance.random() < 0.1:
            waiting.append(shard.push(worker, sent[worker], math.inf))
            sent[worker] += 1
            refused.add(worker)
        else:
            value = chance.randrange(10)
            total += value
            refused.discard(worker)
            waiting.append(shard.push(worker, sent[worker], float(value)))
            sent[worker] += 1
        if chance.random() < 0.4:
            shard.finish(*waiting)
            waiting.clear()
    shard.finish(*waiting)
    assert (shard.weights() == -total).all()


@pytest.mark.parametrize("name", ["sgd", "momentum", "adam"])
def test_direct_update_equals_a_planned_one(name: Any, rng: np.random.Generator) -> None:
    optimizer = Optimizer(name=name, learning_rate=0.1, warmup=3, reset_every=4)
    planned = FakeShard(optimizer=optimizer)
    direct = FakeShard(optimizer=optimizer)
    slice_ = direct.slices[1]
    runner = direct.runners[direct.table.optimizer]
    applied = 0
    for sequence in range(8):
        gradient = rng.standard_normal(slice_.size, np.float32)
        planned.finish(planned.push(A, sequence, gradient, 0, 0.5, planned.slices[1:2]))
        message = Push("t", *A, sequence, 0, 0.5, [PushedSlice(1, 7, 0)])
        assert apply_directly(direct.table, message, slice_, gradient + np.inf, runner) is None
        staleness = apply_directly(direct.table, message, slice_, gradient, runner)
        if staleness is None:
            direct.finish(direct.push(A, sequence, gradient, 0, 0.5, [slice_]))
        applied += staleness == sequence
        assert apply_directly(direct.table, message, slice_, gradient, runner) is None
        assert direct.push(A, sequence, gradient, slices=[slice_]).duplicates == 1
        assert direct.weights().tobytes() == planned.weights().tobytes()
    assert applied >= 6
