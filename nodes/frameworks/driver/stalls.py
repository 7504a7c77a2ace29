"""Applies ``cluster.progress_timeout`` to a script's workers. No I/O.

A script makes progress whenever it calls its run. The time within such a call does not count, so a
worker that waits for a hung one is never blamed. The driver decides, and not the scheduler, because it
hears from a worker before ``prepare``, and outlasts the attempt that ends with a lone worker's restart.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from nodes.frameworks.driver.roster import MAX_WORKERS, RECENT, Roster, ScriptWorker
from nodes.frameworks.messages import SETUP, Line, ScriptEnd
from nodes.frameworks.settings import ScriptConfig
from paramserver.base import Stall
from paramserver.errors import ScriptFailed

FROZEN = "a call that blocks all of its threads"
"""The place of a worker that is silent, although its process exists."""


class _Expiry(NamedTuple):
    """When and where a worker's time was up. It ``lasts`` if the run's progress does not excuse it."""

    time: float
    place: str
    step: int
    lasts: bool


class StallMonitor:
    """Restarts a worker that makes no progress, and fails the run if that has not helped.

    Args:
        roster: The state of the workers, through which they and the user get the decisions.
        config: The run's settings.
        is_running: Tells whether the launcher knows that a worker's process exists.

    Attributes:
        awaited: Describes each stalled worker that the run is waiting for.
    """

    def __init__(
        self, roster: Roster, config: ScriptConfig, is_running: Callable[[str], bool]
    ) -> None:
        self._roster = roster
        self._config = config
        self._is_running = is_running
        self._expiries: deque[_Expiry] = deque(maxlen=MAX_WORKERS)
        self._furthest_step = SETUP
        self._stopping_since = math.inf
        self.awaited: list[str] = []

    def check(self, now: float, *, is_stopping: bool) -> None:
        """Check all workers. Call this several times a second."""
        cluster = self._config.cluster
        if is_stopping:
            self._stopping_since = min(self._stopping_since, now)
        self.awaited = []
        for name, worker in self._roster.workers.items():
            if not self._is_running(name):
                worker.absent_at = now
            self._note_progress(worker.report.step, now)
            stall, limit = self._find_stall(worker, now)
            if stall is None or worker.gone or worker.restart_reason is not None:
                continue
            if self._roster.is_awaited(worker):
                self.awaited.append(stall.describe(name))
                if stall.seconds >= limit / 2:  # so that the others know before they go on
                    self._roster.stalled_step = worker.report.step
            if stall.seconds >= limit:
                self._expire(worker, stall, now)
            elif min(stall.seconds, now - self._stopping_since) >= cluster.recovery_timeout:
                worker.restart_reason = f"stopping without {stall.describe(name)}"
                self._roster.messages.append(Line("stderr", worker.restart_reason))

    def _note_progress(self, step: int, now: float) -> None:
        """Forget the expiries whose restarts have helped.

        A restart has helped if the run still reaches new steps ``cluster.progress_timeout`` later.
        That proves nothing for code under ``is_main``, such as a validation, because the main worker's
        successor skips it.
        """
        if step <= self._furthest_step:
            return
        self._furthest_step = step
        oldest = now - self._config.cluster.progress_timeout
        kept = [one for one in self._expiries if one.lasts or one.time >= oldest]
        self._expiries = deque(kept, MAX_WORKERS)

    def _find_stall(self, worker: ScriptWorker, now: float) -> tuple[Stall | None, float]:
        """Return a worker's stall, if it has one, and the seconds for which that may last."""
        cluster = self._config.cluster
        if now - worker.seen_at < max(cluster.timeout, RECENT):
            return worker.report.stall, cluster.progress_timeout
        # The silence of a process that has died, or whose host has, is no stall.
        silence = now - max(worker.seen_at, worker.absent_at)
        stall = Stall(silence, FROZEN) if silence >= cluster.timeout else None
        return stall, self._config.max_silence(has_joined=worker.report.step != SETUP)

    def _expire(self, worker: ScriptWorker, stall: Stall, now: float) -> None:
        """Restart a worker whose time is up, or fail the run if the timeout has expired there before.

        The same line counts as the same place. So does the same step, because a validation that is too
        slow is found at another line each time. Only an expiry from before the stall began counts: if
        three workers hang together, no restart has been tried when the second one's time is up.
        """
        roster = self._roster
        report = worker.report
        problem = f"{report.name} has made no progress for {stall.seconds:.0f} s in {stall.place}"
        recurs = False
        if roster.is_awaited(worker):  # a faulty host that cannot rejoin does not end the run
            # A frozen worker's step is unknown: it may have taken more since its last report.
            recurs = any(
                place == stall.place or (step == report.step and FROZEN not in (place, stall.place))
                for time, place, step, _ in self._expiries
                if time < now - stall.seconds
            )
            lasts = report.main and report.is_in_main_code and stall.place != FROZEN
            self._expiries.append(_Expiry(now, stall.place, report.step, lasts))
        options = "cluster.progress_timeout"
        if stall.seconds < self._config.cluster.progress_timeout:
            options += " and cluster.recovery_timeout"
        worker.restart_reason = f"{problem} ({options})"
        if recurs:
            error = f"{problem}, and a restart has not helped: if it is only slow, raise {options}"
            worker.dismissal = ScriptEnd(ScriptFailed.exit_code, error)
            worker.final = True
            roster.error = roster.error or ScriptFailed(error)
        else:
            roster.messages.append(Line("stderr", f"{worker.restart_reason}: restarting it"))
