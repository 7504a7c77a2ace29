"""Load balancing: how many microbatches of a BSP step each worker gets, by its measured speed.

A step lasts as long as its slowest worker needs, so the shares minimize that makespan. For
identical jobs on machines of different speeds, the greedy choice is optimal (Graham et al. 1979).
"""

from __future__ import annotations

from collections.abc import Sequence
from heapq import heapify, heapreplace
from typing import NamedTuple

from paramserver.base import Span
from paramserver.scheduler.messages import Speed

TOLERANCE, TOLERANCE_SECONDS = 0.04, 0.0005
"""Workers get equal shares unless unequal shares would shorten a step by more than this fraction plus
this many seconds.
"""


class Shares(NamedTuple):
    """The number of microbatches of each worker, and the predicted seconds of a step."""

    counts: list[int]
    seconds: float


def balance(speeds: Sequence[Speed], microbatches: int, examples: float) -> Shares:
    """Divide microbatches among workers. A worker that would only delay the step gets none.

    Args:
        speeds: The speed of each worker; at least one. Ties go to the earlier worker.
        microbatches: The number of microbatches to divide.
        examples: Examples per microbatch.
    """
    workers = len(speeds)
    counts = [0] * workers
    ends = [(s.example * examples + 2 * s.transfer, index) for index, s in enumerate(speeds)]
    heapify(ends)
    for _ in range(microbatches):
        end, index = ends[0]
        counts[index] += 1
        heapreplace(ends, (end + speeds[index].example * examples, index))
    best = Shares(counts, _makespan(speeds, counts, examples))
    # Measurements are noisy, and equal shares tend to need fewer subtrees.
    equal = [len(span) for span in Span(0, microbatches).split(min(workers, microbatches))]
    equal += [0] * (workers - len(equal))
    seconds = _makespan(speeds, equal, examples)
    close = seconds <= best.seconds * (1 + TOLERANCE) + TOLERANCE_SECONDS
    return Shares(equal, seconds) if close else best


def _makespan(speeds: Sequence[Speed], counts: Sequence[int], examples: float) -> float:
    """Predict the seconds of a BSP step, which lasts as long as its slowest worker needs.

    A worker pulls the weights once, and pushes about one subtree for each set bit in its count of
    microbatches.
    """
    return max(
        count * speed.example * examples + (count.bit_count() + 1) * speed.transfer
        for speed, count in zip(speeds, counts, strict=True)
        if count
    )
