"""Times many runs of one case, one after another."""

from __future__ import annotations

import time
from collections.abc import Callable

TURN = 0.05
QUICK_TURN = 0.005
"""Seconds of one turn; a turn has one run at least."""

BEYOND_CACHES = 64 << 20
MAX_SETS = 16
MAX_RUNS = 4000
"""The most runs that may be under way on a device at once."""


def sets_for(size: int) -> int:
    """Return the number of sets of buffers, of ``size`` bytes each, that are used in turn.

    Together they exceed every cache, so that no run finds its inputs in a cache. There are 16 at most:
    a training step finds small inputs in a cache too.
    """
    return min(max(-(-BEYOND_CACHES // size), 1), MAX_SETS)


class Loop:
    """Runs of one case over sets of buffers in turn.

    Before each turn comes one that is not timed, because processors and threads that rested during the
    other side's turn are slow at first.

    Args:
        run: starts or does the case with the set of this number.
        sets: the number of sets.
        quick: True for short turns.
        finish: waits for all runs that were started.
    """

    def __init__(
        self,
        run: Callable[[int], object],
        sets: int,
        *,
        quick: bool,
        finish: Callable[[], object] = lambda: None,
    ) -> None:
        self._run = run
        self._sets = sets
        self._finish = finish
        self._next = 0
        self._count = sets
        self._warm = 0.0
        self.seconds()  # every set once, to warm up
        turn = QUICK_TURN if quick else TURN
        self._count = min(max(round(turn / self.seconds()), 1), MAX_RUNS)
        self._warm = turn

    def seconds(self, *, wait_each: bool = False) -> float:
        """Return the mean seconds of a run, with a wait after the last run or after each one."""
        warm = time.perf_counter() + self._warm
        while time.perf_counter() < warm:
            self._turn(wait_each=wait_each)
        start = time.perf_counter()
        self._turn(wait_each=wait_each)
        return (time.perf_counter() - start) / self._count

    def _turn(self, *, wait_each: bool) -> None:
        run, finish, sets = self._run, self._finish, self._sets
        first, stop = self._next, self._next + self._count
        self._next = stop % sets
        for number in range(first, stop):
            run(number % sets)
            if wait_each:
                finish()
        finish()


class Looped:
    """A side that measures with one loop, which `prepare` makes."""

    loop: Loop

    async def measure(self) -> dict[str, float]:
        """Return the mean seconds of a run."""
        return {"seconds": self.loop.seconds()}
