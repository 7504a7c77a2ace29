"""Decides when an asynchronous worker starts its next exchange, and of which fragment. No I/O.

`paramserver.client.deltas.cycles` has the rule. The workers of a script add up their deltas, and so
must agree on the steps of a cycle beforehand. One that pushes to shards need not. It takes only the
number of fragments from the rule, and starts each exchange as soon as there is room for it.

With a number of local steps, every cycle has exactly that many.
"""

from __future__ import annotations

import math
from statistics import median

import numpy as np

from paramserver.client.deltas.cycles import MAX_OVERHEAD, PROBES, fit_cycle
from paramserver.client.deltas.exchange import Fragment
from paramserver.config import FRAGMENTS, TableSpec

MAX_EXCHANGES = 2
"""The exchanges in flight. With one, the worker's link would be idle while a shard replicates it."""
HIDDEN_WORK = 2.5
"""With the messages and the shards' part, an exchange costs this many times the measured work."""
CALL_SECONDS = 0.005
"""The intended duration of one call of the device. An exchange can start and end only between calls."""


class Spacing:
    """Counts and times a worker's local steps and exchanges.

    Args:
        spec: The table.
        local_steps: The steps of every cycle, or None to choose them.
        uses_cpu: True if the worker trains on the host's CPU, which the exchanges then take from it.

    Attributes:
        fragments: The present division of the model.
        in_flight: The fragments whose exchanges have started and not ended.
        cycle: The cycles whose exchanges have all started, since `restart`.
        starts_cycle: True if the next exchange is the first of a cycle.
        step_seconds: The recent duration of a step; None until it is measured.
    """

    def __init__(self, spec: TableSpec, local_steps: int | None, *, uses_cpu: bool) -> None:
        self._spec = spec
        self._is_auto = local_steps is None
        self._uses_cpu = uses_cpu
        self._steps = 0  # since the last exchange started
        self._ages = np.zeros(spec.slices, np.int64)  # the steps that each slice has not been sent
        self._turn = 0  # the index of the next fragment
        self._covered = 0  # the slices whose exchanges have started in this cycle
        self._work_seconds = 0.0
        self._probes: list[float] = []
        self._latency = 0.0
        self._transfer = 0.0  # the further seconds of the exchanges of all fragments, one by one
        self._is_warm = False
        self.fragments = Fragment.split(spec, min(local_steps or FRAGMENTS, FRAGMENTS))
        self.in_flight: list[Fragment] = []
        self.cycle = 0
        self.starts_cycle = True
        self.step_seconds: float | None = None

    def restart(self, place: float, max_steps: int) -> None:
        """Begin a task with the fragment at this ``place`` in the model, from 0 to 1.

        Workers that start at different fragments keep all links equally busy.
        """
        self.fragments = Fragment.split(self._spec, min(len(self.fragments), max_steps))
        self._turn = int(place * len(self.fragments)) % len(self.fragments)
        self._ages[:] = 0
        self._steps = 0
        self._covered = 0
        self.in_flight = []
        self.cycle = 0
        self.starts_cycle = True

    @property
    def next_fragment(self) -> Fragment:
        """The fragment whose turn it is."""
        return self.fragments[self._turn]

    @property
    def has_room(self) -> bool:
        """True if the next fragment's exchange can start."""
        busy = {index for fragment in self.in_flight for index in fragment.slices}
        return len(self.in_flight) < MAX_EXCHANGES and busy.isdisjoint(self.next_fragment.slices)

    @property
    def wants_probe(self) -> bool:
        """True if the worker should time a tiny exchange, and call `record_probe`."""
        return self._is_auto and len(self._probes) < PROBES

    def record_probe(self, seconds: float) -> None:
        """Record how long a tiny exchange has taken."""
        self._probes.append(seconds)
        self._latency = median(self._probes)

    def record_steps(self, count: int, seconds: float) -> None:
        """Record one call of the device. The first is not timed, because it may compile kernels."""
        self._steps += count
        self._ages += count
        if self._is_warm:
            latest = seconds / count
            self.step_seconds = ((self.step_seconds or latest) + latest) / 2
        self._is_warm = True

    def record_work(self, seconds: float, *, stalls: bool) -> None:
        """Record CPU time of copying or compressing, which either ``stalls`` the device or not."""
        if self._uses_cpu or stalls:
            self._work_seconds += seconds * (HIDDEN_WORK if self._uses_cpu else 1)

    def record_start(self, max_steps: int) -> None:
        """Record that `next_fragment` is in flight. After the model's last one, divide it anew."""
        slices = self.next_fragment.slices
        self.in_flight.append(self.next_fragment)
        self._ages[slices.start : slices.stop] = 0
        self._work_seconds = 0.0
        self._steps = 0
        covered = self._covered + len(slices)
        self.starts_cycle = covered >= self._spec.slices
        self.cycle += self.starts_cycle
        self._covered = covered % self._spec.slices
        self._turn = (self._turn + 1) % len(self.fragments)
        if self._is_auto and self.cycle and not self._turn:
            room = MAX_EXCHANGES * max(self.step_seconds or 0.0, CALL_SECONDS)
            cycle = fit_cycle(self._latency / room, self._transfer / room, max_steps)
            self.fragments = Fragment.split(self._spec, cycle.fragments)

    def record_exchange(self, fragment: Fragment, seconds: float) -> None:
        """Record how long the exchange of a fragment has taken."""
        part = len(fragment.slices) / self._spec.slices
        self._transfer += max(seconds - self._latency, 0.0) - part * self._transfer

    def length_of(self, steps: int) -> int:
        """Return how many pushes of each other worker a delta of ``steps`` may miss, and not be stale.

        That is how many of the shortest cycles fit into it, but at least two, because equal workers
        push in varying order.
        """
        return max(steps if self._is_auto else 1, 2)

    def steps_left(self, max_steps: int) -> int:
        """Return the steps that the worker may still take before it starts the next exchange."""
        count = len(self.fragments)
        share = max_steps * (self._turn + 1) // count - max_steps * self._turn // count
        # The age decides only if the fragments have just become fewer.
        return min(
            share - self._steps, max_steps - int(self._ages[self.next_fragment.slices.start])
        )

    def is_due(self, max_steps: int) -> bool:
        """Return True if the next exchange should start, provided that it `has_room`."""
        if self.steps_left(max_steps) <= 0:
            return True
        trained = self._steps * (self.step_seconds or math.inf)
        return self._is_auto and MAX_OVERHEAD * trained >= self._work_seconds

    def next_call(self, max_steps: int) -> int:
        """Return the number of steps for the next call of the device."""
        by_time = int(CALL_SECONDS / (self.step_seconds or CALL_SECONDS))
        return max(min(by_time, self.steps_left(max_steps)), 1)
