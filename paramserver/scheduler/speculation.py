"""Speculative execution: an idle worker also computes a microbatch that another one is slow at.

The first result of a microbatch counts. So one slow machine holds up a solver's passes little (Dean et al.
2012, Sandblaster; Dean and Ghemawat 2004, backup tasks).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping

from paramserver.base.identity import PeerId
from paramserver.scheduler.state import Worker

WORTHWHILE = 1.5
"""A microbatch is computed twice if it comes so many times later than an idle worker would bring it."""


class Speculation:
    """When the microbatches of a step will come, and which of them an idle worker should compute too.

    `look` estimates it for all microbatches at once, and `choose` gives each of them once until the next look.
    """

    def __init__(self) -> None:
        self._ends: list[tuple[float, int]] | None = None

    def __repr__(self) -> str:
        return f"<Speculation on {len(self._ends or ())} microbatches>"

    @property
    def looked(self) -> bool:
        """False if `look` is due."""
        return self._ends is not None

    def forget(self) -> None:
        """Forget the estimates: time has passed, or the workers have changed."""
        self._ends = None

    def look(
        self, undone: Mapping[int, PeerId], step: int, workers: Collection[Worker], now: float
    ) -> None:
        """Estimate when the microbatches come that are not done; each is assigned to the worker given."""
        busy = {one.id: one.in_hand for one in workers if one.in_hand is not None}
        # A busy worker that has yet to begin with this step may take for ever; the others begin now.
        ends = {microbatch: math.inf if who in busy else now for microbatch, who in undone.items()}
        known = [one.push_seconds for one in workers if one.push_seconds is not None]
        usual = min(known, default=0.0)
        for one in workers:
            if one.in_hand is None or one.in_hand.step != step:
                continue
            comes = _end(one, len(one.in_hand.microbatches), usual, now)
            ends |= {
                microbatch: min(ends[microbatch], comes)
                for microbatch, _, _ in one.in_hand.microbatches
                if microbatch in ends
            }
        self._ends = sorted((end, microbatch) for microbatch, end in ends.items())

    def choose(self, undone: Callable[[int], bool], worker: Worker, now: float) -> int | None:
        """Return the microbatch that comes last, None if it comes before an idle worker would have it.

        Workers do their microbatches in order, so of those that come together it is the last one. A late
        worker gets one in any case, so that it can show that it works again.
        """
        ends = self._ends or []
        while ends and not undone(ends[-1][1]):
            ends.pop()
        if not ends:
            return None
        own = WORTHWHILE * (worker.push_seconds or 0.0)
        return ends.pop()[1] if worker.late is not None or ends[-1][0] - now > own else None


def _end(worker: Worker, microbatches: int, usual: float, now: float) -> float:
    """Return when a worker will bring the microbatches that it has in hand.

    It is taken to need as long for each as the last time, or as is ``usual``. One that is over its time
    is taken to need as long again as it is over.
    """
    since = now if worker.assigned_at is None else worker.assigned_at
    end = since + microbatches * (usual if worker.push_seconds is None else worker.push_seconds)
    return now + abs(end - now)
