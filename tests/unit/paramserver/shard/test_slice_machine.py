"""Slices under reordered, duplicated, rejected and out-of-memory pushes, with concurrent pulls."""

from __future__ import annotations

import gc
import math
from typing import Any

import numpy as np
from hypothesis import Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from paramserver.base.arrays import Floats
from paramserver.base.identity import PeerId
from paramserver.base.spans import Span
from paramserver.client.steps import PartialSum
from paramserver.config.spec.reduction import subtrees
from paramserver.config.spec.table import Optimizer
from paramserver.errors import Evicted, OutOfMemory, StaleSequence
from paramserver.shard import loading, memory
from paramserver.shard.dense.pushes import SequencedPush
from paramserver.shard.dense.steps import StepWork
from paramserver.shard.dense.sums import MAX_HELD_BYTES
from paramserver.shard.slice import Slice
from paramserver.shard.table import Work
from tests.harness.shard import FakeShard, LimitedAllocator

PLAIN = Optimizer(name="momentum", momentum=0.0, learning_rate=1.0)
"""A stateful optimizer that simply subtracts each gradient from the weights."""
MICROBATCHES = 4
SOME = st.sets(st.integers(0, 2), min_size=1).map(sorted)
"""A nonempty set of slice indices."""


def address(array: Floats) -> int:
    return array.ctypes.data


def leaf_sum(step: int, span: Span) -> int:
    """Return the summed values of some microbatches; no two sets of them have the same sum."""
    return (step + 1) * (2**span.stop - 2**span.start)


class Slices(RuleBasedStateMachine):
    """Interleaves pulls, snapshots, allocation failures and queued pushes.

    ``sums`` is the expected total subtracted from each slice, and ``updates`` its update count.
    """

    microbatches = 0

    def __init__(self) -> None:
        super().__init__()
        self.memory = LimitedAllocator()
        self.real = memory.uninitialized, memory.MIN_POOLED_SIZE
        memory.uninitialized = self.memory
        memory.MIN_POOLED_SIZE = 1
        self.shard = FakeShard(self.microbatches, PLAIN)
        self.queue: list[Work] = []
        self.sums = [0.0] * 3
        self.updates = [0] * 3
        self.replies: list[tuple[memoryview, bytes]] = []
        self.saved: tuple[Floats, list[tuple[int, int]], list[float]] | None = None

    def some(self, indices: list[int]) -> list[Slice]:
        return [self.shard.slices[index] for index in indices]

    def applied(self, push: Any, error: Exception | None) -> None:
        """Update the expected state after a push's work ran."""
        raise NotImplementedError

    @precondition(lambda self: self.queue)
    @rule(out_of_memory=st.booleans())
    def work(self, out_of_memory: bool) -> None:
        work = self.queue.pop(0)
        self.memory.left = 0 if out_of_memory else None
        (error,) = self.shard.run(work)
        self.memory.left = None
        if error is not None and work.retry_on_oom:
            assert isinstance(error, OutOfMemory)
            self.queue.insert(0, work)
        elif isinstance(work, SequencedPush | StepWork):
            self.applied(work, error)
        else:
            assert error is None

    @rule(indices=SOME)
    def pull(self, indices: list[int]) -> None:
        for slice_ in self.some(indices):
            body = slice_.version(None, uncommitted=False).array.data
            self.replies.append((body, body.tobytes()))

    @precondition(lambda self: self.replies)
    @rule(pick=st.integers(0, 99))
    def sent(self, pick: int) -> None:
        self.replies.pop(pick % len(self.replies))

    @rule()
    def copy(self) -> None:
        """Snapshot the slices after all queued work."""
        work = self.shard.pin()
        self.queue.append(work)
        while self.queue:
            self.work(out_of_memory=False)
        values, versions = self.shard.copy_pinned(work)
        self.saved = (values, versions, self.sums[:])
        assert [n for n, _ in versions] == self.updates

    @precondition(lambda self: self.saved is not None and not self.queue)
    @rule()
    def restore(self) -> None:
        """Start a new attempt of the table from the last snapshot."""
        assert self.saved is not None
        values, versions, sums = self.saved
        if len({step for _, step in versions}) > 1:
            return
        attempt = self.shard.table.attempt + 1
        self.shard.load_table(self.shard.table.spec, attempt)
        assert loading.restore(self.shard.table, self.shard.slices, values, versions) == 3
        self.sums = sums[:]
        self.updates = [n for n, _ in versions]
        self.reset_pushes()

    def reset_pushes(self) -> None:
        """Reset the recorded pushes, which belong to the previous attempt."""

    @invariant()
    def every_push_counts_once_and_versions_have_no_gaps(self) -> None:
        for slice_, total, n in zip(self.shard.slices, self.sums, self.updates, strict=True):
            assert (slice_.weights.array == -total).all()
            assert slice_.weights.n == slice_.n == n

    @invariant()
    def unsent_replies_never_change(self) -> None:
        for body, before in self.replies:
            assert body.tobytes() == before

    def teardown(self) -> None:
        try:
            self.end()
        finally:
            memory.uninitialized, memory.MIN_POOLED_SIZE = self.real

    def end(self) -> None:
        """Finish all work and pulls, and check for leaked arrays."""
        while self.queue:
            self.work(out_of_memory=False)
        while self.replies:
            self.sent(0)
        self.saved = None
        table = self.shard.table
        known = set[int]()
        for slice_ in self.shard.slices:
            kept = (slice_.current, *slice_.previous)
            arrays = [version.array for version in kept if version is not None]
            known |= {*map(address, (*arrays, *slice_.state))}
            known |= {
                address(s.buffer) for s in slice_.sums._tree.sums.values() if s.buffer is not None
            }
        known |= {address(array) for free in table.buffers._free.values() for array in free}
        if not {*map(address, self.memory.in_use())} <= known:
            gc.collect()  # a raised exception may still reference some
        assert {*map(address, self.memory.in_use())} <= known, "an array leaked"
        assert len(table.buffers) <= 2 * len(self.shard.slices)


