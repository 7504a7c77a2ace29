"""Clipping a BSP step, against the definitions of PyTorch's clip_grad_value_ and clip_grad_norm_."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from paramserver.base.arrays import Floats
from paramserver.config.spec.table import Optimizer, parse_table_spec
from paramserver.errors import NonFinite, UserError
from paramserver.shard.dense.steps import StepWork, unblocked_slices
from tests.harness.shard import SIZE, FakeShard

EXAMPLES = 3


def step(shard: FakeShard, gradients: Floats) -> None:
    """Push the microbatches of step 0, and run both passes."""
    for microbatch, gradient in enumerate(gradients):
        shard.finish(shard.push_microbatch(0, microbatch, gradient, EXAMPLES))
    shard.finish(StepWork(shard.table, unblocked_slices(shard.table), shard.bodies))


@pytest.mark.parametrize("microbatches", [1, 2, 3])
@pytest.mark.parametrize(("value", "norm"), [(None, 0.5), (None, 1e3), (0.1, None), (0.1, 0.5)])
def test_mean_gradient_of_the_trainable_weights_is_clipped(
    value: float | None, norm: float | None, microbatches: int, rng: np.random.Generator
) -> None:
    state = 100
    optimizer = Optimizer(learning_rate=1.0, clip_value=value, clip_norm=norm)
    shard = FakeShard(microbatches, optimizer, state=state)
    gradients = rng.standard_normal((microbatches, SIZE), np.float32)
    gradients[:, -state:] *= 1000
    step(shard, gradients)
    mean = gradients.sum(axis=0, dtype=np.float64) / (microbatches * EXAMPLES)
    trainable = mean[:-state]
    if value is not None:
        trainable.clip(-value, value, out=trainable)
    if norm is not None:
        trainable *= min(norm / (np.linalg.norm(trainable) + 1e-6), 1)
    np.testing.assert_allclose(-shard.weights()[:-state], trainable, rtol=1e-5, atol=1e-7)
    np.testing.assert_allclose(-shard.weights()[-state:], mean[-state:], rtol=1e-5, atol=1e-4)
    assert shard.bodies.size == 0


def test_frozen_weights_do_not_count_toward_the_norm() -> None:
    phase = {"first": 0, "learning_rate": 1.0, "trainable": [(1000, 1100)]}
    shard = FakeShard(1, Optimizer(clip_norm=1.0, phases=[phase]))
    step(shard, np.ones((1, SIZE), np.float32))
    assert np.linalg.norm(shard.weights()) == pytest.approx(1.0, rel=1e-5)


def test_no_slice_is_updated_before_all_are_measured() -> None:
    shard = FakeShard(1, Optimizer(clip_norm=1.0))
    some = shard.slices[:2]
    shard.finish(shard.push_microbatch(0, 0, np.ones(2048, np.float32), slices=some))
    assert [slice_.square_of(0) for slice_ in shard.slices] == [1024, 1024, None]
    assert not unblocked_slices(shard.table)


@pytest.mark.parametrize("limit", ["clip_value", "clip_norm"])
def test_clipping_does_not_hide_an_overflow(limit: str) -> None:
    shard = FakeShard(2, Optimizer.model_validate({limit: 1.0}))
    step(shard, np.full((2, SIZE), 3e38, np.float32))
    assert isinstance(shard.table.stopped, NonFinite)
    assert (shard.weights() == 0).all()


@pytest.mark.parametrize(
    ("fields", "problem"),
    [({}, "require BSP, not 'asp'"), ({"consistency": "bsp", "combine": "solver"}, "no gradient")],
)
def test_table_that_cannot_clip_is_rejected(fields: dict[str, Any], problem: str) -> None:
    with pytest.raises(UserError, match=problem):
        parse_table_spec("t", {"size": 8, "optimizer": Optimizer(clip_norm=1.0), **fields})
