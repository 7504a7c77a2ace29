"""The partial sums that a shard holds for a BSP step, whether pushed or only staged. No I/O.

Sums are added in the order of the tree in `paramserver.config.spec.reduction`, so the total does not
depend on how the microbatches were grouped into pushes, or on the order in which those arrived.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, replace
from typing import NamedTuple, cast

from paramserver.base import Floats, PeerId, Span
from paramserver.cluster import STAGED_COPIES, TableEntry
from paramserver.config import Combine, SumTree
from paramserver.shard.dense import ranges
from paramserver.shard.jobs import Sum
from paramserver.shard.memory import ArrayPool
from paramserver.shard.messages import Ranges, StepRate
from paramserver.shard.replication.messages import EncodedSum
from paramserver.shard.rows.update import RowSums, add_lazily

MAX_HELD_BYTES = 32 * 1024 * 1024
"""The maximum bytes of request bodies that a shard keeps for sums that wait for other pushes.

Beyond this limit, waiting sums are copied out of their requests. It must not exceed
`paramserver.rpc.receive_budget.MAX_READ_AHEAD`, or a connection could stop reading before the missing
pushes have arrived.
"""
MIN_CHARGE = 256
"""A staged body counts as at least this many elements, which covers its bookkeeping."""
MAX_SIZES = 8
"""The number of different sizes of staged bodies whose memory is kept for reuse."""


class HeldBodies:
    """Counts the bytes of request bodies that a shard's partial sums still refer to."""

    def __init__(self, limit: int = MAX_HELD_BYTES) -> None:
        self.limit = limit
        self.size = 0

    @property
    def over_limit(self) -> bool:
        """True if partial sums keep more than ``limit`` bytes of request bodies in memory.

        Sums that cannot be added yet must then be copied, so that their request bodies can be freed.
        """
        return self.size > self.limit


class HeldBody:
    """Counts the references to a request body, and calls ``free`` when the last is released.

    The creator of this object holds the first reference.
    """

    def __init__(self, bodies: HeldBodies, size: int, free: Callable[[], None]) -> None:
        self.bodies = bodies
        self._size = size
        self._free = free
        self._references = 1
        bodies.size += size

    def acquire(self) -> HeldBody:
        """Add a reference."""
        self._references += 1
        return self

    def release(self) -> None:
        """Drop a reference; the last one frees the body."""
        self._references -= 1
        if not self._references:
            self.bodies.size -= self._size
            self._free()


@dataclass(slots=True, eq=False)
class SubtreeSum:
    """The summed gradient of a subtree of microbatches, restricted to one slice.

    The values are in a request body, or in a pooled buffer, or are still to be computed from
    ``operands``.

    Attributes:
        span: The subtree's microbatches.
        examples: The number of examples in these microbatches.
        weight: The sum of the microbatches' weights, added in the same order as the values.
        norm: An upper bound on the sum's Euclidean norm.
        values: The sum; None until the addition of ``operands`` is planned.
        body: The request body that contains ``values``, if any.
        buffer: The pooled buffer that contains ``values``, if any.
        operands: The two sums that are still to be added, or a single sum that is to be copied.
        rows: The summed gradients of the slice's rows. Unlike ``values``, they never refer to a
            request body, and are added immediately unless they are large.
        encoded: The compressed sums that this one consists of, with their payloads, if the backup may
            be sent those.
    """

    span: Span
    examples: int
    weight: float
    norm: float
    values: Floats | None = None
    body: HeldBody | None = None
    buffer: Floats | None = None
    operands: tuple[SubtreeSum, ...] = ()
    rows: RowSums = ()
    encoded: tuple[tuple[EncodedSum, Floats], ...] = ()

    def free(self) -> None:
        """Release the memory of this sum and of its operands."""
        for operand in self.operands:
            operand.free()
        if self.body is not None:
            self.body.release()
        self.values = None
        self.body = None
        self.buffer = None
        self.operands = ()

    @property
    def buffers_needed(self) -> int:
        """The number of new buffers needed to compute this sum, which reuses its operands' buffers."""
        if self.operands and all(operand.body is not None for operand in self.operands):
            return 1
        return sum([operand.buffers_needed for operand in self.operands])


