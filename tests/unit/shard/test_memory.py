"""Memory that is not there: whatever allocation fails, the shard is as it was, and goes on."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from paramserver.errors import OutOfMemory
from paramserver.shard import copies
from paramserver.shard import memory as memories
from paramserver.shard.copies import CopyWork
from paramserver.shard.pushes import PushWork
from paramserver.spec.table import Optimizer
from tests.harness.shard import SIZE, A, Bench, Memory

ADAM = Optimizer(name="adam")
ONE = np.ones(SIZE, np.float32)


@pytest.fixture
def memory(monkeypatch: pytest.MonkeyPatch) -> Memory:
    given = Memory()
    monkeypatch.setattr(memories, "aligned", given)
    return given


def state_of(bench: Bench) -> Any:
    """Return all that a failed request might have changed."""
    table = bench.table
    return (
        repr(table.ledger),
        table.ledger.in_work(A, 0),
        len(table.spares),
        (table.applied, table.repeated, table.stopped),
        [repr((held, held.microbatches, held.closed, held._requested)) for held in bench.slices],
        [held.current.array.tobytes() for held in bench.slices if held.current is not None],
    )


def apply(bench: Bench, accept: Callable[[], PushWork]) -> None:
    """Accept a push and do its work; raise the error of the work."""
    push = accept()
    for error in bench.run(push) if push.due else ():
        if error is not None:
            raise error


def fail_at_each(bench: Bench, memory: Memory, attempt: Callable[[], object]) -> int:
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
    bench = Bench(optimizer=ADAM)
    assert fail_at_each(bench, memory, lambda: apply(bench, lambda: bench.push(A, 0, 1.0))) == 3
    assert bench.table.applied == 1
    assert [held.weights.n for held in bench.slices] == [1, 1, 1]


def test_the_microbatches_of_a_step(memory: Memory) -> None:
    bench = Bench(steps=3, optimizer=ADAM)
    for microbatch, arrays in ((2, 3), (0, 3), (1, 3)):  # copies that wait, sums, new weights
        taken = fail_at_each(
            bench,
            memory,
            lambda microbatch=microbatch: apply(bench, lambda: bench.stage(0, microbatch, ONE)),
        )
        assert taken == arrays
    assert [held.step for held in bench.slices] == [1, 1, 1]


@pytest.mark.parametrize("combine", ["update", "mean"])
def test_a_step_of_one_microbatch(memory: Memory, combine: Any) -> None:
    bench = Bench(steps=1, combine=combine)
    fail_at_each(bench, memory, lambda: apply(bench, lambda: bench.stage(0, 0, ONE)))
    assert [held.step for held in bench.slices] == [1, 1, 1]


def test_a_capture(memory: Memory) -> None:
    bench = Bench(steps=1, optimizer=ADAM)
    for step in (0, 1):
        taken = fail_at_each(
            bench,
            memory,
            lambda step=step: CopyWork(bench.table, bench.slices, step),
        )
        assert taken == 9


def test_first_weights_and_restored_ones(memory: Memory) -> None:
    for restored in (False, True):
        bench = Bench(optimizer=ADAM)
        bench.hold(bench.table.spec, attempt=2)

        def give(bench: Bench = bench, restored: bool = restored) -> int:
            if not restored:
                return copies.initialize(bench.table, bench.slices, ONE)
            values = np.stack([ONE] * 3)
            return copies.restore(bench.table, bench.slices, values, [(5, 0)] * 3)

        assert fail_at_each(bench, memory, give) == 9
        assert (bench.weights() == 1).all()
