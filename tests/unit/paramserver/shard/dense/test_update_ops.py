"""Optimizer updates on the shard: schedules, optimizer state and non-trainable state."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from paramserver.base.arrays import Floats
from paramserver.config.spec.table import Optimizer, OptimizerPhase
from paramserver.errors import NonFinite
from paramserver.shard import loading
from tests.harness.shard import SIZE, A, FakeShard

STATE = 1000
"""Non-trainable elements: part of the second slice and all of the third."""


def gradient_of(update: int) -> Floats:
    return np.random.default_rng(update).standard_normal(SIZE).astype(np.float32)


def train(shard: FakeShard, updates: range, examples: int = 1) -> Floats:
    """Push a gradient for each of ``updates``, in two microbatches if the table has steps."""
    for update in updates:
        gradient = gradient_of(update)
        if shard.table.spec.consistency == "bsp":
            for microbatch in (0, 1):
                half = gradient / np.float32(2)
                shard.finish(shard.push_microbatch(update, microbatch, half, examples))
        else:
            shard.finish(shard.push(A, update, gradient))
    return shard.weights()


@pytest.mark.parametrize("steps", [0, 2])
@pytest.mark.parametrize("name", ["sgd", "adam"])
def test_non_trainable_state_is_updated_by_plain_subtraction(steps: int, name: Any) -> None:
    optimizer = Optimizer(name=name, learning_rate=0.01, weight_decay=0.1, l1=0.1)
    shard, plain = (FakeShard(steps, optimizer, state=state) for state in (STATE, 0))
    found = train(shard, range(5), 4)
    weights = train(plain, range(5), 4)
    np.testing.assert_array_equal(found[:-STATE], weights[:-STATE])
    scale = np.float32(1 / 8 if steps else 1)
    exact = -scale * sum(gradient_of(update) for update in range(5))
    np.testing.assert_allclose(found[-STATE:], exact[-STATE:], rtol=1e-5, atol=1e-6)
    for slice_ in shard.slices[2:]:
        assert not any(array.any() for array in slice_.state)


def test_non_finite_state_update_changes_no_weights() -> None:
    shard = FakeShard(optimizer=Optimizer(name="momentum"), state=STATE)
    before = train(shard, range(2))
    kept = [array.copy() for slice_ in shard.slices for array in slice_.state]
    bad = gradient_of(2)
    bad[-1] = np.inf
    assert isinstance(shard.run(shard.push(A, 2, bad))[0], NonFinite)
    np.testing.assert_array_equal(shard.weights(), before)
    for array, wanted in zip(
        (a for slice_ in shard.slices for a in slice_.state), kept, strict=True
    ):
        np.testing.assert_array_equal(array, wanted)


def momentum_by_hand(numbers: list[tuple[float, float, bool]]) -> Floats:
    """Reference momentum SGD; each update is (rate, momentum, reset the velocity first)."""
    weights = np.zeros(SIZE)
    velocity = np.zeros(SIZE)
    for update, (rate, momentum, begins) in enumerate(numbers):
        velocity = (0 if begins else momentum * velocity) + gradient_of(update)
        weights -= rate * velocity
    return weights


def test_phase_has_its_own_schedule_and_resets_optimizer_state() -> None:
    phases = [
        {"first": 2, "learning_rate": [[0, 0.4], [2, 0.1]], "warmup": 2, "momentum": 0.5},
        {"first": 5, "learning_rate": 0.2, "momentum": [[0, 0.1], [1, 0.7]]},
    ]
    optimizer = Optimizer(name="momentum", learning_rate=0.3, phases=phases)
    exact = momentum_by_hand(
        [
            *((0.3, 0.9, False), (0.3, 0.9, False)),
            *((0.2, 0.5, True), (0.4, 0.5, False), (0.1, 0.5, False)),
            *((0.2, 0.1, True), (0.2, 0.7, False)),
        ]
    )
    np.testing.assert_allclose(
        train(FakeShard(0, optimizer), range(7)), exact, rtol=1e-5, atol=1e-5
    )


def test_resume_within_a_phase_is_bit_identical() -> None:
    optimizer = Optimizer(name="adam", phases=[{"first": 3, "warmup": 4, "learning_rate": 0.01}])
    shard = FakeShard(2, optimizer, state=STATE)
    other = FakeShard(2, optimizer, state=STATE)
    train(shard, range(5))
    values, _ = shard.snapshot()
    other.load_table(shard.table.spec, attempt=2)
    assert loading.restore(other.table, other.slices, values, [(5, 5)] * 3) == 3
    np.testing.assert_array_equal(train(shard, range(5, 9)), train(other, range(5, 9)))


def test_momentum_schedule() -> None:
    optimizer = Optimizer(name="momentum", momentum=[[0, 0.5], [2, 0.8]])
    exact = momentum_by_hand([(0.1, momentum, False) for momentum in (0.5, 0.5, 0.8, 0.8)])
    np.testing.assert_allclose(
        train(FakeShard(0, optimizer), range(4)), exact, rtol=1e-5, atol=1e-5
    )


def test_adagrad_resets_its_accumulator_periodically() -> None:
    shard = FakeShard(0, Optimizer(name="adagrad", learning_rate=0.1, reset_every=3))
    weights = np.zeros(SIZE)
    squares = np.zeros(SIZE)
    for update in range(7):
        gradient = gradient_of(update).astype(float)
        squares = gradient**2 + (squares if update % 3 else 0)
        weights -= 0.1 * gradient / (np.sqrt(squares) + 1e-8)
    np.testing.assert_allclose(train(shard, range(7)), weights, rtol=1e-5, atol=1e-5)


@pytest.mark.parametrize("steps", [0, 2])
def test_phase_updates_only_its_trainable_spans(steps: int) -> None:
    spans = ((10, 40), (100, SIZE - 300))
    own = {"name": "momentum", "learning_rate": 0.1, "weight_decay": 0.1}
    phase = OptimizerPhase(first=0, learning_rate=0.1, momentum=0.9, trainable=spans)
    some, every = (FakeShard(steps, Optimizer(**own, phases=phases)) for phases in ((phase,), ()))
    for shard in (some, every):
        for slice_ in shard.slices:
            slice_.weights.array[:] = 1
    found = train(some, range(3))
    wanted = train(every, range(3))
    learns = np.zeros(SIZE, bool)
    for start, stop in spans:
        learns[start:stop] = True
    np.testing.assert_array_equal(found[learns], wanted[learns])
    assert (found[~learns] == 1).all()
