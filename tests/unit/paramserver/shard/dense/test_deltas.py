"""The rule for deltas: a slice's divisor, and a worker's look-ahead and learning rate."""

from __future__ import annotations

from collections import Counter
from typing import Any

import numpy as np
import pytest

from paramserver.base.arrays import Floats
from paramserver.base.identity import PeerId
from paramserver.shard.dense.deltas import LookAhead, rate_factor, warmup_steps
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


def moved_by(shard: FakeShard, name: str, pulled: int, pace: int = 0) -> float:
    """Return how far the first delta of a new handle moves the weights."""
    before = weights(shard)[0]
    shard.finish(shard.push(PeerId(name, 1), 0, 1.0, is_delta=True, pulled=pulled, pace=pace))
    return float(before - weights(shard)[0])


def test_the_pace_is_a_floor() -> None:
    shard = FakeShard()
    moves = [moved_by(shard, name, 0, pace=4) for name in "abcde"]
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


def push_after_steps(
    look_ahead: LookAhead, pulled: list[float], version: int, trainable: Any = None
) -> tuple[list[float], list[float]]:
    """Return where a worker starts, and what it pushes if its steps subtract 1 from each element."""
    weights = np.array(pulled, np.float32)
    start = look_ahead.start(weights, [version], 8, trainable).tolist()
    delta = -np.ones_like(weights)
    look_ahead.finish(weights, delta)
    return start, delta.tolist()


def test_a_worker_starts_ahead_of_its_pull_but_not_with_its_running_statistics() -> None:
    look_ahead = LookAhead(3, state=1)
    assert push_after_steps(look_ahead, [0, 0, 9], 0) == ([0, 0, 9], [-1, -1, 8])
    assert look_ahead.pace == 8
    assert push_after_steps(look_ahead, [8, -8, 2], 4) == ([11, -11, 2], [2, -4, 1])
    assert look_ahead.pace == 4
    assert push_after_steps(look_ahead, [12, -8, 5], 6) == ([13, -8, 5], [0, -1, 4])
    assert push_after_steps(look_ahead, [20, 0, 5], 7) == ([20, 0, 5], [-1, -1, 4]), "it is alone"


def test_frozen_weights_are_not_extrapolated() -> None:
    look_ahead = LookAhead(4, state=0)
    push_after_steps(look_ahead, [0, 0, 0, 0], 0)
    assert push_after_steps(look_ahead, [4, 4, 4, 4], 2, [(3, 4), (1, 2)])[0] == [4, 5, 4, 5]


@pytest.mark.parametrize("has_failed", [False, True])
def test_the_previous_pull_is_forgotten_on_request_and_after_a_failure(*, has_failed: bool) -> None:
    look_ahead = LookAhead(1, state=0)
    push_after_steps(look_ahead, [0], 0)
    if has_failed:
        look_ahead.start(np.ones(1, np.float32), [2], 8, None)
    else:
        look_ahead.forget()
    assert push_after_steps(look_ahead, [4], 4)[0] == [4]
    assert look_ahead.pace == 8


def test_only_adams_rate_grows_and_only_to_a_limit() -> None:
    assert [rate_factor("adamw", pace) for pace in (1, 4, 16, 100)] == [1, 2, 4, 4]
    assert (rate_factor("adam", 9, ramp=0.5), rate_factor("momentum", 9)) == (2, 1)


def test_a_warmup_ends_early_on_many_workers() -> None:
    assert [warmup_steps(100, 2000, workers) for workers in (1, 2, 16)] == [100, 100, 2000 / 128]
    assert [warmup_steps(1000, 2000, workers) for workers in (1, 4)] == [1000, 250]
