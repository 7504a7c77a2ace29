"""What a run needs and has to wait for: peers that are away, or its driver's word. Pure."""

from __future__ import annotations

from paramserver.base.clock import PauseAwareClock
from paramserver.cluster.failover import missing_replicas
from paramserver.cluster.view import LeaderView, is_registered

MAX_POLL_GAP = 5.0
"""Seconds between two looks of a leader at most, while its process runs."""


class RecoveryTimer:
    """Remembers since when each peer that the run under way needs has been away.

    No other peer has a copy of such a peer's slices. The run can go on when the peer comes back, so it
    waits as long as for its driver or its workers.

    ``recovery_timeout`` is the seconds for which a run is waited for whose configuration the coordinator lost.
    """

    def __init__(self, now: float, recovery_timeout: float) -> None:
        self._recovery_timeout = recovery_timeout
        self._config_lost_since: float | None = None
        self._awake = PauseAwareClock(now, MAX_POLL_GAP)
        self._missing_since: dict[tuple[str, int], float] = {}

    def __repr__(self) -> str:
        return f"<RecoveryTimer {sorted(self._missing_since)}>"

    def awaited_peers(self, view: LeaderView, now: float) -> frozenset[tuple[str, int]]:
        """Return the peers that have been away for no longer than the run's ``recovery_timeout``."""
        now = self._awake.read(now)
        run = view.map.run
        spec = view.runs.get(run.name) if run is not None else None
        if spec is None or not view.quiesced:
            self._missing_since = {}
            return frozenset()
        missing: set[tuple[str, int]] = {*missing_replicas(view)}
        if spec.driver is not None and not is_registered(view, spec.driver):
            missing.add(spec.driver)
        self._missing_since = {peer: self._missing_since.get(peer, now) for peer in missing}
        return frozenset(
            peer
            for peer, since in self._missing_since.items()
            if now - since <= spec.recovery_timeout
        )

    def is_run_abandoned(self, view: LeaderView, now: float) -> bool:
        """Return True if the driver has not asked again in time for a run that the coordinator lost."""
        now = self._awake.read(now)
        if not view.run_config_lost or not view.quiesced:
            self._config_lost_since = None
            return False
        if self._config_lost_since is None:
            self._config_lost_since = now
        return now - self._config_lost_since > self._recovery_timeout
