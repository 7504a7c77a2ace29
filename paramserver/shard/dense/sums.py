"""The partial sums that a slice holds for its open BSP step. No I/O.

Sums are added in the order of the tree in `paramserver.config.spec.reduction`, so the total does not
depend on how the microbatches were grouped into pushes, or on the order in which those arrived.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from typing import cast

import numpy as np

from paramserver.base.arrays import Doubles, Floats
from paramserver.base.spans import Span
from paramserver.config.spec.groups import Groups, Ranges, intersection
from paramserver.config.spec.reduction import parent
from paramserver.config.spec.rows import Rows, add_blocks
from paramserver.config.spec.table import Combine
from paramserver.shard.jobs import Sum
from paramserver.shard.memory import BufferPool

MAX_HELD_BYTES = 32 * 1024 * 1024
"""Bytes of request bodies in which a shard may leave sums while they wait for other pushes.

It must not exceed `paramserver.rpc.receive_budget.MAX_READ_AHEAD`, or those could not arrive.
"""


class HeldBodies:
    """Counts the bytes of request bodies that a shard's partial sums still refer to."""

    def __init__(self, limit: int = MAX_HELD_BYTES) -> None:
        self.limit = limit
        self.size = 0

    @property
    def over_limit(self) -> bool:
        """True if sums that have to wait must be copied out of their requests."""
        return self.size > self.limit


class HeldBody:
    """A reference count on a request body of ``size`` bytes; its creator has the first reference."""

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
    """One slice's range of the sum of a subtree: in a request, in a buffer, or not computed yet.

    Attributes:
        span: The subtree's microbatches.
        examples: Their number of examples.
        weight: The sum of their weights, added in the tree's order like the values.
        unused: The slice's elements to which none of them gave a gradient.
        norm: An upper bound on the sum's Euclidean norm.
        values: The sum; None until the addition of ``operands`` is planned.
        body: The request body that contains ``values``, if any.
        buffer: The pooled buffer that contains ``values``, if any.
        operands: The sums that are yet to be added; a single one is copied.
        rows: The sum for the slice's rows. Unlike ``values``, it is added at once, and owns its memory.
    """

    span: Span
    examples: int
    weight: float
    unused: Ranges
    norm: float
    values: Floats | Doubles | None = None
    body: HeldBody | None = None
    buffer: Floats | None = None
    operands: tuple[SubtreeSum, ...] = ()
    rows: Rows = ()

    def free(self, buffers: BufferPool) -> None:
        """Release the memory of this sum and of its operands."""
        for operand in self.operands:
            operand.free(buffers)
        if self.body is not None:
            self.body.release()
        if self.buffer is not None:
            buffers.release(self.buffer)
        self.values, self.body, self.buffer, self.operands = None, None, None, ()

    @property
    def buffers_needed(self) -> int:
        """The number of buffers that computing this sum takes; its operands' buffers are reused."""
        if self.operands and all(operand.body is not None for operand in self.operands):
            return 1
        return sum([operand.buffers_needed for operand in self.operands])


