"""BSP steps with weights, unused ranges and parameter groups, against a float64 reference."""

from __future__ import annotations

import math
from itertools import pairwise
from typing import Any

import numpy as np
import pytest

from paramserver.base.arrays import Doubles, Floats
from paramserver.base.spans import Span
from paramserver.client.steps import PartialSum
from paramserver.config.spec.groups import (
    MAX_GROUPS,
    MAX_UNUSED_RANGES,
    Groups,
    ParameterGroup,
    Ranges,
)
from paramserver.config.spec.table import Optimizer
from paramserver.errors import BadMessage, NonFinite
from paramserver.rpc.wire.registry import decode, encode
from paramserver.shard.dense.steps import StepWork, unblocked_slices
from paramserver.shard.messages import PushSums, Subtree
from paramserver_kernels.optimizer import OPTIMIZERS
from tests.harness.shard import SIZE, FakeShard

STATE = 20
TRAINABLE = SIZE - STATE
TENSORS = list(pairwise([0, 7, 500, 1030, 1031, 2048, TRAINABLE]))
"""They start within slices and at their boundaries, and one spans two slices."""
ONE = np.ones(SIZE, np.float32)
WHOLE = ParameterGroup(0, SIZE, 1, 1.0, 0.0, 0.9, 0.999, 0.99, 1e-8, 0.0)


def push(shard: FakeShard, sums: list[PartialSum], groups: Groups = ()) -> None:
    """Push each sum of the open step by itself, and run both passes."""
    step = shard.table.step
    for partial in sums:
        shard.finish(shard.push_sums(step, [partial], groups=groups))
    shard.finish(StepWork(shard.table, unblocked_slices(shard.table), shard.bodies))


def state_of(shard: FakeShard) -> Floats:
    return np.concatenate([np.array(slice_.state) for slice_ in shard.slices], axis=-1)


def torch_update(name: str, group: ParameterGroup, g: Doubles, w: Doubles, state: Doubles) -> None:
    """Update ``w`` and ``state`` in place, by the pseudocode in the documentation of torch.optim."""
    rate, (m, v) = group.learning_rate, state
    if name == "adamw":
        w *= 1 - rate * group.weight_decay
    else:
        g = g + group.weight_decay * w
    if name in ("momentum", "nesterov"):
        m[:] = group.momentum * m + g
        g = m if name == "momentum" else g + group.momentum * m
    elif name in ("adagrad", "rmsprop"):
        v[:] = v + g * g if name == "adagrad" else group.decay * v + (1 - group.decay) * g * g
        g = g / (np.sqrt(v) + group.epsilon)
    elif name != "sgd":
        m[:] = group.beta1 * m + (1 - group.beta1) * g
        v[:] = group.beta2 * v + (1 - group.beta2) * g * g
        root = np.sqrt(v / (1 - group.beta2**group.step))
        g = m / (1 - group.beta1**group.step) / (root + group.epsilon)
    w -= rate * g


@pytest.mark.parametrize("name", OPTIMIZERS)
@pytest.mark.parametrize("clips", [False, True])
def test_steps_match_the_reference(name: Any, clips: bool, rng: np.random.Generator) -> None:
    limits = {"clip_value": 0.3, "clip_norm": 2.0} if clips else {}
    shard = FakeShard(3, Optimizer(name=name, weight_decay=9.0, **limits), state=STATE)
    weights, state, steps = np.zeros(SIZE), np.zeros((2, SIZE)), np.zeros(len(TENSORS), int)
    for step in range(8):
        used = rng.random((3, len(TENSORS))) < 0.4
        used[:, 1], used[:, 2] = step >= 3, step != 4  # one starts late, and one pauses
        gradients = rng.standard_normal((3, SIZE), np.float32)
        tokens, sums = rng.uniform(1, 4, 3).tolist(), []
        for i, gradient in enumerate(gradients):
            unused = tuple(
                span for span, is_used in zip(TENSORS, used[i], strict=True) if not is_used
            )
            for start, stop in unused:
                gradient[start:stop] = 0
            sums.append(PartialSum(Span(i, i + 1), 2, gradient, tokens[i], unused))
        groups = tuple(
            ParameterGroup(
                *span,
                int(steps[i]) + 1,
                rng.uniform(0, 0.1),
                *rng.uniform(0.5, 0.99, 4).tolist(),
                epsilon=rng.uniform(1e-2, 1e-1),
                weight_decay=rng.uniform(0, 0.5) * (i % 3 > 0),
            )
            for i, span in enumerate(TENSORS)
        )
        push(shard, [sums[i] for i in rng.permutation(3)], groups)

        total = gradients.sum(axis=0, dtype=np.float64)
        weights[TRAINABLE:] -= total[TRAINABLE:] / 6
        mean = total[:TRAINABLE] / sum(tokens)
        if clips:
            mean = mean.clip(-0.3, 0.3)
            mean *= min(2.0 / (np.linalg.norm(mean) + 1e-6), 1)
        for i in np.flatnonzero(used.any(axis=0)):
            at = slice(*TENSORS[i])
            torch_update(name, groups[i], mean[at], weights[at], state[:, at])
            steps[i] += 1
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
    shard = FakeShard(1, Optimizer(clip_value=1.0, clip_norm=1e6))
    push(shard, [PartialSum(Span(0, 1), 1, -ONE)], (WHOLE,))
    push(shard, [PartialSum(Span(0, 1), 1, 0 * ONE, 0.0)], (WHOLE._replace(weight_decay=0.25),))
    assert (shard.weights() == 0.75).all()


