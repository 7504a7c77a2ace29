"""Chooses the fragments of a script's weights, and the steps at which they are exchanged. No I/O.

A *cycle* exchanges each fragment once, so its length is the number of local steps. One exchange is in
flight at a time, and its mean is applied just before the next one starts. With
``train.local_steps = "auto"``, `paramserver.client.deltas.cycles` has the rule for the cycle.

A fixed number of steps is divided among `MAX_FRAGMENTS`, or among more if an exchange would then last
longer than `MAX_EXCHANGE_SECONDS`. The workers hear of a request to stop only in an exchange.

The workers exchange their measurements, and each applies this rule to the same numbers.
"""

from __future__ import annotations

import math
from collections import deque
from statistics import median
from typing import Literal, NamedTuple

from paramserver.base import Span
from paramserver.client import MAX_FRAGMENTS, PROBES, Cycle, fit_cycle

MAX_EXCHANGE_SECONDS = 2.0
TOLERANCE = 0.2
"""A cycle is shortened only by at least this fraction. It has *settled* if a review leaves it alone."""
REMEMBERED_REVIEWS = 16
"""A cycle suits the slowest transfer that this many reviews have found.

While no worker waits, the workers start their exchanges at different moments. A late one then finds
the links idle, and measures too little. A cycle that followed it would make all of them wait again.
"""
PROBE_SIZE = 1024
MIN_SAMPLES = 8
TIMED_CYCLES = 3
"""The cycles between two reviews. JAX compiles in the first of them, which the median then ignores."""


class Timing(NamedTuple):
    """What the workers have measured in one exchange.

    Attributes:
        step: The seconds of a step, without any wait.
        exchange: The seconds that the exchange has needed.
        fragments: The number of fragments of its size in the model, or 0 for a probe.
    """

    step: float
    exchange: float
    fragments: int


class FragmentSchedule:
    """The order of a worker's exchanges. All workers make the same calls, and so agree on it.

    Args:
        local_steps: The setting ``train.local_steps``.

    Attributes:
        cycle: The current cycle.
        has_settled: True if the last review has kept an automatic cycle as it was.
    """

    def __init__(self, local_steps: int | Literal["auto"]) -> None:
        self._is_auto = local_steps == "auto"
        steps = 4 if local_steps == "auto" else local_steps
        self.cycle = Cycle(steps, steps)  # until a step has been measured
        self.has_settled = False
        self._turn = 0
        self._latencies: list[float] = []
        self._timings: list[Timing] = []
        self._transfers = deque[float](maxlen=REMEMBERED_REVIEWS)

    @property
    def fragments(self) -> int:
        """The `Timing.fragments` of the next exchange."""
        is_probe = self._is_auto and len(self._latencies) < PROBES
        return 0 if is_probe else self.cycle.fragments

    @property
    def starts_cycle(self) -> bool:
        """True if the next exchange is the first of a cycle."""
        return not self._turn

    def next_fragment(self, size: int) -> Span:
        """Return the elements of the next exchange, for a model of ``size`` elements."""
        if not self.fragments:
            return Span(0, min(PROBE_SIZE, size))
        fragments = Span(0, size).split(min(self.fragments, size))
        return fragments[self._turn % len(fragments)]

    def advance(self) -> int:
        """Note that the next exchange starts, and return the steps after which its mean is applied."""
        if not self.fragments:
            return 1
        delay = len(Span(0, self.cycle.steps).split(self.fragments)[self._turn])
        self._turn = (self._turn + 1) % self.fragments
        return delay

    def record(self, timing: Timing, most: int) -> None:
        """Record a measurement, and adapt the cycle if a review is due; see `fit_cycle`."""
        if not self._is_auto:
            steps = self.cycle.steps
            needed = max(math.ceil(steps * timing.step / MAX_EXCHANGE_SECONDS), MAX_FRAGMENTS)
            if not needed <= self.cycle.fragments < 2 * needed:
                self._change_to(Cycle(min(needed, steps), steps))
            return
        if not timing.fragments:
            self._latencies.append(timing.exchange)
            return
        self._timings.append(timing)
        if len(self._timings) >= max(TIMED_CYCLES * self.cycle.fragments, MIN_SAMPLES):
            self._review(most)
            self._timings = []

    def _review(self, most: int) -> None:
        step = median(one.step for one in self._timings)
        exchange = median(one.exchange for one in self._timings)
        # The fastest exchange would not do: the rest of a usual one's latency would count as transfer,
        # once for each fragment, and so call for ever more fragments.
        latency = min(median(self._latencies), exchange)
        self._transfers.append(
            (exchange - latency) * median(one.fragments for one in self._timings)
        )
        old = self.cycle
        new = fit_cycle(latency / step, max(self._transfers) / step, most)
        self.has_settled = (1 - TOLERANCE) * old.steps < new.steps <= old.steps <= most
        if not self.has_settled:
            self._change_to(new)

    def _change_to(self, cycle: Cycle) -> None:
        """Adopt another cycle, and go on at the same place in the model."""
        self._turn = self._turn * cycle.fragments // self.cycle.fragments
        self.cycle = cycle
