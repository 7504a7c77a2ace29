"""What this process holds over time: memory, descriptors, tasks and threads."""

from __future__ import annotations

import asyncio
import gc
import time
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import NamedTuple

import numpy as np

SETTLED = 60.0
"""Seconds after which memory must be flat; a short trial takes a third of its time."""
SAMPLE_EVERY = 1.0
LEFT_WITHIN = 10
"""Seconds after the last fault or client in which what served it is gone."""


class Held(NamedTuple):
    """What a process has open."""

    descriptors: int
    tasks: int
    threads: int


@dataclass(frozen=True, slots=True)
class Footprint:
    """Memory, its slope in MB a minute, and what was open before and after."""

    megabytes: float
    slope: float
    descriptors: tuple[int, int]
    tasks: tuple[int, int]
    threads: tuple[int, int]

    def wrong(self, largest_slope: float) -> list[str]:
        """Return what did not hold, if memory may grow by so many MB a minute."""
        found = []
        if self.slope > largest_slope:
            found.append(f"memory grows by {self.slope:.2f} MB a minute")
        pairs = {key: value for key, value in asdict(self).items() if isinstance(value, tuple)}
        for name, (before, after) in pairs.items():
            if after > before:
                found.append(f"{after} {name}, {before} at the beginning")
        return found


class FootprintWatch:
    """Compares this process with what it was when this object was made."""

    def __init__(self) -> None:
        self._before = _held()
        self._began = time.monotonic()
        self._sizes: list[tuple[float, float]] = []

    def __repr__(self) -> str:
        return f"<FootprintWatch since {self._before}>"

    @property
    def seconds(self) -> float:
        """The time since the beginning."""
        return time.monotonic() - self._began

    @property
    def settles(self) -> bool:
        """True while what is opened may stay open."""
        return self.seconds < SETTLED

    def include(self) -> None:
        """Count what is open now as there at the beginning."""
        self._before = Held(*map(max, self._before, _held()))

    def look(self) -> None:
        """Note the memory, once a second at most."""
        if not self._sizes or self.seconds - self._sizes[-1][0] >= SAMPLE_EVERY:
            self._sizes.append((self.seconds, _megabytes()))

    async def finish(self) -> Footprint:
        """Return what was found, once nothing more is open than at the beginning, or in vain."""
        seconds = self.seconds
        for _ in range(LEFT_WITHIN):
            after = _held()
            if not any(map(int.__gt__, after, self._before)):
                break
            await asyncio.sleep(1.0)
        settled = min(SETTLED, seconds / 3)
        times, sizes = np.array([one for one in self._sizes if one[0] >= settled]).T
        slope = float(np.polyfit(times / 60, sizes, 1)[0])
        return Footprint(float(sizes[-1]), slope, *zip(self._before, after, strict=True))


def _held() -> Held:
    process = Path("/proc/self")
    descriptors, threads = (len([*(process / one).iterdir()]) for one in ("fd", "task"))
    return Held(descriptors, len(asyncio.all_tasks()), threads)


def _megabytes() -> float:
    """Return this process's resident memory, without garbage."""
    gc.collect()
    pages = int(Path("/proc/self/statm").read_text().split()[1])
    return pages * 4096 / 1e6