class Sequenced(Slices):
    """ASP workers push, and their frames may be redelivered arbitrarily late."""

    def __init__(self) -> None:
        super().__init__()
        self.workers = [PeerId(name, 1) for name in "ab"]
        self.evicted: set[PeerId] = set()
        self.reset_pushes()

    def reset_pushes(self) -> None:
        self.sent_pushes: list[tuple[PeerId, int, float, int, list[int]]] = []
        self.open: dict[PeerId, set[int]] = {}
        self.next: dict[PeerId, int] = {}
        self.done: set[tuple[PeerId, int, int]] = set()
        self.in_flight_pushes: dict[int, tuple[PeerId, int, float]] = {}
        self.evicted = set()

    @rule(pick=st.integers(0, 1), value=st.integers(0, 9), bad=st.booleans(), indices=SOME)
    def push(self, pick: int, value: int, bad: bool, indices: list[int]) -> None:
        worker = self.workers[pick]
        sequence = self.next.get(worker, 0)
        self.next[worker] = sequence + 1
        still_open = self.open.setdefault(worker, set())
        still_open.add(sequence)
        number = math.inf if bad and value == 0 else float(value)
        self.sent_pushes.append((worker, sequence, number, min(still_open), indices))
        self.deliver(len(self.sent_pushes) - 1)

    @precondition(lambda self: self.sent_pushes)
    @rule(pick=st.integers(0, 999))
    def deliver(self, pick: int) -> None:
        """Deliver a frame, possibly again."""
        number = pick % len(self.sent_pushes)
        worker, sequence, value, below, indices = self.sent_pushes[number]
        try:
            push = self.shard.push(worker, sequence, value, below, slices=self.some(indices))
        except StaleSequence:
            assert sequence not in self.open[worker], "the worker still awaits the reply"
            return
        except Evicted:
            assert worker in self.evicted
            return
        assert worker not in self.evicted
        applied = {index for index in indices if (worker, sequence, index) in self.done}
        assert push.duplicates == len(applied), "only applied pushes count as duplicates"
        assert applied.isdisjoint(slice_.index for slice_ in push.new)
        if push.has_job:
            self.in_flight_pushes[id(push)] = (worker, sequence, value)
            self.queue.append(push)

    def applied(self, push: Any, error: Exception | None) -> None:
        worker, sequence, value = self.in_flight_pushes.pop(id(push))
        if error is not None:
            assert isinstance(error, OutOfMemory) or math.isinf(value)
            return
        for slice_ in push.new:
            assert (worker, sequence, slice_.index) not in self.done
            self.done.add((worker, sequence, slice_.index))
            self.sums[slice_.index] += value
            self.updates[slice_.index] += 1

    @rule(pick=st.integers(0, 1))
    def acknowledge(self, pick: int) -> None:
        """Acknowledge all of a worker's pushes that are not in flight."""
        worker = self.workers[pick]
        in_flight = {
            sequence for one, sequence, _ in self.in_flight_pushes.values() if one == worker
        }
        self.open[worker] = self.open.get(worker, set()) & in_flight

    @rule(pick=st.integers(0, 1))
    def evict(self, pick: int) -> None:
        worker = self.workers[pick]
        self.shard.table.dedup.evict(worker)
        self.evicted.add(worker)
        self.workers[pick] = PeerId(worker.name, worker.incarnation + 1)

    def end(self) -> None:
        while self.queue:
            self.work(out_of_memory=False)
        for pick, worker in enumerate(self.workers):
            self.acknowledge(pick)
            self.push(pick, 1, bad=False, indices=[0])
            self.work(out_of_memory=False)
            kept = self.shard.table.dedup._windows[worker].seen
            assert len(kept) == 1, "only the last push can be retried"
        assert not any(window.in_flight for window in self.shard.table.dedup._windows.values())
        super().end()


