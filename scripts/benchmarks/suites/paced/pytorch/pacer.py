"""Slows a training loop down to the pace of its host."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator


class Pacer:
    """Sleeps so that a loop's own work and the sleep together last a fixed time for each example.

    Only the time within `working` shortens the sleep, so whatever a library does between those
    blocks still delays the loop.

    Args:
        example_seconds: The time for each example; 0 for a loop at full speed.
        fixed_seconds: The further time of each microbatch, whatever its examples.

    Attributes:
        due: The seconds that the examples so far should have lasted.
        spent: The seconds of work and sleep so far.
    """

    def __init__(self, example_seconds: float, fixed_seconds: float = 0.0) -> None:
        self._fixed_seconds = fixed_seconds
        self._example_seconds = example_seconds
        self._forgiven = 0.0
        self.due = 0.0
        self.spent = 0.0

    @classmethod
    def for_batch(cls, pace: float, batch_size: int, fixed: float) -> Pacer:
        """Return the pacer of a host that needs ``pace`` seconds for a batch; see `Hosts.fixed`."""
        return cls((1 - fixed) * pace / batch_size, fixed * pace)

    @contextlib.contextmanager
    def working(self, clock: Callable[[], float] = time.monotonic) -> Iterator[None]:
        """Count a block as work. If it also waits for the network, pass `time.thread_time`."""
        start = clock()
        yield
        self.spent += clock() - start

    def wait(self, examples: int) -> None:
        """Sleep for what remains of the time of a microbatch."""
        seconds = self._fixed_seconds + examples * self._example_seconds
        self.due += seconds
        remaining = self.due + self._forgiven - self.spent
        if remaining > 0:
            with self.working():
                time.sleep(remaining)
        # A long stall is not made up for, because the host would seem faster than it is for a while.
        self._forgiven = max(self._forgiven, self.spent - self.due - seconds)
