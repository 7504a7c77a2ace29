"""A synchronous test shard with one three-slice table, without peers; and a real applier."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import weakref
from collections.abc import AsyncIterator, Sequence
from typing import Any

import numpy as np

from paramserver.base.arrays import Floats, aligned
from paramserver.base.identity import PeerId
from paramserver.base.spans import Span
from paramserver.client.steps import PartialSum
from paramserver.config.spec.slicing import MIN_SLICE_BYTES
from paramserver.config.spec.table import Compression, Optimizer, TableSpec
from paramserver.errors import OutOfMemory, ParamserverError
from paramserver.shard import loading
from paramserver.shard.applier import Applier
from paramserver.shard.dense.pushes import DeltaPush, GradientPush, SequencedPush
from paramserver.shard.dense.steps import StepWork, accept_sums
from paramserver.shard.dense.sums import HeldBodies, HeldBody
from paramserver.shard.messages import (
    Push,
    PushedSlice,
    PushSums,
    SliceRef,
    Subtree,
)
from paramserver.shard.pinning import PinAtWork
from paramserver.shard.slice import Slice
from paramserver.shard.store import SliceStore
from paramserver.shard.table import ShardTable, Work
from paramserver_kernels.engine.magnitude import euclidean_norm
from paramserver_kernels.errors import HostOutOfMemory, NotFinite
from paramserver_kernels.factory import open_optimizer_device
from paramserver_kernels.optimizer import OptimizerRunner, OptimizerSpec

SIZE = 2100
ADD = Optimizer(name="sgd", learning_rate=((0, 1.0),))
"""SGD at learning rate 1 subtracts the gradient exactly, so integer sums stay exact."""
A = PeerId("a", 1)
B = PeerId("b", 1)


@functools.cache
def runner_of(optimizer: OptimizerSpec) -> OptimizerRunner:
    return OptimizerRunner(open_optimizer_device("numpy"), optimizer)


@contextlib.asynccontextmanager
async def running_applier() -> AsyncIterator[Applier]:
    applier = Applier(lambda: open_optimizer_device("numpy"))
    await applier.prepare()
    task = asyncio.create_task(applier.run())
    try:
        yield applier
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


class LimitedAllocator:
    """An allocator that fails once ``left`` allocations are used up; None means no limit."""

    def __init__(self) -> None:
        self.left: int | None = None
        self._given: list[weakref.ref[Floats]] = []

    def __call__(self, count: int) -> Floats:
        if self.left is not None:
            if self.left == 0:
                raise MemoryError
            self.left -= 1
        array = aligned(count)
        self._given.append(weakref.ref(array))
        return array

    def in_use(self) -> list[Floats]:
        """Return the allocated arrays that are still referenced."""
        return [array for one in self._given if (array := one()) is not None]


class AcceptedSums(StepWork):
    """The work that follows a push of partial sums, which is ``new`` to some slices."""

    duplicates = 0
    new: Sequence[Slice] = ()


class FakeShard:
    """A store with one table of three slices; `finish` runs the applier's work synchronously."""

    def __init__(
        self,
        steps: int = 0,
        optimizer: Optimizer = ADD,
        combine: Any = "update",
        state: int = 0,
        compression: Compression | None = None,
    ) -> None:
        """Create a BSP table with ``steps`` microbatches per step, or an ASP table if that is 0."""
        self.store = SliceStore()
        self.bodies = HeldBodies()
        spec = TableSpec(
            size=SIZE,
            optimizer=optimizer,
            consistency="bsp" if steps else "asp",
            microbatches=steps or 1,
            combine=combine,
            state=state,
            compression=compression,
            min_slice_bytes=MIN_SLICE_BYTES,
        )
        self.load_table(spec)
        assert sum(slice_.size for slice_ in self.slices) == SIZE
        assert loading.initialize(self.table, self.slices, np.zeros(SIZE, np.float32)) == 3
        self.runners = {optimizer: runner_of(optimizer) for optimizer in self.table.optimizers}

    def load_table(self, spec: TableSpec, attempt: int = 1) -> None:
        """Assign an attempt of the table; a new attempt starts with uninitialized slices."""
        entries = [SliceRef(0, 7), SliceRef(1, 7), SliceRef(2, 7)]
        self.table: ShardTable = self.store.assign("t", spec, attempt, entries)
        self.slices: list[Slice] = self.store.find(self.table, entries)

    def push(
        self,
        worker: PeerId,
        sequence: int,
        value: float | Floats,
        acknowledged_below: int = 0,
        scale: float = 1.0,
        slices: list[Slice] | None = None,
        ticket: int = 0,
        *,
        is_delta: bool = False,
        workers: int = 0,
        length: int = 1,
        pulled: int = 0,
        encoded: bool = False,
    ) -> SequencedPush:
        """Accept a push, which passes through the table's codec if it is ``encoded``."""
        to = self.slices if slices is None else slices
        size = sum(slice_.size for slice_ in to)
        message = Push(
            table="t",
            worker=worker.name,
            incarnation=worker.incarnation,
            sequence=sequence,
            acknowledged_below=acknowledged_below,
            scale=scale,
            slices=[PushedSlice(slice_.index, 7, pulled) for slice_ in to],
            ticket=ticket,
            is_delta=is_delta,
            workers=workers,
            length=length,
            encoded=encoded,
        )
        values = np.full(size, value, np.float32)
        if encoded:
            codec = self.table.codec
            assert codec is not None
            indices = [slice_.index for slice_ in to]
            parts = np.split(values, np.cumsum([slice_.size for slice_ in to[:-1]]))
            body = np.concatenate([*map(codec.encode, indices, parts, strict=True)])
            values = body.view(np.float32) if is_delta else codec.decode(indices, body)
        return (DeltaPush if is_delta else GradientPush)(self.table, message, to, values)

    def push_microbatch(
        self,
        step: int,
        microbatch: int,
        gradient: Floats,
        examples: int = 1,
        slices: list[Slice] | None = None,
    ) -> AcceptedSums:
        leaf = PartialSum(Span(microbatch, microbatch + 1), examples, gradient)
        return self.push_sums(step, [leaf], slices=slices)

    def push_sums(
        self,
        step: int,
        sums: Sequence[PartialSum],
        microbatches: int | None = None,
        slices: list[Slice] | None = None,
        encoded: memoryview | None = None,
        worker: PeerId = A,
        **fields: Any,
    ) -> AcceptedSums:
        """Push sums in a body that is overwritten with NaN once the shard releases it.

        ``encoded`` is the compressed form of that body, and ``fields`` are further fields of the push.
        """
        to = self.slices if slices is None else slices
        message = PushSums(
            "t",
            *worker,
            step,
            microbatches or self.table.spec.microbatches,
            [
                Subtree(s.microbatches.start, s.microbatches.stop, s.examples, s.weight)
                for s in sums
            ],
            [SliceRef(slice_.index, 7) for slice_ in to],
            wait=1.0,
            **fields,
        )
        values = np.concatenate([partial.values for partial in sums])
        body = HeldBody(self.bodies, values.nbytes, lambda: values.fill(np.nan))
        try:
            norm = euclidean_norm(values)
            new = accept_sums(self.table, message, to, values, norm, body, (), encoded)
        finally:
            body.release()
        work = AcceptedSums(self.table, new, self.bodies)
        work.duplicates = len(to) - len(new)
        work.new = new
        return work

    def finish(self, *pushes: SequencedPush | StepWork) -> None:
        """Run the pushes that have something to compute."""
        self.run(*(push for push in pushes if push.has_job))

    def run(self, *works: Work) -> list[ParamserverError | None]:
        """Run work items and return each one's error, or None."""
        return [self._run(work) for work in works]

    def _run(self, work: Work) -> ParamserverError | None:
        try:
            job = work.prepare()
            job.run(self.runners)
        except (OutOfMemory, HostOutOfMemory, NotFinite) as error:
            if work.retry_on_oom and isinstance(error, OutOfMemory):
                return error.copy()  # the caller may run it again
            return work.fail(error)
        finally:
            if isinstance(work, StepWork):
                work.release()
        work.finish(job)
        return None

    def pin(self, updates: int = 0) -> PinAtWork:
        """Return the work that pins each slice once it has had this many updates."""
        return PinAtWork(self.table, self.slices, lambda: None, updates)

    def copy_pinned(self, work: PinAtWork) -> tuple[Floats, list[tuple[int, int]]]:
        """Release pinned slices; return their values and versions, as `loading.restore` takes them."""
        versions = work.versions
        work.stop()
        snapshots = [work.take(slice_) for slice_ in self.slices]
        values = np.hstack([np.stack([*snapshot.tensors.values()]) for snapshot in snapshots])
        for snapshot in snapshots:
            snapshot.release()
        return values, versions

    def snapshot(self) -> tuple[Floats, list[tuple[int, int]]]:
        """Return the current state of the slices; see `copy_pinned`."""
        work = self.pin()
        assert self.run(work) == [None]
        return self.copy_pinned(work)

    def weights(self) -> Floats:
        return np.concatenate([slice_.current.array for slice_ in self.slices if slice_.current])
