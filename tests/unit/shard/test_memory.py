"""Memory that is not there: whatever allocation fails, the shard is as it was, and goes on."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from paramserver.errors import OutOfMemory
from paramserver.shard import memory as memories
from paramserver.shard import snapshots
from paramserver.shard.pushes import PushWork
from paramserver.shard.snapshots import SnapshotWork
from paramserver.spec.table import Optimizer
from tests.harness.shard import SIZE, A, FakeShard, Memory

ADAM = Optimizer(name="adam")
ONE = np.ones(SIZE, np.float32)


@pytest.fixture
def memory(monkeypatch: pytest.MonkeyPatch) -> Memory:
    given = Memory()
    monkeypatch.setattr(memories, "aligned", given)
    return given


def state_of(bench: FakeShard) -> Any:
    """Return all that a failed request might have changed."""
    table = bench.table
    return (
        repr(table.dedup),
        table.dedup.in_flight(A, 0),
        len(table.pool),
        (table.applied, table.duplicates, table.stopped),
        [
            repr((slice_, slice_.microbatches, slice_.closed_steps, slice_._snapshot_request))
            for slice_ in bench.slices
        ],
        [slice_.current.array.tobytes() for slice_ in bench.slices if slice_.current is not None],
    )


def apply(bench: FakeShard, accept: Callable[[], PushWork]) -> None:
    """Accept a push and do its work; raise the error of the work."""
    push = accept()
    for error in bench.run(push) if push.due else ():
        if error is not None:
            raise error


def fail_at_each(bench: FakeShard, memory: Memory, attempt: Callable[[], object]) -> int:
    """Attempt something with memory for ever more arrays; return how many it takes."""
    before = state_of(bench)
    for left in range(100):
        memory.left = left
        with contextlib.suppress(OutOfMemory):
            attempt()
            memory.left = None
            return left
        assert state_of(bench) == before
    raise AssertionError("it never succeeds")


def test_a_push(memory: Memory) -> None:
    bench = FakeShard(optimizer=ADAM)
    assert fail_at_each(bench, memory, lambda: apply(bench, lambda: bench.push(A, 0, 1.0))) == 3
    assert bench.table.applied == 1
    assert [slice_.weights.n for slice_ in bench.slices] == [1, 1, 1]


def test_the_microbatches_of_a_step(memory: Memory) -> None:
    bench = FakeShard(steps=3, optimizer=ADAM)
    for microbatch, arrays in ((2, 3), (0, 3), (1, 3)):  # copies that wait, sums, new weights
        taken = fail_at_each(
            bench,
            memory,
            lambda microbatch=microbatch: apply(
                bench, lambda: bench.push_microbatch(0, microbatch, ONE)
            ),
        )
        assert taken == arrays
    assert [slice_.step for slice_ in bench.slices] == [1, 1, 1]


@pytest.mark.parametrize("combine", ["update", "mean"])
def test_a_step_of_one_microbatch(memory: Memory, combine: Any) -> None:
    bench = FakeShard(steps=1, combine=combine)
    fail_at_each(bench, memory, lambda: apply(bench, lambda: bench.push_microbatch(0, 0, ONE)))
    assert [slice_.step for slice_ in bench.slices] == [1, 1, 1]


def test_a_capture(memory: Memory) -> None:
    bench = FakeShard(steps=1, optimizer=ADAM)
    for step in (0, 1):
        taken = fail_at_each(
            bench,
            memory,
            lambda step=step: SnapshotWork(bench.table, bench.slices, step),
        )
        assert taken == 9


def test_first_weights_and_restored_ones(memory: Memory) -> None:
    for restored in (False, True):
        bench = FakeShard(optimizer=ADAM)
        bench.load_table(bench.table.spec, attempt=2)

        def give(bench: FakeShard = bench, restored: bool = restored) -> int:
            if not restored:
                return snapshots.initialize(bench.table, bench.slices, ONE)
            values = np.stack([ONE] * 3)
            return snapshots.restore(bench.table, bench.slices, values, [(5, 0)] * 3)

        assert fail_at_each(bench, memory, give) == 9
        assert (bench.weights() == 1).all()
