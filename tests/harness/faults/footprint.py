"""Tracks this process's memory, file descriptors, tasks and threads to detect leaks."""

from __future__ import annotations

import asyncio
import gc
import time
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import NamedTuple

import numpy as np

WARM_UP = 60.0
"""Seconds after which memory use must be flat; at most a third of a short trial."""
SAMPLE_INTERVAL = 1.0
RELEASE_TIMEOUT = 10
"""Seconds allowed for releasing resources after the last fault or client."""


class ResourceCounts(NamedTuple):
    """Counts of a process's open resources."""

    descriptors: int
    tasks: int
    threads: int


@dataclass(frozen=True, slots=True)
class Footprint:
    """Resident memory in MB, its growth in MB per minute, and (before, after) resource counts."""

    megabytes: float
    slope: float
    descriptors: tuple[int, int]
    tasks: tuple[int, int]
    threads: tuple[int, int]

    def failures(self, max_slope: float) -> list[str]:
        """Return a message for each leak; ``max_slope`` is the allowed growth in MB per minute."""
        messages = []
        if self.slope > max_slope:
            messages.append(f"memory grows by {self.slope:.2f} MB per minute")
        pairs = {key: value for key, value in asdict(self).items() if isinstance(value, tuple)}
        for name, (before, after) in pairs.items():
            if after > before:
                messages.append(f"{after} {name}, up from {before}")
        return messages


class FootprintMonitor:
    """Compares this process's resource usage with a baseline taken at construction."""

    def __init__(self) -> None:
        self._before = _count_resources()
        self._started = time.monotonic()
        self._sizes: list[tuple[float, float]] = []

    def __repr__(self) -> str:
        return f"<FootprintMonitor since {self._before}>"

    @property
    def seconds(self) -> float:
        """Seconds since construction."""
        return time.monotonic() - self._started

    @property
    def warming_up(self) -> bool:
        """True during warm-up, when new resources do not count as leaks."""
        return self.seconds < WARM_UP

    def extend_baseline(self) -> None:
        """Raise the baseline to include the resources that are open now."""
        self._before = ResourceCounts(*map(max, self._before, _count_resources(), strict=True))

    def sample(self) -> None:
        """Sample the memory use, at most once per second."""
        if not self._sizes or self.seconds - self._sizes[-1][0] >= SAMPLE_INTERVAL:
            self._sizes.append((self.seconds, _megabytes()))

    async def finish(self) -> Footprint:
        """Wait up to `RELEASE_TIMEOUT` for usage to return to the baseline; return the results."""
        seconds = self.seconds
        for _ in range(RELEASE_TIMEOUT):
            after = _count_resources()
            if not any(map(int.__gt__, after, self._before, strict=True)):
                break
            await asyncio.sleep(1.0)
        warm_up = min(WARM_UP, seconds / 3)
        times, sizes = np.array([one for one in self._sizes if one[0] >= warm_up]).T
        slope = float(np.polyfit(times / 60, sizes, 1)[0])
        return Footprint(float(sizes[-1]), slope, *zip(self._before, after, strict=True))


def _count_resources() -> ResourceCounts:
    process = Path("/proc/self")
    descriptors, threads = (len([*(process / one).iterdir()]) for one in ("fd", "task"))
    return ResourceCounts(descriptors, len(asyncio.all_tasks()), threads)


def _megabytes() -> float:
    """Return this process's resident memory, without garbage."""
    gc.collect()
    pages = int(Path("/proc/self/statm").read_text().split()[1])
    return pages * 4096 / 1e6
