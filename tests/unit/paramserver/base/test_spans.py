"""Ranges and their parts."""

from __future__ import annotations

from itertools import pairwise

from hypothesis import given
from hypothesis import strategies as st

from paramserver.base.spans import Span


@given(st.integers(0, 100), st.integers(0, 300), st.integers(1, 40))
def test_parts_cover_the_span_and_differ_by_one_at_most(
    start: int, length: int, parts: int
) -> None:
    spans = Span(start, start + length).split(parts)
    assert len(spans) == parts
    assert spans[0].start == start
    assert spans[-1].stop == start + length
    assert all(a.stop == b.start for a, b in pairwise(spans))
    assert max(map(len, spans)) - min(map(len, spans)) <= 1
