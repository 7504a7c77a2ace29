"""Divides workers among runs by max-min fairness, moving as few as possible. No I/O.

Every run gets one worker before any gets a second, and its minimum before any gets more than its
minimum. The remaining workers go to the runs that have the fewest, up to their maximums. Workers
differ in which runs they can compute for, so this is an optimal semi-matching, found by shifting
workers along alternating paths (Harvey, Ladner, Lovász and Tamir 2003).
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise

FREE = ""
"""The key that stands in for a run's name in the group of workers that belong to no run."""


@dataclass(frozen=True, slots=True)
class Demand:
    """The number of workers that a run needs, and which workers it can use and already has.

    Attributes:
        candidates: The names of the workers that can compute for the run.
        minimum: The number of workers that it gets before any run gets more than its own minimum.
        maximum: The most workers that it gets; None for no limit.
        held: The workers that it has now, the longest-serving first.
    """

    candidates: Collection[str]
    minimum: int = 1
    maximum: int | None = None
    held: Sequence[str] = ()

    def rank(self, count: int) -> tuple[bool, bool, int]:
        """Return the run's priority for getting one more worker when it has ``count`` workers.

        Lower values win. Runs without a worker come first, then runs below their minimum, and then the
        runs with the fewest workers.
        """
        return count > 0, count >= self.minimum, count


def allocate(demands: Mapping[str, Demand]) -> dict[str, tuple[str, ...]]:
    """Return the workers of each run, the longest-serving first.

    A worker leaves a run only if that makes the allocation strictly fairer, so passing the result
    back as `Demand.held` changes nothing. A run gives up its newest workers first.

    Args:
        demands: The demand of each run, by name. If two runs have an equal claim to a worker, the run
            that comes first gets the worker.
    """
    candidates = {run: set(demand.candidates) for run, demand in demands.items()}
    free = set[str]().union(*candidates.values())
    groups: dict[str, list[str]] = {}
    for run, demand in demands.items():
        kept = [name for name in dict.fromkeys(demand.held) if name in candidates[run]]
        groups[run] = [name for name in kept if name in free][: demand.maximum]
        free.difference_update(groups[run])
    groups[FREE] = sorted(free, reverse=True)
    while (path := _improving_path(demands, candidates, groups)) is not None:
        for taker, giver in pairwise(path):
            worker = next(name for name in reversed(groups[giver]) if name in candidates[taker])
            groups[giver].remove(worker)
            groups[taker].append(worker)
    return {run: tuple(groups[run]) for run in demands}


def _improving_path(
    demands: Mapping[str, Demand],
    candidates: Mapping[str, set[str]],
    groups: Mapping[str, Sequence[str]],
) -> list[str] | None:
    """Return a list of runs in which each should take one worker from the next.

    The first run gains a worker, and the last, which may be `FREE`, loses one. The result is None if no
    such exchange makes the allocation fairer.
    """

    def claim(run: str, change: int = 0) -> tuple[bool, bool, int]:
        return demands[run].rank(len(groups[run]) + change)

    givers: dict[str, list[str]] = {}  # the runs from which a run can take a worker
    for taker in sorted(demands, key=claim):
        if len(groups[taker]) == demands[taker].maximum:
            continue
        paths = {taker: [taker]}
        reached = [taker]
        for run in reached:  # breadth first, because each step of a path moves a worker
            if run not in givers:
                givers[run] = [
                    g for g in reversed([*groups]) if not candidates[run].isdisjoint(groups[g])
                ]
            if FREE in givers[run]:
                return [*paths[run], FREE]
            for giver in givers[run]:
                if giver not in paths:
                    paths[giver] = [*paths[run], giver]
                    reached.append(giver)
        richest = max(reached, key=lambda run: claim(run, -1))
        if claim(richest, -1) > claim(taker):
            return paths[richest]
    return None
