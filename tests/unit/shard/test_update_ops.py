"""Updates by a table's optimizer: its schedule, its state, and elements that are no weights."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from paramserver.base.arrays import Floats
from paramserver.errors import NonFinite
from paramserver.shard import snapshots
from paramserver.shard.snapshots import SnapshotWork
from paramserver.spec.table import Optimizer, OptimizerPhase
from tests.harness.shard import SIZE, A, FakeShard

STATE = 1000
"""The boundary lies in the second slice, and the third has no weight."""


def gradient_of(update: int) -> Floats:
    return np.random.default_rng(update).standard_normal(SIZE).astype(np.float32)


def train(bench: FakeShard, updates: range, examples: int = 1) -> Floats:
    """Push a gradient for each of ``updates``, in two microbatches if the table has steps."""
    for update in updates:
        gradient = gradient_of(update)
        if bench.table.spec.consistency == "bsp":
            for microbatch in (0, 1):
                half = gradient / np.float32(2)
                bench.finish(bench.push_microbatch(update, microbatch, half, examples))
        else:
            bench.finish(bench.push(A, update, gradient))
    return bench.weights()


@pytest.mark.parametrize("steps", [0, 2])
@pytest.mark.parametrize("name", ["sgd", "adam"])
def test_what_is_pushed_for_the_state_is_subtracted_as_it_is(steps: int, name: Any) -> None:
    optimizer = Optimizer(name=name, learning_rate=0.01, weight_decay=0.1, l1=0.1)
    bench, plain = (FakeShard(steps, optimizer, state=state) for state in (STATE, 0))
    found, weights = train(bench, range(5), 4), train(plain, range(5), 4)
    np.testing.assert_array_equal(found[:-STATE], weights[:-STATE])
    scale = np.float32(1 / 8 if steps else 1)
    exact = -scale * sum(gradient_of(update) for update in range(5))
    np.testing.assert_allclose(found[-STATE:], exact[-STATE:], rtol=1e-5, atol=1e-6)
    for slice_ in bench.slices[2:]:
        assert not any(array.any() for array in slice_.state)


def test_a_mean_takes_the_state_like_the_weights() -> None:
    bench = FakeShard(2, combine="mean", state=STATE)
    for microbatch, value in enumerate((1, 4)):
        bench.finish(
            bench.push_microbatch(
                0, microbatch, np.full(SIZE, value, np.float32), examples=1 + microbatch
            )
        )
    assert (bench.weights() == 3).all()


def test_a_push_that_is_refused_for_the_state_changes_no_weight() -> None:
    bench = FakeShard(optimizer=Optimizer(name="momentum"), state=STATE)
    before = train(bench, range(2))
    kept = [array.copy() for slice_ in bench.slices for array in slice_.state]
    bad = gradient_of(2)
    bad[-1] = np.inf
    assert isinstance(bench.run(bench.push(A, 2, bad))[0], NonFinite)
    np.testing.assert_array_equal(bench.weights(), before)
    for array, wanted in zip(
        (a for slice_ in bench.slices for a in slice_.state), kept, strict=True
    ):
        np.testing.assert_array_equal(array, wanted)


def momentum_by_hand(numbers: list[tuple[float, float, bool]]) -> Floats:
    """Apply updates of (rate, momentum, whether the state is zero before it)."""
    weights, velocity = np.zeros(SIZE), np.zeros(SIZE)
    for update, (rate, momentum, begins) in enumerate(numbers):
        velocity = (0 if begins else momentum * velocity) + gradient_of(update)
        weights -= rate * velocity
    return weights


def test_a_phase_has_its_own_rate_warm_up_and_momentum_and_begins_without_state() -> None:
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


def test_a_phase_goes_on_after_a_resume_with_the_same_bits() -> None:
    optimizer = Optimizer(name="adam", phases=[{"first": 3, "warmup": 4, "learning_rate": 0.01}])
    bench, other = FakeShard(2, optimizer, state=STATE), FakeShard(2, optimizer, state=STATE)
    train(bench, range(5))
    work = SnapshotWork(bench.table, bench.slices, 5)
    bench.run(work)
    values = np.stack(
        [np.concatenate([copy.arrays[i] for copy in work.snapshots]) for i in range(3)]
    )
    other.load_table(bench.table.spec, attempt=2)
    assert snapshots.restore(other.table, other.slices, values, [(5, 5)] * 3) == 3
    np.testing.assert_array_equal(train(bench, range(5, 9)), train(other, range(5, 9)))


def test_momentum_may_change_with_the_updates() -> None:
    optimizer = Optimizer(name="momentum", momentum=[[0, 0.5], [2, 0.8]])
    exact = momentum_by_hand([(0.1, momentum, False) for momentum in (0.5, 0.5, 0.8, 0.8)])
    np.testing.assert_allclose(
        train(FakeShard(0, optimizer), range(4)), exact, rtol=1e-5, atol=1e-5
    )


def test_adagrad_forgets_its_squares_after_so_many_updates() -> None:
    bench = FakeShard(0, Optimizer(name="adagrad", reset_every=3))
    weights, squares = np.zeros(SIZE), np.zeros(SIZE)
    for update in range(7):
        gradient = gradient_of(update).astype(float)
        squares = gradient**2 + (squares if update % 3 else 0)
        weights -= 0.1 * gradient / (np.sqrt(squares) + 1e-8)
    np.testing.assert_allclose(train(bench, range(7)), weights, rtol=1e-5, atol=1e-5)


@pytest.mark.parametrize("steps", [0, 2])
def test_in_a_phase_only_its_spans_change(steps: int) -> None:
    spans = ((10, 40), (100, SIZE - 300))
    own = {"name": "momentum", "learning_rate": 0.1, "weight_decay": 0.1}
    phase = OptimizerPhase(first=0, learning_rate=0.1, momentum=0.9, trainable=spans)
    some, every = (FakeShard(steps, Optimizer(**own, phases=phases)) for phases in ((phase,), ()))
    for bench in (some, every):
        for slice_ in bench.slices:
            slice_.weights.array[:] = 1
    found, wanted = train(some, range(3)), train(every, range(3))
    learns = np.zeros(SIZE, bool)
    for start, stop in spans:
        learns[start:stop] = True
    np.testing.assert_array_equal(found[learns], wanted[learns])
    assert (found[~learns] == 1).all()
