"""Tracks how long runs have been waiting for missing peers or their drivers. No I/O."""

from __future__ import annotations

from paramserver.base import PauseAwareClock
from paramserver.cluster.leader.failover import missing_replicas
from paramserver.cluster.leader.view import LeaderView, available_shards, is_registered
from paramserver.config import RunSpec

MAX_POLL_GAP = 5.0
"""Longest expected gap between two leader checks, in seconds; longer gaps mean a paused process."""


def _patience(view: LeaderView, spec: RunSpec, peer: tuple[str, int]) -> float:
    """Return the seconds for which a run waits for a missing peer.

    A run that has gone down to one host relies on its checkpoints. If a spare host can resume from
    them, the run waits only long enough to outlast a brief outage.
    """
    if peer == spec.driver:
        return spec.pause_timeout or spec.recovery_timeout
    run = view.map.runs[spec.name]
    has_spare = any(shard.host in run.spare_hosts for shard in available_shards(view))
    if run.hosts_in_use == 1 and has_spare:
        return min(spec.timeout, spec.recovery_timeout)
    return spec.recovery_timeout


class RecoveryTimer:
    """Records since when each peer that a submitted run depends on has been missing.

    A run depends on its driver, and on the last replicas of its chains. The run can continue if such a
    peer returns, so it waits for ``recovery_timeout`` seconds. If the run has a ``pause_timeout``, it
    waits that long for its driver instead.

    Args:
        now: The current time in monotonic seconds.
        recovery_timeout: Seconds to wait for a driver to resubmit a run that the coordinator lost.
    """

    def __init__(self, now: float, recovery_timeout: float) -> None:
        self._recovery_timeout = recovery_timeout
        self._lost_since: dict[str, float] = {}  # by run
        self._awake = PauseAwareClock(now, MAX_POLL_GAP)
        self._missing_since: dict[tuple[str, tuple[str, int]], float] = {}  # by run and peer

    def awaited_peers(self, view: LeaderView, now: float) -> frozenset[tuple[str, int]]:
        """Update the timers, and return the missing peers still within a run's recovery timeout."""
        now = self._awake.read(now)
        previous = self._missing_since
        self._missing_since = {}
        if not view.quiesced:
            return frozenset()
        for run, spec in view.runs.items():
            missing = set[tuple[str, int]](
                missing_replicas(view, run) if run in view.map.runs else ()
            )
            if spec.driver is not None and not is_registered(view, spec.driver):
                missing.add(spec.driver)
            self._missing_since |= {(run, peer): previous.get((run, peer), now) for peer in missing}
        return frozenset(
            peer
            for (run, peer), since in self._missing_since.items()
            if now - since <= _patience(view, view.runs[run], peer)
        )

    def abandoned_runs(self, view: LeaderView, now: float) -> frozenset[str]:
        """Update the timers, and return the lost runs that their drivers did not resubmit in time."""
        now = self._awake.read(now)
        lost = view.lost_runs if view.quiesced else ()
        self._lost_since = {run: self._lost_since.get(run, now) for run in lost}
        return frozenset(
            run for run, since in self._lost_since.items() if now - since > self._recovery_timeout
        )
