"""Lets a worker in the shard's own process apply several BSP steps, and commit them at once. No I/O.

A transaction is optimistic (Kung and Robinson 1981). It locks nothing and works on a copy, so the shard
goes on serving the version from which it began. It commits only if that is still the table's version,
and still its only replica. The steps in between are never visible, and no failover can need them,
because every replica that is added later starts from a snapshot.

For example, a transaction begins at step 100. While it applies step 120, a second shard joins and
receives the snapshot of step 100. If the transaction committed, that backup would be 20 steps behind on
some slices and not on others, and a failover could not be repaired. So the commit is refused, and the
worker pushes step 100.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import pairwise

import numpy as np

from paramserver.base import Floats, PeerId
from paramserver.config import clip_factor, global_norm
from paramserver.errors import OutOfMemory, ParamserverError
from paramserver.shard.dense.sums import StepSums
from paramserver.shard.dense.update_ops import Change, clipping_ops, update_ops
from paramserver.shard.jobs import Job, Op
from paramserver.shard.memory import ArrayPool
from paramserver.shard.slice import Slice
from paramserver.shard.table import ShardTable, require_writable
from paramserver_kernels.engine.magnitude import euclidean_norm
from paramserver_kernels.errors import HostOutOfMemory, NotFinite


def is_alone_at(table: ShardTable, worker: PeerId, step: int) -> bool:
    """Return True if ``worker`` may train a burst on a table, starting at ``step``.

    This shard must hold the only replica of every slice. Each slice must be writable and committed at
    ``step``, and must not have received a push for it, or have left out a tensor under Adam.
    """
    slices = table.slices.values()
    if not table.is_whole or table.update_limit is not None or any(s.skips for s in slices):
        return False
    try:
        if table.replication is not None and table.replication.has_successor(slices):
            return False
        require_writable(table, slices)
        table.dedup.raise_if_evicted(worker)
    except ParamserverError:  # the worker learns the reason from its push
        return False
    return all(s.step == step and s.is_committed and not s.sums.received for s in slices)


class StepTransaction:
    """Applies a burst of BSP steps to a copy of a dense table, and commits them all at once.

    Create one only if `is_alone_at` is True.

    The event loop creates and commits a transaction. In between, one other thread calls `apply`.

    The working copy is a single slice that spans the table, so a step takes one call of the optimizer.
    Its weights are updated in place, and copied once for the commit. Its optimizer state is not copied:
    the first step writes it to new arrays, of which the commit gives each slice a view.

    Args:
        table: The table.
        worker: The worker that computes the gradients.
        run_job: Runs a job with the table's optimizers on the calling thread.
        on_commit: Called after the steps were published.
        previous: The worker's last transaction, if that was committed. Its working copy is used again,
            unless the table has changed since.

    Attributes:
        step: The next step to apply.

    Raises:
        OutOfMemory: The working copy could not be allocated.
    """

    def __init__(
        self,
        table: ShardTable,
        worker: PeerId,
        run_job: Callable[[Job], None],
        on_commit: Callable[[], None],
        previous: StepTransaction | None,
    ) -> None:
        self._table = table
        self._worker = worker
        self._run_job = run_job
        self._on_commit = on_commit
        slices = [table.slices[index] for index in sorted(table.slices)]
        size = table.spec.size
        self._sources = [(slice_.weights.array, *slice_.state) for slice_ in slices]
        self.step = self._first = slices[0].step
        self._pool: ArrayPool = previous._pool if previous else ArrayPool(len(self._sources[0]))
        self._new_weights = self._pool.empty(size)
        self._new_state = tuple(self._pool.empty(size) for _ in slices[0].state)
        self._is_intact = True
        self._clips = table.spec.optimizer.clips
        if previous is not None and previous._table is table and previous.step == self.step:
            self._copy: Slice = previous._copy
        else:
            sums = StepSums(size, table.spec.combine)
            self._copy = Slice(table.name, 0, size, 0, self._pool, sums, has_steps=True)
            self._copy.n = slices[0].n

    def __repr__(self) -> str:
        return f"<StepTransaction of {self._table.name} from step {self._first} to {self.step}>"

    @contextmanager
    def working_in(self, weights: Floats) -> Iterator[None]:
        """Use ``weights``, float32 [size], as the working copy for the duration of a ``with`` block.

        Call `apply` inside the block; the array then always holds the weights of `step`. If this
        transaction continues a previous one, pass the same array as before, unchanged.
        """
        if self._copy.current is None:
            arrays = (weights, *self._new_state)
            self._new_state = ()
            for array, parts in zip(arrays, zip(*self._sources, strict=True), strict=True):
                np.concatenate(parts, out=array)
            self._copy.install(arrays, self._copy.n, self.step)
        self._sources = []
        try:
            yield
        finally:
            np.copyto(self._new_weights, weights)

    def apply(
        self,
        gradient: Floats,
        examples: int,
        weight: float | None,
        norm: float | None,
        learning_rate: float | None,
    ) -> bool:
        """Apply the next step to the working copy.

        Args:
            gradient: The sum of all microbatches, float32 [size]. Clipping may modify it.
            examples: The number of examples in the step.
            weight: The divisor of the gradient; None means ``examples``.
            norm: An upper bound on the gradient's Euclidean norm, if one is known.
            learning_rate: If given, it replaces the scheduled rate.

        Returns:
            False if the transaction must end here. Either a checkpoint waits for this version, or the
            update has overflowed or run out of memory, in which case the commit will be refused.
        """
        table = self._table
        copy = self._copy
        divisor = (examples if weight is None else weight) or 1.0
        norm = euclidean_norm(gradient) if norm is None else norm
        self._is_intact = False  # an update in place cannot be undone
        try:
            clip = self._clip(gradient, divisor) if self._clips else 1.0
            change = Change(copy, gradient, 1 / divisor, norm, copy.weights.array, clip=clip)
            change.learning_rate = learning_rate
            change.state_scale = 1 / max(examples, 1)
            job = self._plan_job(change)
            self._run_job(job)
        except NotFinite, HostOutOfMemory, OutOfMemory:
            return False
        self._is_intact = True
        copy.bounded = job.bounded
        copy.n += 1
        self.step += 1
        return copy.n not in table.awaited_updates

    def _plan_job(self, change: Change) -> Job:
        """Return the job of a step. The first step writes the optimizer state to new arrays."""
        copy = self._copy
        change.new_state = self._new_state
        self._new_state = ()
        ops = update_ops(self._table, [change])
        copy.state = change.new_state or copy.state
        return Job(ops)

    def _clip(self, gradient: Floats, divisor: float) -> float:
        """Clip a gradient by value, and return the factor that clips it by norm.

        The squares are added slice by slice, because the norm must round as that of a pushed step.
        """
        table = self._table
        limit = self._table.spec.optimizer.clip_norm
        trainable = table.trainable_ranges(self._copy)
        ops = list[Op]()
        squares = list[list[float]]()
        for start, stop in pairwise(table.bounds):
            ranges = [(max(a, start), min(b, stop)) for a, b in trainable if a < stop and b > start]
            squares.append([])
            ops += clipping_ops(table, gradient, ranges, divisor, squares[-1])
        self._run_job(Job(ops))
        norm = global_norm(map(math.fsum, squares))
        assert norm is not None
        return 1.0 if limit is None else clip_factor(norm * (1 / divisor), limit)

    def commit(self) -> bool:
        """Publish the applied steps on all slices at once; return False if they were discarded."""
        table = self._table
        copy = self._copy
        if not self._is_intact or not is_alone_at(table, self._worker, self._first):
            return False
        if self.step > self._first:
            for index, slice_ in table.slices.items():
                start, stop = table.bounds[index : index + 2]
                arrays = [array[start:stop] for array in (self._new_weights, *copy.state)]
                slice_.skip_to(arrays, copy.n, self.step, bounded=copy.bounded)
            if table.replication is not None:
                table.replication.record(table.slices.values(), None)
            table.applied += self.step - self._first
            self._on_commit()
        return True
