"""Tracks how long runs have been waiting for missing peers or their drivers. No I/O."""

from __future__ import annotations

from paramserver.base.clock import PauseAwareClock
from paramserver.cluster.failover import missing_replicas
from paramserver.cluster.view import LeaderView, is_registered
from paramserver.spec.run import RunSpec

MAX_POLL_GAP = 5.0
"""Longest expected gap between two leader checks, in seconds; longer gaps mean a paused process."""


def _patience(spec: RunSpec, peer: tuple[str, int]) -> float:
    """Return the seconds for which a run waits for a missing peer."""
    return (spec.pause_timeout if peer == spec.driver else None) or spec.recovery_timeout


class RecoveryTimer:
    """Records since when each peer that a submitted run depends on has been missing.

    Such a peer is the driver or holds the last replica of a chain. The run can resume when the peer
    returns, so it waits for its ``recovery_timeout``, or for a driver its ``pause_timeout``.

    Args:
        now: The current time in monotonic seconds.
        recovery_timeout: Seconds to wait for a driver to resubmit a run that the coordinator lost.
    """

    def __init__(self, now: float, recovery_timeout: float) -> None:
        self._recovery_timeout = recovery_timeout
        self._config_lost_since: float | None = None
        self._awake = PauseAwareClock(now, MAX_POLL_GAP)
        self._missing_since: dict[tuple[str, tuple[str, int]], float] = {}  # by run and peer

    def awaited_peers(self, view: LeaderView, now: float) -> frozenset[tuple[str, int]]:
        """Update the timers, and return the missing peers still within a run's recovery timeout."""
        now = self._awake.read(now)
        previous, self._missing_since = self._missing_since, {}
        for run, spec in view.runs.items() if view.quiesced else ():
            missing = set[tuple[str, int]](
                missing_replicas(view, run) if run in view.map.runs else ()
            )
            if spec.driver is not None and not is_registered(view, spec.driver):
                missing.add(spec.driver)
            self._missing_since |= {(run, peer): previous.get((run, peer), now) for peer in missing}
        return frozenset(
            peer
            for (run, peer), since in self._missing_since.items()
            if now - since <= _patience(view.runs[run], peer)
        )

    def is_run_abandoned(self, view: LeaderView, now: float) -> bool:
        """Return True if the wait for the driver to resubmit a lost run has timed out."""
        now = self._awake.read(now)
        if not view.lost_runs or not view.quiesced:
            self._config_lost_since = None
            return False
        if self._config_lost_since is None:
            self._config_lost_since = now
        return now - self._config_lost_since > self._recovery_timeout
