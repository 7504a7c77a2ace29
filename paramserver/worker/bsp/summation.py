"""Adds a worker's microbatches in the order of `paramserver.config.spec.reduction`. No I/O.

The fixed order makes a step's sum independent of how its microbatches are divided among the workers.
"""

from __future__ import annotations

from functools import lru_cache
from typing import NamedTuple

import numpy as np

from paramserver.base import Floats, Span
from paramserver.client import PartialSum
from paramserver.config import Rows, add_blocks, children
from paramserver.errors import NonFinite
from paramserver.training import StepResult


class Leaf(NamedTuple):
    """A microbatch's place in the reduction tree.

    Attributes:
        span: The microbatch, as a range of length 1.
        on_device: The enclosing subtree that a `SummingCompute` adds up, if there is one.
        completes: The larger subtrees that end with this microbatch, the smallest first.
    """

    span: Span
    on_device: Span | None
    completes: tuple[Span, ...] = ()

    def describe(self, step: int) -> str:
        """Name the microbatches that may be at fault if this one's result is not finite."""
        first = (self.on_device or self.span).start
        last = self.span.start
        which = f"microbatch {last}" if first == last else f"microbatches {first} to {last}"
        return f"{which} of step {step}"


@lru_cache(maxsize=256)
def leaves_of(subtree: Span, max_on_device: int, on_device: Span | None = None) -> tuple[Leaf, ...]:
    """Plan how to add up a subtree's gradients: return a `Leaf` for each microbatch, in order.

    The device adds up subtrees of at most ``max_on_device`` microbatches, and the host adds the rest.
    """
    if len(subtree) == 1:
        return (Leaf(subtree, on_device),)
    if on_device is None and len(subtree) <= max_on_device:
        on_device = subtree
    left, right = (leaves_of(child, max_on_device, on_device) for child in children(subtree))
    *others, last = left + right
    return (*others, last._replace(completes=(*last.completes, subtree)))


class Summation:
    """The sum of one subtree of a ``step`` of the table ``table``, while its microbatches arrive.

    Attributes:
        stack: The sums that wait for their right siblings. After the last microbatch, it holds only the
            total. A sum that is still on the device has no valid dense values.
    """

    def __init__(self, table: str, step: int) -> None:
        self._table = table
        self._step = step
        self.stack: list[PartialSum] = []

    def addends(self, last: Leaf) -> list[Floats]:
        """Return the earlier sums that will be added to the ``last`` microbatch's gradient, in order.

        Sums that the device adds by itself are left out.
        """
        first = (last.on_device or last.span).start
        return [left.values for left in reversed(self.stack) if left.microbatches.start < first]

    def add(self, leaf: Leaf, result: StepResult, values: Floats, rows: Rows = ()) -> list[Floats]:
        """Add the next microbatch, whose gradient is in ``values`` (float32 [size]) and ``rows``.

        Returns:
            The arrays that are no longer in use.

        Raises:
            NonFinite: The sum has overflowed.
        """
        span, on_device, completes = leaf
        right = PartialSum(span, result.examples, values, result.weight, rows, norm=result.norm)
        unused = [values] if on_device is not None and span.stop < on_device.stop else []
        for subtree in completes:
            left = self.stack.pop()
            total = _merged(subtree, left, right)
            if on_device is not None and subtree.start >= on_device.start:
                total = total._replace(values=right.values, norm=right.norm)
            else:
                self._add_in_place(left.values, right.values)
                unused.append(right.values)
            right = total
        self.stack.append(right)
        return unused

    def _add_in_place(self, total: Floats, addend: Floats) -> None:
        try:
            with np.errstate(all="ignore", over="raise"):
                np.add(total, addend, out=total)
        except FloatingPointError:
            raise NonFinite(
                f"step {self._step} of table {self._table!r} overflowed although each "
                "microbatch was finite"
            ) from None


def _merged(subtree: Span, left: PartialSum, right: PartialSum) -> PartialSum:
    """Combine the partial gradient sums of two sibling nodes of the reduction tree.

    This function does not add the dense values: the result has those of ``left``.
    """
    weight = None
    if left.weight is not None or right.weight is not None:
        first, second = (s.examples if s.weight is None else s.weight for s in (left, right))
        weight = first + second
    rows = tuple(map(add_blocks, left.rows, right.rows, strict=False))
    norm = None if left.norm is None or right.norm is None else left.norm + right.norm
    return PartialSum(subtree, left.examples + right.examples, left.values, weight, rows, norm=norm)
