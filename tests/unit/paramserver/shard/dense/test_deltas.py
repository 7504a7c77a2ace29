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
        shard.finish(shard.push(PeerId(name, 1), sequences[name], 1.0, is_delta=True))
        sequences[name] += 1
        (moved,) = np.unique(before - weights(shard))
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
    assert (weights(shard) == -5.5).all()


@pytest.mark.parametrize(("length", "divisor"), [(25, 4), (5, 16), (1, 76)])
def test_a_long_delta_may_miss_more_pushes(length: int, divisor: int) -> None:
    shard = FakeShard()
    for sequence in range(75):
        shard.finish(shard.push(A, sequence, 0.0, is_delta=True, workers=4))
    shard.finish(shard.push(B, 0, 1.0, is_delta=True, workers=4, length=length))
    assert weights(shard) == pytest.approx(-1 / divisor)


def test_a_retried_delta_counts_once_and_each_slice_counts_for_itself() -> None:
    shard = FakeShard()
    shard.finish(shard.push(B, 0, 1.0, is_delta=True))
    shard.finish(shard.push(A, 0, 1.0, is_delta=True, slices=shard.slices[:2]))
    shard.finish(shard.push(A, 0, 1.0, is_delta=True, slices=shard.slices[:2]))
    shard.finish(shard.push(B, 1, 1.0, is_delta=True))
    assert [{*slice_.weights.array.tolist()} for slice_ in shard.slices] == [{-2}, {-2}, {-2}]
    assert [slice_.n for slice_ in shard.slices] == [3, 3, 2]


def test_state_moves_toward_the_pushed_values_and_never_past_them() -> None:
    shard = FakeShard(state=100)
    shard.finish(shard.push(A, 0, 8.0, is_delta=True))
    assert (weights(shard)[-100:] == 8).all()
    shard.finish(shard.push(B, 0, 0.0, is_delta=True))
    shard.finish(shard.push(A, 1, 0.0, is_delta=True))
    assert weights(shard).tolist() == [-8] * (SIZE - 100) + [2] * 100


def moved_by(shard: FakeShard, name: str, pulled: int, workers: int = 0) -> float:
    """Return how far the first delta of a new handle moves the weights."""
    before = weights(shard)[0]
    shard.finish(shard.push(PeerId(name, 1), 0, 1.0, is_delta=True, pulled=pulled, workers=workers))
    return float(before - weights(shard)[0])


def test_the_number_of_workers_is_a_floor() -> None:
    shard = FakeShard()
    moves = [moved_by(shard, name, 0, workers=4) for name in "abcde"]
    assert moves == pytest.approx([1 / 4] * 4 + [1 / 5])


@pytest.mark.parametrize("tasks", [8, 100])
def test_rounds_of_new_handles_move_about_as_far_as_their_mean(tasks: int) -> None:
    shard = FakeShard()
    for first in range(0, 3 * tasks, tasks):
        total = sum(moved_by(shard, f"t{first + index}", first) for index in range(tasks))
    assert 1 <= total < 1.2


def test_a_straggler_does_not_slow_down_the_new_handles_that_follow() -> None:
    shard = FakeShard()
    assert [moved_by(shard, f"t{index}", index) for index in range(50)] == [1] * 50
    moved_by(shard, "straggler", 0)
    moves = [moved_by(shard, f"t{index}", index) for index in range(51, 56)]
    assert moves == pytest.approx([0.5] * 4 + [1])


@pytest.mark.parametrize(("workers", "momentum"), [(0, 0.9), (1, 0.9), (2, 0.0)])
def test_the_gradients_of_several_workers_get_no_momentum(workers: int, momentum: float) -> None:
    shard = FakeShard(optimizer=Optimizer(name="momentum", learning_rate=1.0, momentum=0.9))
    for sequence, gradient in enumerate((1.0, 0.0)):
        shard.finish(shard.push(A, sequence, gradient, workers=workers))
    assert weights(shard) == pytest.approx(-1 - momentum)