class StepSums:
    """The partial sums that one slice has received for its open BSP step.

    The sums cover disjoint subtrees of the reduction tree. As soon as two siblings are present, `add`
    replaces them by their parent. The addition itself is deferred until `plan` returns it as an
    operation.

    Args:
        size: The number of elements in the slice.
        combine: How the table uses the total.
        clips: True if the total is clipped before the update. The last addition then cannot be fused
            into the optimizer's kernel.

    Attributes:
        microbatches: The number of microbatches in the step; 0 until its first push.
        rate: The step's learning rate, which is that of its first microbatch with examples. Pushes
            reach the slices in different orders. If a slice took the first rate to arrive, and refused
            the others, workers that disagree could leave a step that no push can complete.
        used: The elements for which some push has a gradient; None for all.
        received: The number of microbatches that have arrived.
        examples: The number of examples in the microbatches that have arrived.
        closing: True once the work that applies the step is queued.
        square: With global-norm clipping, the total's sum of squares, once it is computed.
        global_norm: With global-norm clipping, the total's norm over all slices, once it is known.
    """

    def __init__(self, size: int, combine: Combine, *, clips: bool = False) -> None:
        self._fused = combine == "update" and not clips
        self._buffer_size = size
        self._tree = SumTree[SubtreeSum]()
        # The held sums that still have operands. This index spares each push a scan of all sums.
        self._unplanned: dict[int, SubtreeSum] = {}
        self.microbatches = self.received = self.examples = 0
        self.closing = False
        self.square: float | None = None
        self.global_norm: float | None = None
        self.rate: StepRate | None = None
        self._rate_rank = (False, 0)
        self.used: Ranges | None = ()

    def __repr__(self) -> str:
        return f"<StepSums: {self.received} of {self.microbatches} in {len(self._tree.sums)} sums>"

    @property
    def is_complete(self) -> bool:
        """True if all microbatches of the step have arrived."""
        return 0 < self.microbatches == self.received

    @property
    def divisor(self) -> float:
        """The divisor of a complete step's gradient: the step's total weight, or 1 if that is 0."""
        return self._tree.sums[0].weight or 1.0

    @property
    def rows(self) -> RowSums:
        """The summed gradients of the rows in a complete step."""
        return self._tree.sums[0].rows

    @property
    def learning_rate(self) -> float | None:
        """The rate that the step's pushes ask for, or None for the scheduled one."""
        return self.rate.learning_rate if self.rate is not None else None

    def missing(self) -> Iterator[int]:
        """Yield the microbatches that have not arrived, in ascending order."""
        return (at for at in range(self.microbatches) if not self.covers(Span(at, at + 1)))

    def describe(self, new: SubtreeSum, learning_rate: float | None, used: Ranges | None) -> None:
        """Record the rate that a ``new`` sum asks for, and the elements for which it has a gradient."""
        rank = not new.examples, new.span.start
        if self.rate is None or rank < self._rate_rank:
            self.rate = StepRate(new.span.start, learning_rate)
            self._rate_rank = rank
        self.used = ranges.unite(self.used, used)

    def covers(self, subtree: Span) -> bool:
        """Return True if all microbatches of a subtree have arrived."""
        return self._tree.covers(subtree)

    def add(self, new: SubtreeSum, microbatches: int) -> None:
        """Store the gradient sum of a subtree of microbatches, replacing stored sums of parts of it.

        `covers` must be False for the subtree. Two subtrees are either nested or disjoint, so no
        microbatch is counted twice.
        """
        self.microbatches = microbatches
        for replaced in self._tree.remove_within(new.span):
            self._unplanned.pop(replaced.span.start, None)
            self.received -= len(replaced.span)
            self.examples -= replaced.examples
            replaced.free()
        self.received += len(new.span)
        self.examples += new.examples
        self._tree.add(new.span, new, microbatches, self._combine)

    def _combine(self, left: SubtreeSum, right: SubtreeSum) -> SubtreeSum:
        self._unplanned.pop(right.span.start, None)
        parent = self._unplanned[left.span.start] = SubtreeSum(
            Span(left.span.start, right.span.stop),
            left.examples + right.examples,
            left.weight + right.weight,
            left.norm + right.norm,
            operands=(left, right),
            rows=tuple(map(add_lazily, left.rows, right.rows, strict=False)),
            encoded=left.encoded + right.encoded,
        )
        return parent

    @property
    def has_additions(self) -> bool:
        """True if gradient sums have arrived whose additions or copies `plan` has yet to schedule."""
        return bool(self._unplanned and self._roots())

    def leave_requests(self) -> None:
        """Schedule copying gradient sums out of request buffers, so that these can be freed.

        The next call of `plan` returns the copy operations.
        """
        for start, held in self._tree.sums.items():
            if held.body is not None:
                copy = replace(held, values=None, body=None, operands=(held,))
                self._tree.sums[start] = self._unplanned[start] = copy

    def _roots(self) -> Collection[SubtreeSum]:
        """Return the sums that `plan` has to compute.

        If the optimizer's kernel will do the step's last addition, these are among the operands of that
        addition rather than the total.
        """
        if self.closing and self._fused:
            operands = self._tree.sums[0].operands
            if len(operands) == 2:
                return [operand for operand in operands if operand.operands]
        return self._unplanned.values()

    def buffer_sizes(self) -> list[int]:
        """Return the sizes of the buffers that `plan` needs."""
        return [self._buffer_size] * sum([root.buffers_needed for root in self._roots()])

    def plan(self, buffers: Iterator[Floats], inputs: list[SubtreeSum]) -> list[Sum]:
        """Return the operations that add up the partial sums received so far.

        The caller must run them before any later work on the table.

        Args:
            buffers: Yields buffers of the sizes that `buffer_sizes` returned.
            inputs: Receives the operands, which the caller frees once the additions have run.
        """
        ops: list[Sum] = []
        for root in self._roots():
            self._plan(root, buffers, inputs, ops)
        self._unplanned = {start: held for start, held in self._unplanned.items() if held.operands}
        return ops

    def _plan(
        self, node: SubtreeSum, buffers: Iterator[Floats], inputs: list[SubtreeSum], ops: list[Sum]
    ) -> None:
        if not node.operands:
            return
        for operand in node.operands:
            self._plan(operand, buffers, inputs, ops)
        # DeltaAddition is commutative, so either operand's buffer can take the result.
        target = next((operand for operand in node.operands if operand.buffer is not None), None)
        if target is None:
            node.buffer = next(buffers)
            node.values = node.buffer
        else:
            node.buffer = target.buffer
            node.values = target.values
            target.buffer = None
        summands = [
            operand.values
            for operand in node.operands
            if operand is not target and operand.values is not None
        ]
        assert node.values is not None
        ops.append(Sum(node.values, summands, first=target is None))
        inputs += node.operands
        node.operands = ()

    def borrow_total(self, inputs: list[SubtreeSum]) -> Floats:
        """Return the summed gradient of a complete step, without removing it from this object.

        The array stays valid until the caller frees the items of ``inputs``, to which this method may
        add one.
        """
        total = self._tree.sums[0]
        if total.body is not None:
            inputs.append(replace(total, body=total.body.acquire()))
        return cast(Floats, total.values)

    def take_total(self) -> SubtreeSum:
        """Remove and return the sum of a complete step; the caller frees it.

        If the optimizer is to do the last addition, the sum has two ``operands`` and no ``values``.
        """
        self._unplanned.clear()
        return self._tree.sums.pop(0)

    def reset(self) -> None:
        """Free all gradient sums of the current BSP step, to be ready for the next step."""
        for held in self._tree.sums.values():
            held.free()
        self._tree = SumTree()
        self._unplanned.clear()
        self.microbatches = self.received = self.examples = 0
        self.closing = False
        self.square = self.global_norm = self.rate = None
        self.used = ()


