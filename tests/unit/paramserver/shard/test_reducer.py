"""A reducer adds each part once, in the tree's order, and never replaces a total that is held."""

from __future__ import annotations

from functools import partial

import numpy as np
import pytest

from paramserver.base.spans import Span
from paramserver.errors import BadMessage, OutOfMemory
from paramserver.shard.dense.sums import HeldBodies, HeldBody
from paramserver.shard.reducer.chunks import ChunkSum, ReducedChunk, Reduction
from paramserver.shard.reducer.messages import ChunkRef, GroupSubtree, Weighting

REF = ChunkRef("run", 1, 7, 0, 1, 1)


class Harness:
    """One chunk of one element, whose request bodies are overwritten once they are released."""

    def __init__(self, held_bytes: int = 1000) -> None:
        self.bodies = HeldBodies(held_bytes)
        self.reduction = Reduction(ReducedChunk, 1 << 20)
        self.chunk: ReducedChunk = self.reduction.chunk(REF, 0) or pytest.fail("no chunk")

    def term(self, value: float | None) -> ChunkSum:
        if value is None:
            return ChunkSum(None)
        values = np.array([value], np.float32)
        return ChunkSum(values, HeldBody(self.bodies, 4, partial(values.fill, np.nan)))

    def contribute(self, start: int, stop: int, value: float | None) -> None:
        self.reduction.contribute(
            self.chunk, GroupSubtree(start, stop, 4), term := self.term(value)
        )
        term.release()

    def check_in(self, rank: int, live: list[int], holds: float | None = None) -> float | None:
        """Return the total if the chunk has closed."""
        if holds is not None:
            self.chunk.restored[rank] = ChunkSum(np.array([holds], np.float32))
        self.reduction.check_in(self.chunk, rank, live, b"")
        self.reduction.settle(REF, self.chunk)
        while self.chunk.additions:
            (addition := self.chunk.additions.pop(0)).run()
            for operand in addition.operands:
                operand.release()
        total = self.chunk.total
        return float(total.values[0]) if total and total.values is not None else None


@pytest.mark.parametrize("held_bytes", [0, 1000])
def test_any_arrival_gives_the_trees_sum(held_bytes: int, rng: np.random.Generator) -> None:
    sums = [(0, 1, 1e8), (1, 2, 1.0), (2, 3, -1e8), (3, 4, None), (0, 2, 1e8), (2, 3, -1e8)]
    for _ in range(30):
        harness = Harness(held_bytes)
        for index in rng.permutation(len(sums)):
            harness.contribute(*sums[index])
        assert harness.check_in(0, [0]) == 0.0
        assert harness.bodies.size == 0


def test_groups_are_added_before_each_other(rng: np.random.Generator) -> None:
    # The plain tree would compute (1e8 + 1) + (-1e8 + 1), which is 0.
    sums = [
        (GroupSubtree(0, 1, 3, 0, 2), 1e8),
        (GroupSubtree(1, 2, 3, 0, 2), 1.0),
        (GroupSubtree(2, 3, 3, 0, 2), -1e8),
        (GroupSubtree(0, 3, 3, 0, 2), 0.0),
        (GroupSubtree(0, 1, 1, 1, 2), 1.0),
    ]
    for _ in range(30):
        harness = Harness()
        for index in rng.permutation(len(sums)):
            subtree, value = sums[index]
            harness.reduction.contribute(harness.chunk, subtree, term := harness.term(value))
            term.release()
        assert harness.check_in(0, [0]) == 1.0
        assert harness.bodies.size == 0


def test_total_of_a_member_wins_over_new_sums_and_that_of_an_evicted_worker() -> None:
    harness = Harness()
    assert harness.check_in(0, [0, 1, 2], holds=1.0) is None
    harness.contribute(0, 4, 2.0)
    assert harness.check_in(1, [1, 2]) is None
    assert harness.check_in(2, [0, 1, 2], holds=3.0) == 3.0
    assert harness.bodies.size == 0
    assert harness.reduction.chunk(REF._replace(collective=6), 0) is None


def test_inconsistent_and_excessive_requests_are_rejected() -> None:
    harness = Harness()
    harness.contribute(0, 1, 1.0)
    with pytest.raises(BadMessage, match="4 parts"):
        harness.reduction.contribute(harness.chunk, GroupSubtree(0, 2, 2), ChunkSum(None))
    with pytest.raises(BadMessage, match="not a subtree"):
        harness.reduction.contribute(harness.chunk, GroupSubtree(1, 3, 4), ChunkSum(None))
    with pytest.raises(BadMessage, match="2 elements"):
        harness.reduction.chunk(REF._replace(size=2), 8)
    with pytest.raises(OutOfMemory, match="shard_memory"):
        harness.reduction.chunk(REF, 2 << 20)


def test_a_replaced_part_takes_its_weight_with_it() -> None:
    ref = REF._replace(dtype="float16")
    harness = Harness()
    for span in (Span(1, 2), Span(0, 2), Span(0, 1), Span(2, 4)):
        term = harness.term(5.0 * len(span))
        subtree = GroupSubtree(span.start, span.stop, 4)
        harness.reduction.contribute(harness.chunk, subtree, term, Weighting(2, [3] * len(span)))
    harness.reduction.check_in(harness.chunk, 0, [0], b"")
    harness.reduction.settle(ref, harness.chunk)
    assert harness.check_in(0, [0]) == float(np.float16(20 * 2 / 12))


def test_a_collective_may_exceed_the_reducers_memory() -> None:
    reduction = Reduction(ReducedChunk, 30_000)
    for number in range(1, 100):
        ref = REF._replace(number=number, size=1000)
        chunk = reduction.chunk(ref, 4000) or pytest.fail("no chunk")
        reduction.contribute(chunk, GroupSubtree(0, 1, 1), ChunkSum(np.ones(1000, np.float32)))
        reduction.check_in(chunk, 0, [0, 1], b"", first_lacking=max(number - 2, 1))
        reduction.check_in(chunk, 1, [0, 1], b"", first_lacking=number)
        reduction.settle(ref, chunk)
    assert reduction.chunk(ref._replace(number=96), 0) is None
    assert reduction.chunk(ref._replace(number=97), 0) is not None
