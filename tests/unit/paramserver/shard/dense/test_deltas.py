"""The rule for deltas: a slice's divisor. And the momentum of stale gradients."""

from __future__ import annotations

from collections import Counter

import numpy as np
import pytest

from paramserver.base.arrays import Floats
from paramserver.base.identity import PeerId
from paramserver.config.spec.table import Optimizer
from tests.harness.shard import SIZE, A, B, FakeShard


def weights(shard: FakeShard) -> Floats:
    return np.concatenate([slice_.weights.array for slice_ in shard.slices])


def divisors(order: str) -> list[int]:
    """Let the workers named by the letters of ``order`` push in turn, all from the first weights."""
    shard = FakeShard()
    sequences = Counter[str]()
    found = []
    for name in order:
        before = weights(shard)
        shard.finish(shard.push(PeerId(name, 1), sequences[name], 1.0, is_delta=True, workers=1))
        sequences[name] += 1
        (moved,) = np.unique(weights(shard) - before)
        found.append(round(1 / moved))
    return found


@pytest.mark.parametrize(
    ("order", "expected"),
    [
        ("aaaa", [1, 1, 1, 1]),
        ("abcdabcdabcd", [1, 2, 3, 4, 4, 4, 4, 4, 4, 4, 4, 4]),
        ("baaabaaab", [1, 2, 1, 1, 4, 2, 1, 1, 4]),
    ],
    ids=["alone", "equal", "one is fast"],
)
def test_the_divisor_counts_the_pushes_since_the_workers_last(
    order: str, expected: list[int]
) -> None:
    assert divisors(order) == expected


def test_a_first_delta_counts_from_its_pull() -> None:
    shard = FakeShard()
    for sequence in range(5):
        shard.finish(shard.push(A, sequence, 1.0, is_delta=True))
    shard.finish(shard.push(B, 0, 1.0, is_delta=True, pulled=4))
    assert (weights(shard) == 5.5).all()


@pytest.mark.parametrize(("length", "divisor"), [(25, 4), (5, 16), (1, 76)])
def test_a_long_delta_may_miss_more_pushes(length: int, divisor: int) -> None:
    shard = FakeShard()
    for sequence in range(75):
        shard.finish(shard.push(A, sequence, 0.0, is_delta=True, workers=4))
    shard.finish(shard.push(B, 0, 1.0, is_delta=True, workers=4, length=length))
    assert weights(shard) == pytest.approx(1 / divisor)


def test_a_retried_delta_counts_once_and_each_slice_counts_for_itself() -> None:
    shard = FakeShard()
    shard.finish(shard.push(B, 0, 1.0, is_delta=True, workers=1))
    shard.finish(shard.push(A, 0, 1.0, is_delta=True, workers=1, slices=shard.slices[:2]))
    shard.finish(shard.push(A, 0, 1.0, is_delta=True, workers=1, slices=shard.slices[:2]))
    shard.finish(shard.push(B, 1, 1.0, is_delta=True, workers=1))
    assert [{*slice_.weights.array.tolist()} for slice_ in shard.slices] == [{2}, {2}, {2}]
    assert [slice_.n for slice_ in shard.slices] == [3, 3, 2]


def test_state_moves_toward_the_pushed_values_and_never_past_them() -> None:
    shard = FakeShard(state=100)
    shard.finish(shard.push(A, 0, 8.0, is_delta=True, workers=1))
    assert (weights(shard)[-100:] == 8).all()
    shard.finish(shard.push(B, 0, 0.0, is_delta=True, workers=1))
    shard.finish(shard.push(A, 1, 0.0, is_delta=True, workers=1))
    assert weights(shard).tolist() == [8] * (SIZE - 100) + [2] * 100


def moved_by(shard: FakeShard, name: str, pulled: int, workers: int = 0) -> float:
    """Return how far the first delta of a new handle moves the weights."""
    before = weights(shard)[0]
    shard.finish(shard.push(PeerId(name, 1), 0, 1.0, is_delta=True, pulled=pulled, workers=workers))
    return float(weights(shard)[0] - before)


def test_the_number_of_workers_is_a_floor() -> None:
    shard = FakeShard()
    moves = [moved_by(shard, name, 0, workers=4) for name in "abcde"]
    assert moves == pytest.approx([1 / 4] * 4 + [1 / 5])


@pytest.mark.parametrize("keeps_handles", [False, True])
def test_each_round_of_tasks_moves_by_its_mean(
    rng: np.random.Generator, keeps_handles: bool
) -> None:
    shard = FakeShard(state=100)
    for number, tasks in enumerate([10, 1, 40, 3, 40]):
        before = weights(shard)
        pulled = shard.slices[0].n
        values = rng.uniform(1, 2, tasks)
        for task in rng.permutation(tasks):
            handle = PeerId(f"t{task}", 1 if keeps_handles else number)
            shard.finish(shard.push(handle, number, values[task], is_delta=True, pulled=pulled))
        assert (weights(shard) - before)[:-100] == pytest.approx(values.mean(), rel=1e-5)
        assert weights(shard)[-100:] == pytest.approx(values.mean(), rel=1e-5)


def test_a_round_takes_nothing_back_from_other_pushes() -> None:
    shard = FakeShard()
    shard.finish(shard.push(A, 0, 0.0))
    assert moved_by(shard, "first", 1) == 1
    shard.finish(shard.push(A, 1, -64.0))
    assert moved_by(shard, "straggler", 0) == 1 / 4
    assert moved_by(shard, "second", 1) == 0  # it equals the mean
    assert (weights(shard) == 65.25).all()


def test_a_round_outlasts_the_tasks_that_begin_during_it() -> None:
    shard = FakeShard()
    for task in range(5):
        assert moved_by(shard, f"early{task}", 0) == (task == 0)
        moved_by(shard, f"late{task}", shard.slices[0].n)
    assert all(len(slice_.rounds) == 2 for slice_ in shard.slices)


def test_a_straggler_does_not_slow_down_the_new_handles_that_follow() -> None:
    shard = FakeShard()
    assert [moved_by(shard, f"t{index}", index) for index in range(50)] == [1] * 50
    moved_by(shard, "straggler", 0)
    moves = [moved_by(shard, f"t{index}", index) for index in range(51, 56)]
    assert moves == pytest.approx([1] * 5)


@pytest.mark.parametrize(("workers", "momentum"), [(0, 0.9), (1, 0.9), (2, 0.0)])
def test_the_gradients_of_several_workers_get_no_momentum(workers: int, momentum: float) -> None:
    shard = FakeShard(optimizer=Optimizer(name="momentum", learning_rate=1.0, momentum=0.9))
    for sequence, gradient in enumerate((1.0, 0.0)):
        shard.finish(shard.push(A, sequence, gradient, workers=workers))
    assert weights(shard) == pytest.approx(-1 - momentum)
