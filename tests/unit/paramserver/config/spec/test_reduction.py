"""The reduction tree's helpers agree with the tree that `children` defines."""

from __future__ import annotations

import pytest

from paramserver.base.spans import Span
from paramserver.config.spec.reduction import children, is_subtree, siblings, subtrees


@pytest.mark.parametrize("microbatches", [1, 2, 3, 5, 8, 11, 17])
def test_subtrees_and_parents(microbatches: int) -> None:
    nodes = [Span(0, microbatches)]
    for node in nodes:
        for child in children(node) if len(node) > 1 else ():
            (other,) = {*children(node)} - {child}
            above = [(other, node), *siblings(node, microbatches)]
            assert [*siblings(child, microbatches)] == above
            nodes.append(child)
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
