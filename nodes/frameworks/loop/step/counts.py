"""Counts something in the batches of a step, such as their tokens, before the step is computed."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

from nodes.frameworks.data import Part
from nodes.frameworks.group import LocalGroup, Total
from nodes.frameworks.loop.step.body import Body
from nodes.frameworks.loop.workers import next_work
from nodes.frameworks.state import decode, encode
from paramserver.base import Span

Count = Callable[[Any], Sequence[float]]
"""Maps a collated microbatch to some numbers, such as that of its tokens."""


class _Counted(NamedTuple):
    """The ``numbers`` that a `Count` gives for a microbatch of ``examples`` in the batch ``batch``."""

    batch: int
    examples: int
    numbers: Sequence[float]


def add_up(body: Body, count: Count, spans: Sequence[Span]) -> list[list[float]]:
    """Return the sums of a count over each batch. A worker loads only its own microbatches.

    Args:
        body: The loop's body.
        count: What to count.
        spans: The step's microbatches. A local step has only this worker's, so each other example
            is taken to have their mean.
    """
    context = body.context
    script = context.script

    def count_piece(part: Part) -> tuple[int, int, Sequence[float]]:
        microbatch = body.microbatch(part)
        return microbatch.batch, microbatch.examples, count(body.load(part))

    group = LocalGroup() if script.takes_local_steps else script.group
    collective = group.begin(f"the count of step {context.step}", len(spans), ())
    work = next_work(collective)
    while not isinstance(work, Total):
        notes = []
        for span in spans[work.start : work.stop]:
            pieces = context.splitter.pieces(context.step, span, body.sizes)
            notes.append(encode([*map(count_piece, pieces)], script.framework))
        collective.finish(notes, 0)
        work = next_work(collective)
    counted = [_Counted(*one) for note in work.parts for one in decode(note, script.framework)]
    examples = max(sum(one.examples for one in counted), 1)
    means = [total / examples for total in _column_sums(one.numbers for one in counted)]
    totals = []
    for batch, size in enumerate(body.sizes):
        known = [one for one in counted if one.batch == batch]
        missing = size - sum(one.examples for one in known)
        estimate = [missing * mean for mean in means]
        totals.append(_column_sums([estimate, *(one.numbers for one in known)]))
    return totals


def _column_sums(rows: Iterable[Sequence[float]]) -> list[float]:
    return [math.fsum(column) for column in zip(*rows, strict=True)]