class StepSums:
    """The disjoint subtrees that one slice has received of its open step.

    Siblings are merged as soon as both are there, and `plan` later returns the additions.

    Args:
        size: The number of elements in the slice.
        buffers: The table's buffer pool.
        combine: What the total is for. "mean" weights microbatches by their examples, in float64.
        clips: True if the total is clipped, so that the optimizer cannot do the last addition.

    Attributes:
        microbatches: The number of microbatches in the step; 0 until its first push.
        learning_rate: The rate that the step's pushes ask for, or None for the scheduled one.
        groups: The slice's part of the step's parameter groups, if its pushes have any.
        received: The number of microbatches that have arrived.
        examples: Their number of examples.
        closing: True once the work that applies the step is queued.
        square: With global-norm clipping, the total's sum of squares, once it is computed.
        global_norm: With global-norm clipping, the total's norm over all slices, once it is known.
    """

    def __init__(
        self, size: int, buffers: BufferPool, combine: Combine, *, clips: bool = False
    ) -> None:
        weighted, self._fused = combine == "mean", combine == "update" and not clips
        self._buffer_size = 2 * size if weighted else size
        self._buffers = buffers
        self._weighted = weighted
        self._held: dict[int, SubtreeSum] = {}  # by first microbatch
        self._unplanned: dict[int, SubtreeSum] = {}  # those with operands; a push visits no others
        self.microbatches = self.received = self.examples = 0
        self.closing = False
        self.square: float | None = None
        self.global_norm: float | None = None
        self.learning_rate: float | None = None
        self.groups: Groups = ()

    def __repr__(self) -> str:
        return f"<StepSums: {self.received} of {self.microbatches} in {len(self._held)} sums>"

    @property
    def is_complete(self) -> bool:
        """True if all microbatches of the step have arrived."""
        return 0 < self.microbatches == self.received

    @property
    def divisor(self) -> float:
        """What the gradient of a complete step is divided by: its weight, or 1 if that is 0."""
        return self._held[0].weight or 1.0

    @property
    def rows(self) -> Rows:
        """The summed gradients of the rows in a complete step."""
        return self._held[0].rows

    def covers(self, subtree: Span) -> bool:
        """Return True if all microbatches of a subtree have arrived."""
        start = subtree.start
        while (held := self._held.get(start)) is None or held.span.stop < subtree.stop:
            if not start:
                return self.is_complete
            start &= start - 1  # where the next larger subtree around it may start
        return True

    def add(self, new: SubtreeSum, microbatches: int) -> None:
        """Add a subtree that is not covered yet. It replaces the sums that it overlaps."""
        self.microbatches = microbatches
        span = new.span
        if len(span) > 1:
            for start in [start for start in range(span.start, span.stop) if start in self._held]:
                replaced = self._pop(start)
                self.received -= len(replaced.span)
                self.examples -= replaced.examples
                replaced.free(self._buffers)
        self.received += len(span)
        self.examples += new.examples
        while len(span) < microbatches:
            above = parent(span, microbatches)
            is_left = above.start == span.start
            sibling = self._held.get(span.stop if is_left else above.start)
            if sibling is None or len(sibling.span) + len(span) < len(above):
                break
            self._pop(sibling.span.start)
            span = above
            new = SubtreeSum(
                span,
                new.examples + sibling.examples,
                new.weight + sibling.weight,
                intersection(new.unused, sibling.unused),
                new.norm + sibling.norm,
                operands=(new, sibling),
                rows=tuple(map(add_blocks, new.rows, sibling.rows)),
            )
        self._hold(new)

    def _hold(self, held: SubtreeSum) -> None:
        self._held[held.span.start] = held
        if held.operands:
            self._unplanned[held.span.start] = held

    def _pop(self, start: int) -> SubtreeSum:
        self._unplanned.pop(start, None)
        return self._held.pop(start)

    @property
    def has_additions(self) -> bool:
        """True if `plan` has something to return."""
        return bool(self._unplanned)

    def leave_requests(self) -> None:
        """Make the next `plan` copy the sums that are still in request bodies."""
        for held in [held for held in self._held.values() if held.body is not None]:
            totals = held.examples, held.weight, held.unused, held.norm
            self._hold(SubtreeSum(held.span, *totals, operands=(held,), rows=held.rows))

    def _roots(self) -> Iterable[SubtreeSum]:
        """Return the sums that `plan` computes; the optimizer does a step's last addition."""
        if self.closing and self._fused and len(operands := self._held[0].operands) == 2:
            return operands
        return self._unplanned.values()

    def buffer_sizes(self) -> list[int]:
        """Return the sizes of the buffers that `plan` needs."""
        return [self._buffer_size] * sum([root.buffers_needed for root in self._roots()])

    def plan(self, buffers: Iterator[Floats], inputs: list[SubtreeSum]) -> list[Sum]:
        """Return the pending additions. They must run before any later work on the table.

        Args:
            buffers: Yields the buffers of `buffer_sizes`.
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
        # Addition is commutative, so either operand's buffer can take the result.
        target = next((operand for operand in node.operands if operand.buffer is not None), None)
        if target is None:
            node.buffer = next(buffers)
            node.values = node.buffer.view(np.float64) if self._weighted else node.buffer
        else:
            node.buffer, node.values, target.buffer = target.buffer, target.values, None
        summands = [
            (operand.values, operand.examples if operand.body is not None else 1)
            for operand in node.operands
            if operand is not target and operand.values is not None
        ]
        assert node.values is not None
        ops.append(Sum(node.values, summands, first=target is None))
        inputs += node.operands
        node.operands = ()

    def borrow_total(self, inputs: list[SubtreeSum]) -> Floats:
        """Return the float32 sum of a complete step, valid until the caller frees ``inputs``."""
        total = self._held[0]
        if total.body is not None:
            inputs.append(replace(total, body=total.body.acquire()))
        return cast(Floats, total.values)

    def take_total(self) -> SubtreeSum:
        """Remove and return the sum of a complete step; the caller frees it.

        If the optimizer is to do the last addition, the sum has two ``operands`` and no ``values``.
        """
        return self._pop(0)

    def reset(self) -> None:
        """Free all sums, and start the next step."""
        for held in self._held.values():
            held.free(self._buffers)
        self._held.clear()
        self._unplanned.clear()
        self.microbatches = self.received = self.examples = 0
        self.closing = False
        self.square = self.global_norm = self.learning_rate = None
        self.groups = ()
