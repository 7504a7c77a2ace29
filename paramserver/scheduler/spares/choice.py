"""Searches for the workers with which a step would be shortest, within the limits that safety sets."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from heapq import nlargest
from operator import itemgetter

from paramserver.scheduler.spares.model import Names, StepModel

MIN_GAIN = 1.06
"""The least speedup for which a run changes the workers that it uses."""
LONE_GAIN = 1.25
"""The least speedup for which a run goes down to one host, or to one worker."""
TIE = 1.035
"""Among subsets whose steps differ by less than this factor, the one that keeps most workers wins."""
MAX_EXPLORED = 6
"""A search ends once it has tried the neighbors of this many subsets."""


@dataclass(frozen=True)
class SpareLimits:
    """What a run must keep in use, however slow that makes it.

    Attributes:
        workers: The least number of workers.
        hosts: The least number of hosts.
        lone_hosts: The hosts that may be the only one in use although the run has others.
        required: The names of the workers that cannot be set aside.
        preferred: A worker that is costly to set aside, and so stays unless that loses `MIN_GAIN`.
    """

    workers: int = 1
    hosts: int = 1
    lone_hosts: frozenset[str] = frozenset()
    required: frozenset[str] = frozenset()
    preferred: str | None = None

    def allow(self, model: StepModel, names: Names) -> bool:
        """Return True if a run may use only ``names``. It may always use all the workers it has."""
        everyone = model.workers.keys()
        if not names <= everyone or not self.required & everyone <= names:
            return False
        if len(names) < min(self.workers, len(everyone)):
            return False
        hosts = model.hosts(names)
        least = self.hosts if hosts <= self.lone_hosts else max(self.hosts, 2)
        return len(hosts) >= least or hosts == model.hosts(everyone)


def needed_gain(model: StepModel, old: Names, new: Names) -> float:
    """Return how many times as fast the workers ``new`` must be to replace the workers ``old``."""
    change = _redundancy(model, new) - _redundancy(model, old)
    if change < 0:
        return LONE_GAIN
    return TIE / LONE_GAIN if change else MIN_GAIN


def _redundancy(model: StepModel, names: Names) -> int:
    """Return 2 for several hosts, 1 for several workers on one host, and 0 for one worker."""
    return (len(names) > 1) + (len(model.hosts(names)) > 1)


def best_subset(
    model: StepModel,
    pool: Names,
    in_use: Names,
    limits: SpareLimits,
    seconds: Callable[[Names], float],
) -> Names:
    """Return the allowed subset of ``pool`` that a run should use, or ``pool`` if none is allowed.

    A step waits for the worst of its workers, so leaving out one of two slow links gains nothing.
    This local search therefore ranks the workers by each of their costs, and drops the worst several
    or adds the best several at once.

    Args:
        model: The model of the run's steps.
        pool: The workers to choose from.
        in_use: The workers that are in use, and are preferred to equal spares.
        limits: What the run must keep in use.
        seconds: Estimates the step of a subset.
    """
    best = _search(model, pool, in_use, limits, seconds)
    if limits.preferred is None or limits.preferred not in in_use - best:
        return best
    limits = replace(limits, required=limits.required | {limits.preferred})
    kept = _search(model, pool, in_use, limits, seconds)
    pays = seconds(in_use) >= needed_gain(model, in_use, kept) * seconds(kept)
    return kept if pays and seconds(kept) < MIN_GAIN * seconds(best) else best


def _search(
    model: StepModel,
    pool: Names,
    in_use: Names,
    limits: SpareLimits,
    seconds: Callable[[Names], float],
) -> Names:
    """Return the `best_subset`, without regard to `SpareLimits.preferred`."""
    rankings = _rankings(model, pool, in_use)
    required = limits.required & pool
    found: dict[int, dict[Names, float]] = {2: {}, 1: {}, 0: {}}

    def consider(names: Names) -> None:
        names |= required
        if limits.allow(model, names):
            found[_redundancy(model, names)][names] = seconds(names)

    consider(pool)
    consider(in_use)
    for names in _single_hosts(model, pool):
        consider(names)
    explored = set[Names]()
    starts = [pool, in_use]
    while starts and len(explored) < MAX_EXPLORED:
        for start in dict.fromkeys(starts):
            explored.add(start)
            for names in _neighbors(start, rankings):
                consider(names)
        leaders = [min(times, key=times.__getitem__) for times in (found[2], found[1]) if times]
        starts = [names for names in leaders if names not in explored]

    best = None
    for times in filter(None, found.values()):
        least = min(times.values())
        close = [names for names, time in times.items() if time <= TIE * least]
        names = max(close, key=lambda one: (len(one & in_use), len(one), -seconds(one)))
        if best is None or seconds(best) >= LONE_GAIN * seconds(names):
            best = names
    return best or pool


def _rankings(model: StepModel, pool: Names, in_use: Names) -> list[dict[str, float]]:
    """Rank the workers in ``pool`` by each kind of cost, such as compute time or link time.

    Each ranking maps the workers' names to their costs, the lowest first. On a tie, the workers of one
    host stay together.
    """
    costs = {name: model.costs_of(name) for name in sorted(pool)}
    power = defaultdict[str, float](float)
    for name, (compute, _, _) in costs.items():
        power[model.workers[name].host] += 1 / compute
    rows = {
        name: (compute, fixed, link, fixed + link, 1 / power[model.workers[name].host])
        for name, (compute, fixed, link) in costs.items()
    }
    names = sorted(rows, key=lambda one: (rows[one][-1], one not in in_use, model.workers[one]))
    columns = zip(*(rows[name] for name in names), strict=True)
    return [dict(sorted(zip(names, column, strict=True), key=itemgetter(1))) for column in columns]


def _single_hosts(model: StepModel, pool: Names) -> Iterator[Names]:
    """Yield each worker by itself, and the workers of each host."""
    hosts = defaultdict[str, list[str]](list)
    for name in sorted(pool):
        hosts[model.workers[name].host].append(name)
        yield frozenset([name])
    yield from map(frozenset, hosts.values())


def _neighbors(names: Names, rankings: list[dict[str, float]]) -> Iterator[Names]:
    """Yield the subsets of workers that a search should try after ``names``.

    Each either drops the worst workers of ``names`` or adds the best other ones, according to one of
    the ``rankings``.
    """
    for ranking in rankings:
        yield from _prefixes([name for name in ranking if name in names], ranking)
        for added in _prefixes([name for name in ranking if name not in names], ranking):
            yield names | added


def _prefixes(names: list[str], costs: dict[str, float]) -> Iterator[Names]:
    """Yield a sample of the prefixes of ``names``, which are sorted by their ``costs``.

    The lengths grow geometrically. The four prefixes that end before the largest jumps in cost are
    included too.
    """
    jumps = nlargest(4, range(1, len(names)), key=lambda i: costs[names[i]] - costs[names[i - 1]])
    lengths = set(jumps)
    length = len(names)
    while length:
        lengths.add(length)
        length = length * 3 // 4
    for length in sorted(lengths):
        yield frozenset(names[:length])
