"""The reduction tree: the fixed order in which the microbatches of a BSP step are summed.

Floating-point addition is not associative, so the order must not depend on which worker computed
which microbatch. The microbatches are the leaves of a binary tree. A subtree is a range of
``2**k`` microbatches that starts at a multiple of ``2**k``, cut off at the end of the step. Its sum
is the sum of its left half plus the sum of its right half (pairwise summation: Higham 1993).

Two subtrees are either disjoint or nested, so a shard can always tell which of two overlapping
partial sums to keep.

For example, let four microbatches have the float32 gradients 1e8, 1, -1e8 and 1. The tree computes (1e8
+ 1) + (-1e8 + 1), which rounds to 0. Suppose that worker A has microbatches 0 to 2 and worker B has
microbatch 3. If A added up all of its own, the total would be ((1e8 + 1) - 1e8) + 1, which is 1, and so
the weights would depend on the assignment. Instead, A sends the subtrees [0, 2) and [2, 3) separately.
The shard adds [2, 3) to B's [3, 4) and then adds the two halves, which gives 0 again.
"""

from __future__ import annotations

from collections.abc import Callable

from paramserver.base import Span


def subtrees(span: Span, microbatches: int) -> list[Span]:
    """Split a range of microbatches into the fewest subtrees of the reduction tree, in order.

    Args:
        span: A range of microbatch indices.
        microbatches: The number of microbatches in the step.

    Example:
        ```python
        subtrees(Span(3, 7), 7)  # [Span(3, 4), Span(4, 7)]
        ```
    """
    found = []
    start = span.start
    while start < span.stop:
        size = start & -start or 1 << microbatches.bit_length()
        while min(start + size, microbatches) > span.stop:
            size //= 2
        found.append(Span(start, min(start + size, microbatches)))
        start += size
    return found


def children(subtree: Span) -> tuple[Span, Span]:
    """Split a range of two or more microbatches into its two children in the reduction tree."""
    middle = subtree.start + (1 << (len(subtree) - 1).bit_length() - 1)
    return Span(subtree.start, middle), Span(middle, subtree.stop)


def is_subtree(span: Span, microbatches: int) -> bool:
    """Return True if the range of microbatches ``span`` is a node of the reduction tree.

    ``microbatches`` is the number of microbatches in the step.
    """
    if not 0 <= span.start < span.stop <= microbatches:
        return False
    size = 1 << (len(span) - 1).bit_length()
    return span.start % size == 0 and span.stop == min(span.start + size, microbatches)


class SumTree[T]:
    """Adds the sums of subtrees in the order of the reduction tree, whatever their order of arrival.

    Attributes:
        sums: The sums of disjoint subtrees that wait for their siblings, by their first microbatch.
            Once all microbatches have arrived, ``sums[0]`` is the total.
    """

    def __init__(self) -> None:
        self.sums: dict[int, T] = {}
        self._stops: dict[int, int] = {}

    def items(self) -> list[tuple[Span, T]]:
        """Return each stored sum with its subtree."""
        return [(Span(start, self._stops[start]), value) for start, value in self.sums.items()]

    def covers(self, subtree: Span) -> bool:
        """Return True if a stored sum already includes all microbatches of ``subtree``."""
        start = subtree.start
        while self._stops.get(start, 0) < subtree.stop:
            if not start:
                return False
            start &= start - 1  # where the next larger subtree around it may start
        return True

    def remove_within(self, subtree: Span) -> list[T]:
        """Remove and return the stored sums that lie inside ``subtree``.

        Call this before `add`, when `covers` is False, so that no microbatch is counted twice.
        """
        removed = []
        inside = range(subtree.start, subtree.stop)
        for start in inside if len(inside) < len(self.sums) else [*self.sums]:
            if start in inside and start in self.sums:
                del self._stops[start]
                removed.append(self.sums.pop(start))
        return removed

    def add(self, subtree: Span, value: T, microbatches: int, combine: Callable[[T, T], T]) -> int:
        """Store the sum of a subtree, and replace siblings by their parent for as long as possible.

        Args:
            subtree: A subtree of which no microbatch is stored; see `covers` and `remove_within`.
            value: Its sum.
            microbatches: The number of microbatches in the step.
            combine: Adds the sums of a left and a right sibling.

        Returns:
            The key in `sums` of the sum that now includes ``value``.
        """
        start = subtree.start
        stop = subtree.stop
        size = 1 << (stop - start - 1).bit_length()
        while stop - start < microbatches:
            other = (start & -size) ^ size
            if other < microbatches:  # otherwise the sibling is cut off
                if self._stops.get(other) != min(other + size, microbatches):
                    break
                sibling = self.sums.pop(other)
                value = combine(value, sibling) if start < other else combine(sibling, value)
                start = min(start, other)
                stop = max(stop, self._stops.pop(other))
            size *= 2
        self.sums[start] = value
        self._stops[start] = stop
        return start
