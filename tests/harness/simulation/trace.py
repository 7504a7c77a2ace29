"""What happened in a simulation, as lines for people and as one hash."""

from __future__ import annotations

import hashlib
from collections import deque

KEPT = 400
"""The last lines that are kept for people."""


class Trace:
    """Takes each event; two runs with the same events have the same ``digest``.

    An event is words and numbers that depend on the seed alone.
    """

    def __init__(self) -> None:
        self._hash = hashlib.blake2b(digest_size=16)
        self.last: deque[str] = deque(maxlen=KEPT)
        self.events = 0

    def __repr__(self) -> str:
        return f"<Trace of {self.events} events: {self.digest}>"

    @property
    def digest(self) -> str:
        """The hash of all events so far."""
        return self._hash.hexdigest()

    def add(self, now: float, what: str) -> None:
        """Take an event that happens ``now``."""
        line = f"{now:.6f} {what}"
        self.events += 1
        self.last.append(line)
        self._hash.update(line.encode())
