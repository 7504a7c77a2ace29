"""Totals of the time that a run's workers spent computing, on the network and waiting."""

from __future__ import annotations

from collections.abc import Container
from dataclasses import dataclass, field

from paramserver.scheduler.messages import TimeBreakdown
from paramserver.scheduler.run_document import TimeBreakdownDocument, TimeDocument

MAX_DEPARTED = 32
"""Number of departed workers that stay listed by name when another worker joins."""


@dataclass(slots=True)
class Seconds:
    """A sum of `TimeBreakdown` values."""

    compute: float = 0.0
    network: float = 0.0
    waiting: float = 0.0

    def add(self, seconds: TimeBreakdown) -> None:
        """Add each part."""
        self.compute += seconds.compute
        self.network += seconds.network
        self.waiting += seconds.waiting

    def dump(self) -> TimeDocument:
        """Return the parts as JSON-compatible values."""
        return {"compute": self.compute, "network": self.network, "waiting": self.waiting}


@dataclass(slots=True)
class TimeUsage:
    """Reported time, for the whole run and by worker name, so over all incarnations of a worker."""

    total: Seconds = field(default_factory=Seconds)
    workers: dict[str, Seconds] = field(default_factory=dict)

    def add(self, name: str, seconds: TimeBreakdown, active: Container[str]) -> None:
        """Add the time in a report of worker `name`; `active` has the names of active workers."""
        if not any(seconds):
            return
        if name not in self.workers:
            departed = [other for other in self.workers if other not in active]
            for other in departed[:-MAX_DEPARTED]:
                del self.workers[other]
            self.workers[name] = Seconds()
        self.workers[name].add(seconds)
        self.total.add(seconds)

    def dump(self) -> TimeBreakdownDocument:
        """Return the totals as JSON-compatible values."""
        workers = {name: seconds.dump() for name, seconds in self.workers.items()}
        return {"total": self.total.dump(), "workers": workers}
