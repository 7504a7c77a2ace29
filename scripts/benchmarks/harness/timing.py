"""Times repeated runs of one case, and picks a baseline's fastest thread count and memory layout."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass

ROUND_DURATION = 0.05
QUICK_ROUND_DURATION = 0.005
"""Target duration of a round, in seconds. A round has at least one run."""

WORKING_SET_BYTES = 64 << 20
MAX_SETS = 16
MAX_RUNS = 4000
"""Maximum number of runs in flight on a device."""


def buffer_set_count(size: int) -> int:
    """Return how many buffer sets of ``size`` bytes to cycle through.

    Together the sets exceed the CPU caches, so every run starts with cold inputs. The count is
    capped at 16, because small inputs stay cached in real training too.
    """
    return min(max(-(-WORKING_SET_BYTES // size), 1), MAX_SETS)


class TimingLoop:
    """Times repeated runs of one case, cycling through buffer sets.

    Each timed round follows an untimed warm-up, because cores and threads that were idle during
    another contender's round start slowly.

    Args:
        run: Runs or enqueues the case on the buffer set with the given index.
        sets: Number of buffer sets.
        quick: Use short rounds.
        finish: Waits for all enqueued runs.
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
        self._warmup = 0.0
        self.seconds()  # warm up each buffer set once
        duration = QUICK_ROUND_DURATION if quick else ROUND_DURATION
        self._count = min(max(round(duration / self.seconds()), 1), MAX_RUNS)
        self._warmup = duration

    def seconds(self, *, wait_each: bool = False) -> float:
        """Time one round; return mean seconds per run. ``wait_each`` synchronizes after each run."""
        warmup_end = time.perf_counter() + self._warmup
        while time.perf_counter() < warmup_end:
            self._run_round(wait_each=wait_each)
        start = time.perf_counter()
        self._run_round(wait_each=wait_each)
        return (time.perf_counter() - start) / self._count

    def _run_round(self, *, wait_each: bool) -> None:
        run = self._run
        finish = self._finish
        sets = self._sets
        first = self._next
        stop = self._next + self._count
        self._next = stop % sets
        for number in range(first, stop):
            run(number % sets)
            if wait_each:
                finish()
        finish()


class LoopWorkload:
    """Base class for a workload whose ``prepare`` method creates a single `TimingLoop`."""

    loop: TimingLoop

    async def measure(self) -> dict[str, float]:
        """Time one round and return the mean seconds per run."""
        return {"seconds": self.loop.seconds()}


EXHAUSTIVE_MAX_CORES = 4

TRIALS = 3
"""Timed rounds per variant; the fastest round counts."""


@dataclass(frozen=True)
class Variant:
    """A baseline's thread count and memory layout; None and "" mean not configurable."""

    threads: int | None = None
    layout: str = ""


def thread_counts(cores: int) -> tuple[int, ...]:
    """Return the thread counts to try on a machine with ``cores`` cores.

    Up to 4 cores, every count is tried. Above that: the powers of two, all cores, and half of them
    (two logical cores may be hyperthreads of one physical core).
    """
    if cores <= EXHAUSTIVE_MAX_CORES:
        return tuple(range(1, cores + 1))
    powers = (1 << bit for bit in range(cores.bit_length()))
    return tuple(sorted({*powers, cores // 2, cores}))


def select_fastest(
    variants: Iterable[Variant], build_loop: Callable[[Variant], TimingLoop]
) -> tuple[Variant, TimingLoop]:
    """Time each variant and select the fastest.

    Args:
        variants: The candidates; a single one is selected without timing.
        build_loop: Switches to a variant and returns its timing loop. It is called again for the
            winner, because the thread count is a process-wide setting.

    Returns:
        The fastest variant and its timing loop.
    """
    first, *rest = variants
    if not rest:
        return first, build_loop(first)
    timings = {variant: _best_time(build_loop(variant)) for variant in (first, *rest)}
    best = min(timings, key=lambda variant: timings[variant])
    return best, build_loop(best)


def _best_time(loop: TimingLoop) -> float:
    return min(loop.seconds() for _ in range(TRIALS))
