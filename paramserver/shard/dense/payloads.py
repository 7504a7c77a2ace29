"""Applies a BSP step's summed gradient to each kind of state that a table has. No I/O.

`paramserver.shard.dense.steps` collects and adds the pushes of a step in the same way for every table.
It then hands each slice's total to the table's payloads. A payload that publishes an array with
`Slice.publish` gets retention, replication, checkpoints and pulls of that array without further code.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from itertools import groupby
from typing import ClassVar, cast

from paramserver.base import Floats
from paramserver.config import TableSpec, clip_factor
from paramserver.shard.dense.sums import SubtreeSum
from paramserver.shard.dense.update_ops import Change, is_idle, plan_rows, update_ops
from paramserver.shard.jobs import Checksum, Job, Op, Sum
from paramserver.shard.replication.messages import MAX_ENCODED_PUSHES, EncodedSum, StepUpdate
from paramserver.shard.slice import LastUpdate, Slice
from paramserver.shard.table import ShardTable, record_vectors


class Payload(ABC):
    """The interface for applying a complete BSP step to one kind of state, such as weights or rows.

    Its input is each slice's *total*, which is the sum of all pushes of the step.

    Creating a payload allocates all that it needs, and may fail without changing anything. `plan` and
    `publish` cannot fail.

    Attributes:
        owns_total: True if the payload needs each total in an array of the shard. Otherwise a total may
            be a request's body, or two operands that are still to be added.
    """

    owns_total: ClassVar[bool] = False

    def __init__(self, table: ShardTable, slices: Sequence[Slice]) -> None:
        self._table = table
        self._slices = slices

    def plan(self, totals: Sequence[SubtreeSum]) -> list[Op]:
        """Return the operations that compute the new state from each slice's total.

        The totals have their values by the time that these operations run.
        """
        return []

    @abstractmethod
    def publish(self, job: Job) -> None:
        """Install the new state, and add it to the replication log. The ``job`` has succeeded."""


class DenseWeights(Payload):
    """Applies a BSP step's mean gradient to the dense weights, with the table's optimizer.

    It also keeps the gradient if a backup is going to replay the step.
    """

    def __init__(self, table: ShardTable, slices: Sequence[Slice]) -> None:
        super().__init__(table, slices)
        changed = [s for s in slices if not is_idle(table, s, s.sums.used)]
        self._states = {
            s: tuple([table.buffers.empty(s.size) for _ in s.state])
            for s in changed
            if s.is_state_shared or table.shares_state(s)
        }
        self._outputs = {slice_: table.buffers.empty(slice_.size) for slice_ in changed}
        self._kept = {s: table.gradients.empty(s.size) for s in changed if table.replays_updates(s)}
        self._changes: list[Change] = []
        self._replayed: list[tuple[Change, list[EncodedSum], list[Floats], Checksum]] = []

    def plan(self, totals: Sequence[SubtreeSum]) -> list[Op]:
        """Return the optimizer's operations."""
        clip_norm = self._table.spec.optimizer.clip_norm
        changes = self._changes
        ops = []
        for slice_, total in zip(self._slices, totals, strict=True):
            sums = slice_.sums
            out = self._outputs.get(slice_, slice_.weights.array)
            scale = 1 / (total.weight or 1.0)
            values, addend = [operand.values for operand in total.operands] or (total.values, None)
            assert values is not None
            change = Change(slice_, values, scale, total.norm, out, addend, used=sums.used)
            change.learning_rate = sums.learning_rate
            change.state_scale = 1 / max(total.examples, 1)
            change.new_state = self._states.get(slice_, ())
            if clip_norm is not None:
                assert sums.global_norm is not None
                change.clip = clip_factor(sums.global_norm * scale, clip_norm)
            changes.append(change)
            if slice_ in self._kept:
                ops += self._keep_for_replay(change, total, self._kept[slice_])
        return [*ops, *update_ops(self._table, changes), *(last for *_, last in self._replayed)]

    def _keep_for_replay(self, change: Change, total: SubtreeSum, kept: Floats) -> list[Op]:
        """Keep a step's gradient, so that the backup can replay the step, if that saves traffic.

        The compressed pushes are kept if they suffice, and are smaller than the slice. Otherwise the
        returned operations write the summed gradient to ``kept``. That is skipped if the optimizer has
        no state, because the new weights are then no larger than the gradient.
        """
        slice_ = change.slice
        checksum = Checksum((change.out, *(change.new_state or slice_.state)))
        pushes = sorted(total.encoded, key=lambda push: push[0].start)
        sums = [sum_ for sum_, _ in pushes]
        payload = [p for sum_, p in pushes if not sum_.token]
        if (
            sum([sum_.stop - sum_.start for sum_ in sums]) == len(total.span)
            and len(sums) <= MAX_ENCODED_PUSHES
            and sum([part.size for part in payload]) < slice_.size
            and self._table.spec.optimizer.clip_value is None
        ):
            self._replayed.append((change, sums, payload, checksum))
        elif slice_.state:
            summands = [part for part in (change.gradient, change.addend) if part is not None]
            change.gradient = kept
            change.addend = None
            self._replayed.append((change, [], [kept], checksum))
            return [Sum(kept, summands, first=True)]
        return []

    def publish(self, job: Job) -> None:
        """Publish the new weights."""
        for slice_, state in self._states.items():
            slice_.replace_state(state)
            if self._table.shares_state(slice_):
                slice_.disown_state()
        updates = {}
        for c, sums, payload, checksum in self._replayed:
            factors = c.scale, c.clip, c.learning_rate, c.state_scale
            step = StepUpdate(*factors, sums, checksum.result, c.used)
            updates[c.slice] = LastUpdate(step, payload)
        for change in self._changes:
            change.publish(bounded=job.bounded)
            change.slice.last_update = updates.get(change.slice)
        if self._table.replication is not None:
            self._table.replication.record(self._slices, None)


class SparseRows(Payload):
    """Updates the rows of the table's sparse tables. The dense weights must be published after them."""

    def __init__(self, table: ShardTable, slices: Sequence[Slice]) -> None:
        super().__init__(table, slices)
        self._updates = []
        self._ops: list[Op] = []
        for rate, some in groupby(slices, lambda s: s.sums.learning_rate):  # their steps may differ
            gradients = [(s, s.sums.rows, 1 / s.sums.divisor) for s in some]
            update, ops = plan_rows(table, gradients, rate, may_refuse=False)
            self._updates.append(update)
            self._ops += ops

    def plan(self, totals: Sequence[SubtreeSum]) -> list[Op]:
        """Return the operation that computes the new rows, unless they are few and already computed."""
        return self._ops

    def publish(self, job: Job) -> None:
        """Write the new rows."""
        for update in self._updates:
            update.apply()


class SolverGradient(Payload):
    """Stores a BSP step's summed gradient as a vector, from which a solver later computes weights."""

    owns_total = True

    def plan(self, totals: Sequence[SubtreeSum]) -> list[Op]:
        """Remember the summed gradients for `publish`, and return no operations."""
        self._gradients = [cast(Floats, total.values) for total in totals]
        return []

    def publish(self, job: Job) -> None:
        """Store the gradients."""
        for slice_, gradient in zip(self._slices, self._gradients, strict=True):
            slice_.vectors.set_gradient(slice_.step, gradient)
            record_vectors(self._table, slice_)


def payloads_of(spec: TableSpec) -> list[type[Payload]]:
    """Return the `Payload` classes that apply a BSP step to a table, in the order of publishing."""
    if spec.combine == "update":
        return [SparseRows, DenseWeights] if spec.rows else [DenseWeights]
    return [SolverGradient]
