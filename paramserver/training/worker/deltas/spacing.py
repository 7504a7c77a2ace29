"""Decides how a worker divides the model, and after how many local steps an exchange starts. No I/O.

The workers drift apart the less, the shorter a cycle through the fragments is, and the fewer steps they
take during one exchange. With ``train.local_steps = "auto"``, a worker therefore starts an exchange
after every step if it can, and chooses the fewest fragments of which one is exchanged within
`EXCHANGE_STEPS` steps. There are two limits:

- If the worker trains on the host's CPU, exchanges take time from the training. It then trains
  `CPU_TRAINING_RATIO` times as long as the CPU time of the last one's copying and compressing.
- A cycle has at most `DeltaPlan.max_steps`, so the worker waits if the network is slower than that.

With a number of local steps, every cycle has exactly that many.
"""

from __future__ import annotations

import math

from paramserver.config import FRAGMENTS, TableRunSpec

MAX_FRAGMENTS = 12
"""With more, the fixed cost of an exchange would lengthen the cycle."""
EXCHANGE_STEPS = 2
MAX_PUSHES = 2
"""The pushes in flight. With one, the worker's link would be idle while a shard replicates it."""
CPU_TRAINING_RATIO = 25
"""With the messages and the shards' part, an exchange costs about four times the measured work."""
CALL_SECONDS = 0.005
"""The intended duration of one call of the device. An exchange can start and end only between calls."""


class Spacing:
    """Counts and times a worker's local steps and exchanges.

    Args:
        spec: The run.
        uses_cpu: True if the worker trains on the host's CPU.

    Attributes:
        max_pushes: The most pushes that may be in flight.
        fragments: The number of exchanges in the present cycle.
        cycle: The cycles whose exchanges have all started, since `restart`.
        turn: The exchanges that have started in the present cycle.
        step_seconds: The recent duration of a step; None until it is measured.
    """

    def __init__(self, spec: TableRunSpec, *, uses_cpu: bool) -> None:
        self._is_auto = spec.auto_local_steps
        self._slices = spec.table.slices
        self._uses_cpu = uses_cpu
        self._steps = 0  # since the last exchange started
        self._cycle_steps = 0
        self._work_seconds = 0.0
        self._model_seconds = 0.0  # that the exchanges of all fragments would take, one by one
        self._is_warm = False
        # In SSP, a wait for the permit must hold up the later pushes too.
        self.max_pushes = MAX_PUSHES if self._is_auto else 1
        self.fragments = min(FRAGMENTS, self._slices)
        if not self._is_auto:
            self.fragments = min(self.fragments, spec.local_steps)
        self.cycle = 0
        self.turn = 0
        self.step_seconds: float | None = None

    def restart(self) -> None:
        """Begin the first cycle of a task."""
        self.cycle = 0
        self.turn = 0
        self._steps = 0
        self._cycle_steps = 0

    def record_steps(self, count: int, seconds: float) -> None:
        """Record one call of the device. The first is not timed, because it may compile kernels."""
        self._steps += count
        self._cycle_steps += count
        if self._is_warm:
            latest = seconds / count
            self.step_seconds = ((self.step_seconds or latest) + latest) / 2
        self._is_warm = True

    def record_work(self, seconds: float) -> None:
        """Record CPU time that this worker has spent on copying or compressing."""
        self._work_seconds += seconds

    def record_exchange(self, slices: int, seconds: float) -> None:
        """Record how long the exchange of a fragment with this many ``slices`` has taken."""
        self._model_seconds += seconds - self._model_seconds * slices / self._slices

    def record_start(self, max_steps: int) -> None:
        """Record that an exchange has started. After a cycle's last one, choose the next fragments."""
        self._work_seconds = 0.0
        self._steps = 0
        self.turn += 1
        if self.turn < self.fragments:
            return
        self.cycle += 1
        self.turn = 0
        self._cycle_steps = 0
        if self._is_auto:
            call_seconds = max(self.step_seconds or 0.0, CALL_SECONDS)
            wanted = math.ceil(self._model_seconds / (EXCHANGE_STEPS * call_seconds))
            self.fragments = min(max(wanted, FRAGMENTS), MAX_FRAGMENTS, self._slices, max_steps)

    def length_of(self, steps: int) -> int:
        """Return how many pushes of each other worker a delta of ``steps`` may miss, and not be stale.

        That is how many of the shortest cycles fit into it, but at least two, because equal workers
        push in varying order.
        """
        return max(steps // min(FRAGMENTS, self._slices) if self._is_auto else 1, 2)

    def steps_left(self, max_steps: int) -> int:
        """Return the steps that the worker may still take before it starts the next exchange."""
        return max_steps * (self.turn + 1) // self.fragments - self._cycle_steps

    def is_due(self, max_steps: int) -> bool:
        """Return True if the next exchange should start, provided that it can."""
        if self.steps_left(max_steps) <= 0:
            return True
        trained = self._steps * (self.step_seconds or math.inf)
        pause = CPU_TRAINING_RATIO * self._work_seconds if self._uses_cpu else 0.0
        return self._is_auto and trained >= pause

    def next_call(self, max_steps: int) -> int:
        """Return the number of steps for the next call of the device."""
        by_time = int(CALL_SECONDS / (self.step_seconds or CALL_SECONDS))
        return max(min(by_time, self.steps_left(max_steps)), 1)
