"""Tunes a baseline for each case: picks its fastest thread count and memory layout."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass

from scripts.benchmarks.harness.timing import TimingLoop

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
