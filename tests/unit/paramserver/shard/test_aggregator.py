"""An aggregator sends one request for the workers of its host, and then whatever comes later."""

from __future__ import annotations

import numpy as np
import pytest

from paramserver.shard import widen
from paramserver.shard.reducer.aggregator import AggregatedChunk
from paramserver.shard.reducer.chunks import ChunkSum, Reduction
from paramserver.shard.reducer.messages import ChunkRef, GroupSubtree, ReduceChunk, Route, Weighting

REF = ChunkRef("run", 1, 7, 0, 1, 1, dtype="bfloat16")
ALL = [0, 1, 2]


class Host:
    """The chunk of one element on the host of ranks 0 and 1, which have two of four parts."""

    def __init__(self, *, may_round: bool = False) -> None:
        self.route = Route(0, [0, 1], may_round)
        self.reduction = Reduction(AggregatedChunk, 1 << 20)
        self.chunk = self.reduction.chunk(REF, 0) or pytest.fail("no chunk")

    def receive(
        self, rank: int, live: list[int], sums: dict[GroupSubtree, float]
    ) -> tuple[ReduceChunk, dict[GroupSubtree, ChunkSum]] | None:
        """Take a worker's request, and return what goes to the reducer because of it."""
        chunk = self.chunk
        for subtree, value in sums.items():
            term = ChunkSum(np.array([value], np.float32))
            self.reduction.contribute(chunk, subtree, term, Weighting(8, [subtree.start + 1]))
        self.reduction.check_in(chunk, rank, live, b"", first_lacking=rank + 1)
        chunk.request = ReduceChunk(REF, [rank], live, 2, [], rank + 1, route=self.route)
        while chunk.additions:
            chunk.additions.pop(0).run()
        return chunk.next_request()


def values_of(sums: dict[GroupSubtree, ChunkSum]) -> dict[GroupSubtree, float]:
    return {key: float(one.values[0]) for key, one in sums.items() if one.values is not None}


@pytest.mark.parametrize(("may_round", "expected"), [(False, 257.0), (True, 256.0)])
def test_one_sum_leaves_with_all_weights(may_round: bool, expected: float) -> None:
    host = Host(may_round=may_round)
    assert host.receive(1, ALL, {GroupSubtree(1, 2, 4): 1.0}) is None
    request, sums = host.receive(0, ALL, {GroupSubtree(0, 1, 4): 256.0}) or pytest.fail(
        "no request"
    )
    assert (request.ranks, request.live, request.first_lacking) == ([0, 1], ALL, 1)
    ((subtree, term),) = sums.items()
    _, weighting, (piece,) = host.chunk.encode(request, subtree, term)
    assert subtree == GroupSubtree(0, 2, 4)
    assert weighting == Weighting(8, [2, 1])
    assert widen(np.frombuffer(piece, np.uint16 if may_round else np.float32)) == [expected]
    assert host.receive(1, ALL, {GroupSubtree(1, 2, 4): 1.0}) is None  # a retry


def test_later_parts_leave_a_sum_in_flight_unchanged() -> None:
    host = Host()
    host.receive(0, ALL, {GroupSubtree(0, 1, 4): 1.0})
    _, first = host.receive(1, ALL, {GroupSubtree(1, 2, 4): 2.0}) or pytest.fail("no request")
    request, second = host.receive(0, [0, 1], {GroupSubtree(2, 4, 4): 4.0}) or pytest.fail(
        "no request"
    )
    assert values_of(first) == {GroupSubtree(0, 2, 4): 3.0}
    assert values_of(second) == {GroupSubtree(0, 4, 4): 7.0}
    assert request.live == [0, 1]


def test_nobody_waits_for_an_evicted_neighbor() -> None:
    host = Host()
    assert host.receive(0, ALL, {GroupSubtree(0, 1, 4): 1.0}) is None
    request, _ = host.receive(0, [0, 2], {}) or pytest.fail("no request")
    assert request.ranks == [0]
