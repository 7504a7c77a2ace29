"""A slice divides a delta by one plus the pushes since its worker's previous one."""

from __future__ import annotations

from collections import Counter

import numpy as np
import pytest

from paramserver.base.arrays import Floats
from paramserver.base.identity import PeerId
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
