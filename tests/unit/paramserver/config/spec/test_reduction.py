"""The reduction tree's helpers agree with the tree that `children` defines."""

from __future__ import annotations

import numpy as np
import pytest

from paramserver.base.spans import Span
from paramserver.config.spec.reduction import SumTree, children, is_subtree, subtrees


def expression(node: Span) -> str:
    return "({}+{})".format(*map(expression, children(node))) if len(node) > 1 else str(node.start)


@pytest.mark.parametrize("microbatches", [1, 2, 3, 5, 8, 11, 17])
def test_subtrees_and_parents(microbatches: int, rng: np.random.Generator) -> None:
    nodes = [Span(0, microbatches)]
    for node in nodes:
        nodes += children(node) if len(node) > 1 else ()
    for _ in range(20):
        tree = SumTree[str]()
        arrived = set[int]()
        for index in [*rng.permutation(range(1, len(nodes))), 0]:
            node = nodes[index]
            assert tree.covers(node) == arrived.issuperset(range(node.start, node.stop))
            if not tree.covers(node):
                tree.remove_within(node)
                tree.add(node, expression(node), microbatches, "({}+{})".format)
                arrived.update(range(node.start, node.stop))
        assert tree.sums == {0: expression(nodes[0])}
    for start in range(microbatches + 1):
        for stop in range(microbatches + 2):
            span = Span(start, stop)
            assert is_subtree(span, microbatches) == (span in nodes)
            if start < stop <= microbatches:
                cover = subtrees(span, microbatches)
                assert {*cover} <= {*nodes}
                assert [i for one in cover for i in range(one.start, one.stop)] == [
                    *range(start, stop)
                ]
