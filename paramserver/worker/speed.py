"""Estimates a BSP worker's speed, which the scheduler uses to divide the work. It does no I/O."""

from __future__ import annotations

from collections import deque
from statistics import median_low

from paramserver.scheduler.messages import Speed

MIN_SAMPLES = 3
"""The number of samples that an estimate keeps, however old they are."""
MAX_SAMPLES = 31
"""The most samples that an estimate uses."""
SAMPLE_SECONDS = 2.0
"""The age in seconds at which a sample is dropped, as long as `MIN_SAMPLES` remain."""
MIN_WARMUP_SECONDS = 0.25
"""The seconds for which a worker must compute before its estimate is warm, which means reliable.

The first microbatches of a process take several times as long, for page faults and cold caches.
"""
MAX_WARMUP_SECONDS = 1.0
"""The seconds after which an estimate is warm even with fewer than `MIN_SAMPLES` samples."""


class _Samples:
    """Recent measurements. Their median ignores one-time delays such as compilation."""

    def __init__(self) -> None:
        self._samples: deque[tuple[float, float]] = deque(maxlen=MAX_SAMPLES)

    def add(self, value: float, now: float) -> None:
        samples = self._samples
        samples.append((max(value, 0.0), now))
        while len(samples) > MIN_SAMPLES and samples[0][1] < now - SAMPLE_SECONDS:
            samples.popleft()

    @property
    def median(self) -> float:
        return median_low([value for value, _ in self._samples] or [0.0])

    @property
    def minimum(self) -> float:
        return min((value for value, _ in self._samples), default=0.0)


class SpeedMeter:
    """Measures the fields of `Speed`, and how long the current step's compute will still take.

    Times are in seconds of a monotonic clock.

    Args:
        payload: See `Speed.payload`.

    Attributes:
        is_warm: True once enough was measured to compare this worker with others.
    """

    def __init__(self, payload: int = 0) -> None:
        self._payload = payload
        self._update = _Samples()
        self._last_update: tuple[int, float] | None = None
        self.reset()

    def reset(self) -> None:
        """Forget the measurements before a calibration.

        The time of the shard's updates is kept, because a calibration cannot measure it again.
        """
        self._example = _Samples()
        self._transfer = _Samples()
        self._step = _Samples()
        self._changed = self.is_warm = self._is_remote = False
        self._samples = 0
        self._first_start = 0.0
        self._computing: tuple[float, int, int] | None = None

    def start_microbatch(self, examples: int, following: int, now: float) -> None:
        """Record the start of a microbatch. ``following`` more must be computed before the push."""
        self._computing = now, examples, following

    def end_microbatch(self, now: float, *, typical: bool) -> float:
        """Record the end of a microbatch, and return its duration in seconds.

        Pass ``typical=False`` for an unusually small microbatch, such as an epoch's last. Overhead
        dominates its duration, so it counts toward the speed estimate only if there is no other
        measurement.
        """
        assert self._computing is not None
        started, examples, _ = self._computing
        self._computing = None
        if examples and (typical or not self._samples):
            self._record_speed((now - started) / examples, 1, started, now)
        return now - started

    def end_burst(self, steps: int, examples: int, compute: float, now: float) -> None:
        """Record the end of a burst of ``steps``, which was started like one microbatch.

        The gradients of its ``examples`` have taken ``compute`` seconds.
        """
        assert self._computing is not None
        started, _, _ = self._computing
        self._computing = None
        if steps and examples:
            self._record_speed(compute / examples, steps, started, now)
            self.record_step((now - started) / steps, now)

    def _record_speed(self, per_example: float, samples: int, started: float, now: float) -> None:
        self._example.add(per_example, now)
        self._first_start = self._first_start if self._samples else started
        self._changed = True
        self._samples = self._samples + samples
        warmup = MIN_WARMUP_SECONDS if self._samples >= MIN_SAMPLES else MAX_WARMUP_SECONDS
        self.is_warm = now - self._first_start >= warmup or self._samples >= MAX_SAMPLES

    def record_transfer(self, seconds: float, now: float, *, remote: bool = False) -> None:
        """Record the network time of one table-sized array; ``remote`` if it crossed hosts."""
        self._transfer.add(seconds, now)
        self._is_remote = remote

    def record_step(self, seconds: float, now: float) -> None:
        """Record the duration of a whole step, including the wait for other workers."""
        self._step.add(seconds, now)

    def record_updates(self, step: int, total: float, now: float) -> None:
        """Record that the worker's own shard has computed for ``total`` seconds up to ``step``."""
        if self._last_update is not None:
            last_step, last_total = self._last_update
            if step <= last_step:
                return
            self._update.add((total - last_total) / (step - last_step), now)
        self._last_update = (step, total)

    @property
    def step(self) -> float:
        """The estimated duration of a whole step; 0 until one has been measured."""
        return self._step.median

    @property
    def transfer(self) -> float:
        """The estimated network time of one table-sized array.

        On one host it is the minimum, because a request to a peer that is busy computing also waits
        for that peer. Counting this wait would penalize the faster worker.

        Between hosts it is the median. A push is timed without its longest wait for other workers, but
        its other slices travel during that wait. So a single push can seem ten times too fast.
        """
        return self._transfer.median if self._is_remote else self._transfer.minimum

    def remaining(self, now: float) -> float | None:
        """Return the estimated seconds until the push, or None if no microbatch is in progress.

        A microbatch that is overdue by t seconds is assumed to need t more.
        """
        if self._computing is None:
            return None
        started, examples, following = self._computing
        expected = self._example.median * examples
        elapsed = now - started
        return abs(expected - elapsed) + following * max(expected, elapsed)

    def pop_speed(self) -> Speed | None:
        """Return the estimate if a microbatch has ended since the last call, else None."""
        changed = self._changed
        self._changed = False
        speed = Speed(
            self._example.median,
            self.transfer,
            self.step,
            self.is_warm,
            fixed=self._update.median,
            payload=self._payload,
        )
        return speed if changed else None
