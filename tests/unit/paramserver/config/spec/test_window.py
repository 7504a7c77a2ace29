"""The steps and microbatches of a window."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from paramserver.base.spans import Span
from paramserver.config.spec.window import Window


def test_only_the_last_step_is_short() -> None:
    window = Window(step=7, epoch=1, start=64, stop=100, stride=16, microbatches=3)
    assert window.end == 10
    assert [*map(window.minibatch, (7, 8, 9))] == [Span(64, 80), Span(80, 96), Span(96, 100)]
    assert window._replace(stop=96).end == 9


@given(*[st.integers(0, 50)] * 2, *[st.integers(1, 40)] * 3)
def test_microbatches_partition_the_window(
    first: int, start: int, size: int, stride: int, count: int
) -> None:
    window = Window(first, 0, start, start + size, stride, count)
    positions = list[int]()
    for step in range(first, window.end):
        spans = [window.microbatch(step, index) for index in range(count)]
        assert max(map(len, spans)) - min(map(len, spans)) <= 1
        assert 0 < sum(map(len, spans)) == len(window.minibatch(step)) <= stride
        positions += [position for span in spans for position in range(span.start, span.stop)]
        alone = Window(step, 0, spans[0].start, spans[-1].stop, stride, count)
        assert [alone.microbatch(step, index) for index in range(count)] == spans
    assert positions == list(range(start, start + size))


def test_short_step_leaves_microbatches_empty_rather_than_too_small() -> None:
    for stop, expected in [(64, [16] * 4), (40, [20, 20, 0, 0]), (5, [5, 0, 0, 0])]:
        window = Window(0, 0, 0, stop, stride=64, microbatches=4, min_examples=16)
        assert [len(window.microbatch(0, index)) for index in range(4)] == expected
