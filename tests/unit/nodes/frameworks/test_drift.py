"""Workers whose state differs are refused if they are alike, and made equal if they are not."""

from __future__ import annotations

import itertools
import threading
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np
import pytest

from nodes.frameworks.group import Total
from nodes.frameworks.loop.drift import Drift, is_due
from nodes.frameworks.state import NUMPY, ScriptState
from paramserver.base import Span
from paramserver.errors import UserError


class Worker:
    """A worker with a group of its own, in which the first worker computes every part."""

    def __init__(self, workers: list[Worker], barrier: threading.Barrier, kind: str) -> None:
        self.workers, self.barrier, self.kind = workers, barrier, kind
        self.state, self.weight, self.now = ScriptState(NUMPY), np.zeros(3, np.float16), 0.0
        self.state.variables.weight, self.state.variables.best = self.weight, 1.0
        self.drift = Drift(self.state, NUMPY, self.exchange, lambda: self.now)
        self.value: Any = None

    def exchange(self, label: str, value: Any) -> dict[str, Any]:
        self.value = value
        self.barrier.wait()
        values = {f"worker-{index}": one.value for index, one in enumerate(self.workers)}
        self.barrier.wait()
        return values

    def begin(self, label: str, parts: int, sizes: Sequence[int]) -> Worker:
        self.sizes, self.arrays, self.parts = sizes, list[Any](), list[bytes]()
        return self

    def next(self) -> Span | Total:
        if self is self.workers[0] and not self.parts:
            return Span(0, 1)
        return Total(*self.exchange("", (self.arrays, self.parts))["worker-0"], {})

    def send(self, index: int, array: Any) -> None:
        assert (array.dtype, array.size) == (np.float32, self.sizes[index])
        self.arrays.append(array.copy())

    def finish(self, parts: Sequence[bytes], examples: int) -> None:
        self.parts += parts


def start(*kinds: str) -> list[Worker]:
    workers, barrier = list[Worker](), threading.Barrier(len(kinds), timeout=30)
    workers += [Worker(workers, barrier, kind) for kind in kinds]
    return workers


def check(workers: list[Any], *, always: bool = False) -> None:
    with ThreadPoolExecutor(len(workers)) as pool:
        list(pool.map(lambda one: one.drift.check(one, one.kind, 8, always=always), workers))


def test_checks_become_rarer() -> None:
    assert list(filter(is_due, range(1, 201))) == [1, 2, 4, 8, 16, 32, 64, 100, 200]


@pytest.mark.parametrize("kinds", [("cpu", "cpu", "cpu"), ("gpu", "cpu", "cpu")])
def test_a_difference_within_one_kind_is_named(kinds: Sequence[str]) -> None:
    check(workers := start(*kinds))
    workers[2].weight[1] = 1
    with pytest.raises(UserError, match=r"and worker-2 differ in run\.state\.weight after 8 steps"):
        check(workers)


def test_different_kinds_get_the_same_bits(caplog: pytest.LogCaptureFixture) -> None:
    first, second = workers = start("gpu", "cpu")
    for best in (0.5, 0.25):
        first.weight[:], first.state.variables.best = [-0.0, np.nan, best], best
        check(workers)
        assert second.weight.tobytes() == first.weight.tobytes()
        assert second.state.variables.best == best
    assert len(caplog.records) == len(workers)


def test_a_new_worker_may_have_the_values_of_another_kind() -> None:
    first, second, third = workers = start("gpu", "cpu", "cpu")
    first.weight[0] = third.weight[0] = 1
    check(workers)
    assert second.weight[0] == 1


def test_checks_keep_to_their_share_of_the_time() -> None:
    first, second = workers = start("cpu", "cpu")
    first.drift = Drift(first.state, NUMPY, first.exchange, itertools.count().__next__)
    check(workers)
    second.weight[0] = 1
    check(workers)
    with pytest.raises(UserError, match="differ"):
        check(workers, always=True)
