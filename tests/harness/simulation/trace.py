"""The event log of a simulation, as readable lines and as a hash."""

from __future__ import annotations

import hashlib
from collections import deque

MAX_LINES = 400
"""Number of recent lines kept for display."""


class Trace:
    """Records events; two simulations with the same events have the same ``digest``.

    An event's text must depend only on the seed.
    """

    def __init__(self) -> None:
        self._hash = hashlib.blake2b(digest_size=16)
        self.last: deque[str] = deque(maxlen=MAX_LINES)
        self.events = 0

    def __repr__(self) -> str:
        return f"<Trace of {self.events} events: {self.digest}>"

    @property
    def digest(self) -> str:
        """The hash of all events so far."""
        return self._hash.hexdigest()

    def add(self, now: float, event: str) -> None:
        """Record an event at virtual time ``now``."""
        line = f"{now:.6f} {event}"
        self.events += 1
        self.last.append(line)
        self._hash.update(line.encode())