class Microbatches(Slices):
    """Overlapping BSP sums arrive in any order, at subsets of the slices, and repeatedly."""

    microbatches = MICROBATCHES

    def __init__(self) -> None:
        super().__init__()
        self.seen: set[tuple[int, int, int]] = set()

    def reset_pushes(self) -> None:
        step = self.shard.table.step
        self.seen = {one for one in self.seen if one[0] < step}

    @rule(
        ends=st.sets(st.integers(0, MICROBATCHES), min_size=2, max_size=2).map(sorted),
        ago=st.integers(0, 3),
        indices=SOME,
        may_hold=st.booleans(),
    )
    def push(self, ends: list[int], ago: int, indices: list[int], may_hold: bool) -> None:
        """Push microbatches of the step that every slice has reached, or of an earlier one."""
        step = max(self.shard.table.step - max(ago - 1, 0), 0)
        some = self.some(indices)
        size = sum(slice_.size for slice_ in some)
        sums = [
            PartialSum(
                span, len(span), np.full(size, MICROBATCHES * leaf_sum(step, span), np.float32)
            )
            for span in subtrees(Span(*ends), MICROBATCHES)
        ]
        self.shard.bodies.limit = MAX_HELD_BYTES if may_hold else 0
        push = self.shard.push_sums(step, sums, slices=some)
        pushed = {(step, microbatch, index) for microbatch in range(*ends) for index in indices}
        assert {slice_.index for slice_ in push.new} == {index for *_, index in pushed - self.seen}
        self.seen |= pushed
        if push.has_job:
            self.queue.append(push)

    def applied(self, push: Any, error: Exception | None) -> None:
        assert error is None, "an accepted microbatch must not fail"
        for slice_ in push.new:
            if slice_.step > self.updates[slice_.index]:
                step = self.updates[slice_.index]
                assert all(
                    (step, microbatch, slice_.index) in self.seen
                    for microbatch in range(MICROBATCHES)
                )
                self.sums[slice_.index] += leaf_sum(step, Span(0, MICROBATCHES))
                self.updates[slice_.index] += 1

    def end(self) -> None:
        super().end()
        self.shard.store.drop("t")
        assert self.shard.bodies.size == 0, "a request body leaked"

    @invariant()
    def a_step_closes_with_its_last_microbatch(self) -> None:
        if self.queue:
            return
        for slice_ in self.shard.slices:
            here = sum(
                (slice_.step, microbatch, slice_.index) in self.seen
                for microbatch in range(MICROBATCHES)
            )
            assert here < MICROBATCHES


TestSequenced = Sequenced.TestCase
TestMicrobatches = Microbatches.TestCase
TestSequenced.settings = TestMicrobatches.settings = settings(
    max_examples=50,
    stateful_step_count=30,
    deadline=None,
    phases=[Phase.generate, Phase.shrink],  # the explain phase would exceed the test timeout
)