@pytest.mark.parametrize("unused", [((5, 1500),), ((0, SIZE),)])
def test_unused_elements_are_skipped_by_the_tables_own_optimizer(unused: Ranges) -> None:
    shard = FakeShard(1, Optimizer(name="adamw", weight_decay=0.1))
    push(shard, [PartialSum(Span(0, 1), 1, ONE)])
    weights, state = shard.weights(), state_of(shard)
    push(shard, [PartialSum(Span(0, 1), 1, 0 * ONE, None, unused)])
    skipped = np.zeros(SIZE, bool)
    skipped[slice(*unused[0])] = True
    assert shard.table.step == 2
    assert ((shard.weights() == weights) == skipped).all()
    assert ((state_of(shard) == state) == skipped).all()


def test_skipped_elements_do_not_pass_for_bounded() -> None:
    shard = FakeShard(1, Optimizer(name="momentum"))
    skip = PartialSum(Span(0, 1), 1, 0 * ONE, None, ((0, 1),))
    push(shard, [skip], (WHOLE,))
    assert shard.slices[0].bounded
    huge = np.zeros(SIZE, np.float32)
    huge[0] = 3e38
    push(shard, [PartialSum(Span(0, 1), 1, huge)], (WHOLE,))
    push(shard, [skip], (WHOLE,))
    assert not shard.slices[0].bounded
    push(shard, [PartialSum(Span(0, 1), 1, 0 * ONE)], (WHOLE._replace(momentum=0.9),))
    assert isinstance(shard.table.stopped, NonFinite)


@pytest.mark.parametrize(
    ("weight", "change"), [(1e-300, {}), (1.0, {"epsilon": 0.0}), (1.0, {"weight_decay": 1e30})]
)
def test_overflow_changes_nothing(weight: float, change: dict[str, Any]) -> None:
    shard = FakeShard(1, Optimizer(name="adam"))
    gradient = (np.arange(SIZE) % 2).astype(np.float32)
    push(shard, [PartialSum(Span(0, 1), 1, gradient)], (WHOLE,))
    weights, state = shard.weights(), state_of(shard)
    push(shard, [PartialSum(Span(0, 1), 1, gradient, weight)], (WHOLE._replace(step=2, **change),))
    assert isinstance(shard.table.stopped, NonFinite)
    assert (shard.weights() == weights).all()
    assert (state_of(shard) == state).all()


@pytest.mark.parametrize(
    ("groups", "unused", "error"),
    [
        ((WHOLE._replace(beta1=0.5),), (), r"different hyperparameters \(beta1 0.9 and 0.5\)"),
        ((), (), r"different hyperparameters \(1 and 0 groups\)"),
        ((WHOLE._replace(start=1),), (), "does not start at 0"),
        ((WHOLE, WHOLE), (), "does not start at 2100"),
        ((WHOLE._replace(stop=2000),), (), "2000 to 2100 are in no parameter group"),
        ((WHOLE,), ((5, 9), (8, 10)), "unused range 8 to 10"),
        ((WHOLE,), ((5, SIZE + 1),), "unused range 5 to 2101"),
    ],
)
def test_invalid_push_changes_nothing(groups: Groups, unused: Ranges, error: str) -> None:
    shard = FakeShard(2)
    push(shard, [PartialSum(Span(0, 1), 1, ONE)], (WHOLE,))
    with pytest.raises(BadMessage, match=error):
        push(shard, [PartialSum(Span(1, 2), 1, 9 * ONE, None, unused)], groups)
    push(shard, [PartialSum(Span(1, 2), 1, ONE)], (WHOLE,))
    assert (shard.weights() == -1).all()


@pytest.mark.parametrize("combine", ["mean", "solver"])
def test_table_without_an_optimizer_refuses_weights(combine: str) -> None:
    with pytest.raises(BadMessage, match="require an optimizer"):
        push(FakeShard(1, combine=combine), [PartialSum(Span(0, 1), 1, ONE, 2.0)])


def transmit(subtree: Subtree, groups: Groups) -> PushSums:
    message: PushSums = decode(
        *encode(PushSums("t", "w", 1, 0, 1, [subtree], [], 1.0, groups=groups))
    )
    return message


@pytest.mark.parametrize("field", ParameterGroup._fields)
@pytest.mark.parametrize("value", [-1, math.nan, math.inf, "1"])
def test_decoding_rejects_invalid_hyperparameters(field: str, value: Any) -> None:
    with pytest.raises(BadMessage, match=r"PushSums\.groups"):
        transmit(Subtree(0, 1, 1), (WHOLE._replace(**{field: value}),))


def test_largest_allowed_push_fits_in_a_message() -> None:
    far = 1 << 39
    subtree = Subtree(0, 1, 1, 1.0, ((far, far),) * MAX_UNUSED_RANGES)
    groups = (WHOLE._replace(start=far, stop=far, step=far),) * MAX_GROUPS
    assert transmit(subtree, groups).groups == groups
    with pytest.raises(BadMessage, match="at most 4096"):
        transmit(subtree, (*groups, WHOLE))
