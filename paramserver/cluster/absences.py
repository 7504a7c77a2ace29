"""What a run needs and has to wait for: peers that are away, or its driver's word. Pure."""

from __future__ import annotations

from paramserver.base.clock import PauseAwareClock
from paramserver.cluster.failover import missed_by_run
from paramserver.cluster.view import View, is_here

MAX_TURN = 5.0
"""Seconds between two looks of a leader at most, while its process runs."""


class Absences:
    """Remembers since when each peer that the run under way needs has been away.

    No other peer has a copy of such a peer's slices. The run can go on when the peer comes back, so it
    waits as long as for its driver or its workers.

    ``patience`` is the seconds for which a run is waited for whose configuration the coordinator lost.
    """

    def __init__(self, now: float, patience: float) -> None:
        self._patience = patience
        self._unclaimed_since: float | None = None
        self._awake = PauseAwareClock(now, MAX_TURN)
        self._since: dict[tuple[str, int], float] = {}

    def __repr__(self) -> str:
        return f"<Absences {sorted(self._since)}>"

    def look(self, view: View, now: float) -> frozenset[tuple[str, int]]:
        """Return the peers that have been away for no longer than the run's ``recovery_timeout``."""
        now = self._awake.read(now)
        run = view.map.run
        spec = view.runs.get(run.name) if run is not None else None
        if spec is None or not view.quiesced:
            self._since = {}
            return frozenset()
        missed: set[tuple[str, int]] = {*missed_by_run(view)}
        if spec.driver is not None and not is_here(view, spec.driver):
            missed.add(spec.driver)
        self._since = {peer: self._since.get(peer, now) for peer in missed}
        return frozenset(
            peer for peer, since in self._since.items() if now - since <= spec.recovery_timeout
        )

    def is_forsaken(self, view: View, now: float) -> bool:
        """Return True if the driver has not asked again in time for a run that the coordinator lost."""
        now = self._awake.read(now)
        if not view.unclaimed or not view.quiesced:
            self._unclaimed_since = None
            return False
        if self._unclaimed_since is None:
            self._unclaimed_since = now
        return now - self._unclaimed_since > self._patience
