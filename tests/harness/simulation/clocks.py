"""The time of day of simulated processes. The loop's monotonic clock is not affected."""

from __future__ import annotations

import contextlib
import functools
import time
from collections.abc import Iterator
from random import Random
from unittest import mock

from tests.harness.simulation.loop import START_TIME, SimulatedLoop

EPOCH = 1.8e9
"""The true Unix time at the virtual time 0."""
JUMP_INTERVALS = (0.3, 1.0, 4.0)
"""The seconds between the jumps of a machine's clock."""
JUMP_COUNTS = (0, 1, 2, 5, 1000)
"""How often a clock jumps. One that keeps jumping would soon make up for having been set back."""
MAX_ERRORS = (1.0, 60.0, 12 * 3600.0, 365 * 86400.0)
"""The most seconds by which a clock is ahead or behind after a jump."""


@contextlib.contextmanager
def jumping_clocks(loop: SimulatedLoop, seed: int) -> Iterator[None]:
    """Give each machine a `time.time` and `time.time_ns` that is wrong, and jumps both ways.

    A machine is the name of a process, so a peer may restart at an earlier time of day. Reading a
    clock draws nothing from the loop's random numbers, and so does not change the interleaving.
    """

    @functools.cache
    def schedule(machine: str) -> tuple[float, int]:
        random = Random(f"{seed} {machine}")
        return random.choice(JUMP_INTERVALS), random.choice(JUMP_COUNTS)

    @functools.cache
    def error(machine: str, jumps: int) -> float:
        random = Random(f"{seed} {machine} {jumps}")
        return random.uniform(-1, 1) * random.choice(MAX_ERRORS)

    def now() -> float:
        machine = loop.running().name
        interval, count = schedule(machine)
        jumps = min(int((loop.time() - START_TIME) / interval), count)
        return EPOCH + loop.time() + error(machine, jumps)

    with mock.patch.multiple(time, time=now, time_ns=lambda: int(now() * 1e9)):
        yield
