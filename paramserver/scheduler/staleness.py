"""The bound of ssp: how far a worker may be ahead of the slowest one before it has to wait."""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterable

from paramserver.base.identity import PeerId


class StalenessBound:
    """The steps of the workers that have a lease, and the workers that wait for the slowest of them.

    A worker at ``step`` may pull once every active worker is at ``step − staleness`` or beyond (Ho et
    al. 2013, "More Effective Distributed ML via a Stale Synchronous Parallel Parameter Server").
    ``floor`` is the least active step, or the last one before all leases ended: newcomers begin there.

    ``chain_version`` is the newest chain version under which a push was applied that counts here. A primary that
    was deposed before may lack the push, so no worker may pull by an older map.
    """

    def __init__(self, staleness: int) -> None:
        self._staleness = staleness
        self.floor = 0
        self.chain_version = 0
        self._active: list[int] = []
        self._waiting: dict[PeerId, int] = {}
        self._looked_at: int | None = None

    def __repr__(self) -> str:
        return f"<StalenessBound: {len(self._active)} active, {len(self._waiting)} waiting>"

    @property
    def min_step(self) -> int | None:
        """The least active step, None if no worker has a lease."""
        return self._active[0] if self._active else None

    def enter(self, step: int) -> None:
        """Note that a worker at ``step`` got a lease."""
        insort(self._active, step)
        self.floor = self._active[0]

    def leave(self, step: int) -> None:
        """Note that a worker at ``step`` has no lease any more."""
        del self._active[bisect_left(self._active, step)]
        if self._active:
            self.floor = self._active[0]

    def advance(self, step: int) -> None:
        """Note that a worker with a lease went on from ``step`` to the next one."""
        self._active[bisect_right(self._active, step) - 1] += 1
        self.floor = self._active[0]

    def admits(self, step: int) -> bool:
        """Return True if a worker may pull for ``step``."""
        return not self._active or self._active[0] >= step - self._staleness

    def wait(self, who: PeerId, step: int) -> None:
        """Let a worker wait until it may pull for ``step``."""
        self._waiting[who] = step

    def forget(self, who: PeerId) -> None:
        """Let a worker wait no longer."""
        self._waiting.pop(who, None)

    def release(self) -> Iterable[tuple[PeerId, int]]:
        """Return the workers that may pull now, each with its step; they wait no longer."""
        if not self._waiting or self.min_step == self._looked_at:
            return ()
        self._looked_at = self.min_step
        free = [(who, step) for who, step in self._waiting.items() if self.admits(step)]
        for who, _ in free:
            del self._waiting[who]
        return free
