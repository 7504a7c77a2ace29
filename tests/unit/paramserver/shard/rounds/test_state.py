"""The outer step of a DiLoCo round, and the share of it that a late or early round takes."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from paramserver.base.arrays import Floats
from paramserver.config.spec.table import Optimizer
from paramserver.errors import NonFinite, Rejected
from paramserver.shard.replication.messages import OuterStep
from paramserver.shard.rounds.outer_step import CHUNK_SIZE, apply_outer_step
from paramserver.shard.rounds.state import require_rounds
from tests.harness.shard import SIZE, A, B, FakeShard

NESTEROV = Optimizer(name="nesterov", learning_rate=0.7, momentum=0.9)


def stepped(step: OuterStep, total: Floats, trainable: int, old: Floats) -> Floats:
    new = np.full_like(old, np.nan)
    apply_outer_step(step, total, trainable, [*old], [*new])
    return new


def test_whole_step_is_nesterov_and_state_takes_the_mean(rng: np.random.Generator) -> None:
    values = rng.standard_normal((3, 2 * CHUNK_SIZE + 5), np.float32)
    total, weights, velocity = values.astype(float)
    cut = CHUNK_SIZE + 3
    new = stepped(OuterStep(7.0, 1.0, 0.7, 0.9), values[0], cut, values[1:])
    velocity[:cut] = 0.9 * velocity[:cut] + total[:cut] / 7
    weights[:cut] -= 0.7 * (total[:cut] / 7 + 0.9 * velocity[:cut])
    weights[cut:] = total[cut:]
    np.testing.assert_allclose(new, [weights, velocity], atol=1e-5)


def test_momentum_of_an_idle_weight_decays_to_zero() -> None:
    arrays = np.ones((2, 3), np.float32)
    for _ in range(700):
        arrays = stepped(OuterStep(1.0, 1.0, 0.7, 0.9), np.zeros(3, np.float32), 3, arrays)
    assert not arrays[1].any()


def test_late_push_keeps_a_variance_positive_and_constants_exact() -> None:
    shard = FakeShard(optimizer=NESTEROV, state=3)
    constants = [np.finfo(np.float32).min, np.float32(0.485)]

    def state(variance: float) -> Floats:
        return np.array([*[0] * (SIZE - 3), variance, *constants], np.float32)

    shard.run(shard.round({A: (state(8), 3), B: (state(4), 1)}, 0))
    assert [*shard.weights()[-3:]] == [7, *constants]
    shard.run(shard.round({A: (state(1), 7)}, 1, workers=2))
    shard.run(shard.round({B: (state(0), 7)}, 1, workers=2, missed=1))
    assert [*shard.weights()[-3:]] == [0.5, *constants]


def test_shares_of_a_steady_change_add_up_to_one_step() -> None:
    ones = np.ones(1, np.float32)
    arrays = np.array([[0], [10]], np.float32)
    whole = stepped(OuterStep(1.0, 1.0, 0.7, 0.9), ones, 1, arrays)
    for share in (0.6, 0.3, 0.1):
        arrays = stepped(OuterStep(1.0, share, 0.7, 0.9), ones, 1, arrays)
    np.testing.assert_allclose(arrays, whole, rtol=1e-5)


@pytest.mark.parametrize(
    ("past", "examples", "workers", "missed", "share"),
    [
        pytest.param([90], 3, 1, 0, 1, id="short, but of all workers"),
        pytest.param([90], 60, 3, 0, 1, id="a quorum"),
        pytest.param([90], 10, 4, 1, 0.1, id="late"),
        pytest.param([90], 10, 1, 1, 0.1, id="late, after the others have finished"),
        pytest.param([500, 90, 90], 20, 1, 2, 0.1, id="two rounds late"),
        pytest.param([50], 50, 2, 1, 0.5, id="two workers that take turns"),
        pytest.param([100, 5], 10, 4, 0, 0.1, id="a worker leaves"),
        pytest.param([], 10, 4, 0, 0.25, id="a worker leaves before the first round"),
    ],
)
def test_round_takes_its_share_of_a_step(
    past: list[int], examples: int, workers: int, missed: int, share: float
) -> None:
    shard = FakeShard()
    for sequence, earlier in enumerate(past):
        shard.run(shard.round({A: (0.0, earlier)}, sequence))
    shard.run(shard.round({B: (1.0, examples)}, 0, workers=workers, missed=missed))
    np.testing.assert_allclose(shard.weights(), -share, rtol=1e-6)


def test_late_push_to_a_new_primary_takes_a_partial_step() -> None:
    shard = FakeShard()
    shard.finish(shard.push(A, 0, 0.0))  # an update whose examples the slices do not know
    shard.run(shard.round({B: (1.0, 10)}, 0, workers=3, missed=1))
    assert (shard.weights() == -0.25).all()


def test_late_push_does_not_apply_the_whole_momentum_again() -> None:
    together = FakeShard(optimizer=NESTEROV)
    apart = FakeShard(optimizer=NESTEROV)
    for sequence in range(30):
        together.run(together.round({A: (1.0, 99), B: (1.0, 1)}, sequence))
        apart.run(apart.round({A: (1.0, 99)}, sequence, workers=2, missed=min(sequence, 1)))
        apart.run(apart.round({B: (1.0, 1)}, sequence, workers=2, missed=1))
    np.testing.assert_allclose(apart.weights(), together.weights(), rtol=0.01)


def test_overflow_stops_the_table_and_changes_nothing() -> None:
    shard = FakeShard(optimizer=NESTEROV, state=SIZE // 10)
    (error,) = shard.run(shard.round({A: (3e38, 1)}, 0))
    assert isinstance(error, NonFinite)
    assert shard.table.stopped is not None
    assert not any(s.weights.array.any() or s.state[0].any() for s in shard.slices)


@pytest.mark.parametrize("settings", [{"name": "adam"}, {"weight_decay": 0.1}, {"reset_every": 2}])
def test_rounds_refuse_settings_that_they_would_ignore(settings: dict[str, Any]) -> None:
    with pytest.raises(Rejected, match="has no rounds"):
        require_rounds(FakeShard(optimizer=Optimizer(**settings)).table)