class _Staged(NamedTuple):
    step: int
    token: int
    body: Floats


class Staging:
    """The staged sums of one table on one shard, at most one body per slice, worker and step.

    A worker *stages* the sums of a slice at its primary as soon as the backward pass has finished them.
    The rest of the gradient is still unknown then, and may turn out to contain NaN. So a staged sum is
    only stored. It becomes part of the step when the worker's `PushSums` names its token, which the
    worker sends only once its whole gradient is finite. Staging thus changes when the bytes travel, and
    nothing else: the shard treats the push as if its body had just arrived, and may drop staged sums at
    any time.

    For example, a worker stages slices 3 and 2 of step 7, and then finds an infinity in slice 1, or
    dies. It sends no push, so no slice counts its microbatch. Another worker computes the microbatch,
    and the staged sums are dropped when sums of step 8 arrive.

    A worker also stages a compressed push at a backup on its own host. The primary can then refer to
    the push in its replication message, instead of sending it back over the link by which it came.

    Staged sums take at most twice the memory of the table's weights.
    """

    def __init__(self, entry: TableEntry) -> None:
        self.attempt = entry.attempt
        self._room = STAGED_COPIES * max(entry.spec.size, MIN_CHARGE)
        self._step = 0
        self._bodies: dict[tuple[int, PeerId, int], _Staged] = {}
        self._copies = ArrayPool(math.inf)
        self._sizes: set[int] = set()

    def put(self, index: int, worker: PeerId, step: int, token: int, body: Floats) -> bool:
        """Store a copy of a worker's sums for slice ``index``; return False if there is no room.

        Raises:
            OutOfMemory: The copy could not be allocated.
        """
        # A backup may get the next step's sums before its primary has referred to this step's.
        outdated = [
            key
            for key, old in (self._bodies.items() if step != self._step else ())
            if not step - 1 <= old.step <= step
        ]
        self._step = step
        for key in (*outdated, (index, worker, step)):
            self._remove(key)
        if not body.size or max(body.size, MIN_CHARGE) > self._room:
            return False
        self._sizes.add(body.size)
        if len(self._sizes) > MAX_SIZES:  # the sizes change with the workers' assignments
            self._copies = ArrayPool(math.inf)
            self._sizes = {body.size}
        self._bodies[index, worker, step] = _Staged(step, token, self._copies.copy(body))
        self._room -= max(body.size, MIN_CHARGE)
        return True

    def take(self, index: int, worker: PeerId, step: int, token: int) -> Floats | None:
        """Remove and return the sums that `put` has stored under ``token``, or return None."""
        staged = self._remove((index, worker, step))
        return staged.body if staged is not None and staged.token == token else None

    def _remove(self, key: tuple[int, PeerId, int]) -> _Staged | None:
        if (staged := self._bodies.pop(key, None)) is not None:
            self._room += max(staged.body.size, MIN_CHARGE)
        return staged
