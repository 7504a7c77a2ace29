"""Out-of-memory handling: whichever allocation fails, the shard's state is unchanged."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from paramserver.base.arrays import aligned
from paramserver.config.spec.table import Optimizer
from paramserver.errors import OutOfMemory
from paramserver.shard import jobs, loading
from paramserver.shard import memory as memories
from paramserver.shard.dense.pushes import SequencedPush
from paramserver.shard.dense.steps import StepWork
from paramserver.shard.memory import MIN_POOLED_SIZE, ArrayPool, allocate_resident
from tests.harness.shard import SIZE, A, FakeShard, LimitedAllocator

ADAM = Optimizer(name="adam")
ONE = np.ones(SIZE, np.float32)


@pytest.fixture
def memory(monkeypatch: pytest.MonkeyPatch) -> LimitedAllocator:
    given = LimitedAllocator()
    monkeypatch.setattr(memories, "uninitialized", given)
    return given


def state_of(shard: FakeShard) -> Any:
    """Return all state that a failed request might have changed."""
    table = shard.table
    return (
        repr(table.dedup),
        table.dedup.in_flight(A, 0),
        len(table.buffers),
        (table.applied, table.duplicates, table.stopped),
        [
            repr((slice_, slice_.sums, slice_.closed_steps, slice_.on_publish))
            for slice_ in shard.slices
        ],
        [slice_.current.array.tobytes() for slice_ in shard.slices if slice_.current is not None],
    )


def apply(shard: FakeShard, accept: Callable[[], SequencedPush | StepWork]) -> None:
    """Accept a push and run its work, raising the work's error."""
    push = accept()
    for error in shard.run(push) if push.has_job else ():
        if error is not None:
            raise error


def fail_at_each(shard: FakeShard, memory: LimitedAllocator, attempt: Callable[[], object]) -> int:
    """Retry with one more allocation allowed each time; return how many were needed."""
    before = state_of(shard)
    for left in range(100):
        memory.left = left
        with contextlib.suppress(OutOfMemory):
            attempt()
            memory.left = None
            return left
        assert state_of(shard) == before
    raise AssertionError("it never succeeds")


def test_push(memory: LimitedAllocator) -> None:
    shard = FakeShard(optimizer=ADAM)
    assert fail_at_each(shard, memory, lambda: apply(shard, lambda: shard.push(A, 0, 1.0))) == 3
    assert shard.table.applied == 1
    assert [slice_.weights.n for slice_ in shard.slices] == [1, 1, 1]


@pytest.mark.parametrize(
    ("combine", "microbatches", "arrays"),
    [("update", 1, 3), ("update", 3, 6), ("solver", 1, 3)],
)
def test_step_can_be_retried(
    memory: LimitedAllocator,
    combine: Any,
    microbatches: int,
    arrays: int,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(jobs, "allocate", aligned)  # a running job is resumed, not prepared again
    shard = FakeShard(microbatches, combine=combine)
    *_, closing = [shard.push_microbatch(0, microbatch, ONE) for microbatch in range(microbatches)]
    assert fail_at_each(shard, memory, lambda: apply(shard, lambda: closing)) == arrays
    assert [slice_.closed_steps for slice_ in shard.slices] == [1, 1, 1]
    assert (shard.weights() == {"update": -1, "solver": 0}[combine]).all()
    assert shard.bodies.size == 0


def test_pinning_allocates_nothing(memory: LimitedAllocator) -> None:
    shard = FakeShard(steps=1, optimizer=ADAM)
    memory.left = 0
    assert shard.snapshot()[0].shape == (3, SIZE)


def test_initialize_and_restore(memory: LimitedAllocator) -> None:
    for restored in (False, True):
        shard = FakeShard(optimizer=ADAM)
        shard.load_table(shard.table.spec, attempt=2)

        def give(shard: FakeShard = shard, restored: bool = restored) -> int:
            if not restored:
                return loading.initialize(shard.table, shard.slices, ONE)
            values = np.stack([ONE] * 3)
            return loading.restore(shard.table, shard.slices, values, [(5, 0)] * 3)

        assert fail_at_each(shard, memory, give) == 9
        assert (shard.weights() == 1).all()


def test_a_copy_is_recycled_only_after_its_last_view_is_gone() -> None:
    pool = ArrayPool(3)
    ones = np.ones(MIN_POOLED_SIZE, np.float32)
    first = pool.copy(ones)
    address = first.ctypes.data
    sending = first[8:].data.cast("B")
    del first
    second = pool.copy(2 * ones)
    assert (np.frombuffer(sending, np.float32) == 1).all()
    del sending
    third = pool.copy(3 * ones)
    assert (third.ctypes.data, third.flags.writeable) == (address, True)
    assert (set(second), set(third)) == ({2}, {3})

    del second, third
    copies = [pool.copy(ones) for _ in range(6)]
    del copies
    assert len(pool) == 3


@pytest.mark.usefixtures("pooled")
def test_reserve_serves_the_first_push_after_a_checkpoint_began(memory: LimitedAllocator) -> None:
    shard = FakeShard(optimizer=ADAM)
    for slice_ in shard.slices:
        arrays = [allocate_resident(slice_.size) for _ in range(3)]
        shard.table.buffers.reserve.setdefault(slice_.size, []).extend(arrays)
    shard.run(work := shard.pin())
    memory.left = 0
    apply(shard, lambda: shard.push(A, 0, 1.0))
    assert not any(shard.table.buffers.reserve.values())
    assert not shard.copy_pinned(work)[0].any()
