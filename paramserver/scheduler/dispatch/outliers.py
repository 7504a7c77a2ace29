"""Tells which of several devices is wrong. No I/O.

A device is faulty if the same computation gives results whose norms do not agree: twice on that
device, or on others that outvote it. `paramserver.worker.limits` says when a worker computes again.

Norms are compared within `OUTLIER_FACTOR`, which no difference in rounding between devices reaches.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

OUTLIER_FACTOR = 5.0


def norms_agree(first: float, second: float) -> bool:
    """Return True if two results for the same examples are about as large, or both are not finite."""
    if not (math.isfinite(first) and math.isfinite(second)):
        return math.isfinite(first) == math.isfinite(second)
    return max(first, second) <= OUTLIER_FACTOR * min(first, second)


def results_agree(first: Sequence[float], second: Sequence[float]) -> bool:
    """Return True if all the norms agree that two workers have got from the same computation."""
    return all(map(norms_agree, first, second, strict=False))


def outvoted[K](results: Mapping[K, Sequence[float]]) -> list[K] | None:
    """Return the workers that differ from the largest group whose norms agree.

    Args:
        results: The norms that each worker has got from the same computation.

    Returns:
        None if another group is as large, as when there are only two workers and they differ.
    """
    groups = [
        {worker for worker, norms in results.items() if results_agree(norms, center)}
        for center in results.values()
    ]
    largest = max(groups, key=len)
    if any(len(group) == len(largest) and group.isdisjoint(largest) for group in groups):
        return None
    return [worker for worker in results if worker not in largest]
