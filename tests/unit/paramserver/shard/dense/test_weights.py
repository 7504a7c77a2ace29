"""BSP steps with microbatch weights and frozen elements, against a float64 reference."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from paramserver.base.arrays import Floats
from paramserver.base.spans import Span
from paramserver.client.steps import PartialSum
from paramserver.config.spec.table import Optimizer, OptimizerPhase
from paramserver.errors import BadMessage, NonFinite
from paramserver.shard.dense.steps import StepWork, unblocked_slices
from tests.harness.shard import SIZE, FakeShard

STATE = 20
TRAINABLE = SIZE - STATE
ONE = np.ones(SIZE, np.float32)


def push(shard: FakeShard, sums: list[PartialSum]) -> None:
    """Push each sum of the open step by itself, and run both passes."""
    step = shard.table.step
    for partial in sums:
        shard.finish(shard.push_sums(step, [partial]))
    shard.finish(StepWork(shard.table, unblocked_slices(shard.table), shard.bodies))


def state_of(shard: FakeShard) -> Floats:
    return np.concatenate([np.array(slice_.state) for slice_ in shard.slices], axis=-1)


@pytest.mark.parametrize("clips", [False, True])
def test_steps_match_the_reference(clips: bool, rng: np.random.Generator) -> None:
    limits: dict[str, Any] = {"clip_value": 0.3, "clip_norm": 2.0} if clips else {}
    shard = FakeShard(3, Optimizer(learning_rate=0.1, weight_decay=0.2, **limits), state=STATE)
    weights = np.zeros(SIZE)
    for _ in range(8):
        gradients = rng.standard_normal((3, SIZE), np.float32)
        tokens = rng.uniform(1, 4, 3).tolist()
        sums = [PartialSum(Span(i, i + 1), 2, gradients[i], tokens[i]) for i in range(3)]
        push(shard, [sums[i] for i in rng.permutation(3)])

        total = gradients.sum(axis=0, dtype=np.float64)
        weights[TRAINABLE:] -= total[TRAINABLE:] / 6
        mean = total[:TRAINABLE] / sum(tokens)
        if clips:
            mean = mean.clip(-0.3, 0.3)
            mean *= min(2.0 / (np.linalg.norm(mean) + 1e-6), 1)
        weights[:TRAINABLE] -= 0.1 * (mean + 0.2 * weights[:TRAINABLE])
        np.testing.assert_allclose(shard.weights(), weights, rtol=1e-4, atol=1e-5)
    assert shard.bodies.size == 0


def test_weights_are_added_in_tree_order() -> None:
    # 2**53 + 1 rounds down, so a sum from left to right loses both ones.
    tokens = [2.0**53, 0.0, 1.0, 1.0]
    leaves = [PartialSum(Span(i, i + 1), 1, ONE, weight) for i, weight in enumerate(tokens)]
    pair = PartialSum(Span(2, 4), 2, 2 * ONE, 2.0)
    for sums in (leaves, [leaves[2], leaves[0], leaves[3], leaves[1]], [*leaves[:3], pair]):
        shard = FakeShard(4)
        for partial in sums:
            shard.push_sums(0, [partial])
        assert [slice_.sums.divisor for slice_ in shard.slices] == [2.0**53 + 2] * 3


def test_step_without_weight_still_decays() -> None:
    optimizer = Optimizer(learning_rate=1.0, weight_decay=0.25, clip_value=1.0, clip_norm=1e6)
    shard = FakeShard(1, optimizer)
    push(shard, [PartialSum(Span(0, 1), 1, -ONE)])
    push(shard, [PartialSum(Span(0, 1), 1, 0 * ONE, 0.0)])
    assert (shard.weights() == 0.75).all()


def test_frozen_elements_do_not_pass_for_bounded() -> None:
    phase = OptimizerPhase(first=1, trainable=((1, SIZE),))
    shard = FakeShard(1, Optimizer(learning_rate=1.0, phases=(phase,)))
    huge = np.zeros(SIZE, np.float32)
    huge[0] = 3e38
    push(shard, [PartialSum(Span(0, 1), 1, huge)])
    push(shard, [PartialSum(Span(0, 1), 1, ONE)])
    assert shard.weights()[0] == -huge[0]
    assert not shard.slices[0].bounded


def test_overflow_from_a_tiny_weight_changes_nothing() -> None:
    shard = FakeShard(1, Optimizer(name="adam"))
    gradient = (np.arange(SIZE) % 2).astype(np.float32)
    push(shard, [PartialSum(Span(0, 1), 1, gradient)])
    weights = shard.weights()
    state = state_of(shard)
    push(shard, [PartialSum(Span(0, 1), 1, gradient, 1e-300)])
    assert isinstance(shard.table.stopped, NonFinite)
    assert (shard.weights() == weights).all()
    assert (state_of(shard) == state).all()


@pytest.mark.parametrize("combine", ["solver"])
def test_table_without_an_optimizer_refuses_weights(combine: str) -> None:
    with pytest.raises(BadMessage, match="require an optimizer"):
        push(FakeShard(1, combine=combine), [PartialSum(Span(0, 1), 1, ONE, 2.0)])
