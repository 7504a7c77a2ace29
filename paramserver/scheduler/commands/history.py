"""Entries of a run's replicated command log.

The state machine is deterministic: replaying the same events with the same timestamps yields the
same state and the same instructions.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from paramserver.errors import BadMessage
from paramserver.rpc.wire import registry
from paramserver.scheduler.commands.events import Event

VERSION = 2
"""Format version of commands. Increase it when an existing event changes its meaning."""


class LogEntry(NamedTuple):
    """A log entry: an event, its 1-based index, and the run time at which it was handled."""

    number: int
    at: float
    event: Event

    def encode(self) -> tuple[int, int, float, int, bytes]:
        """Return the command as msgpack-compatible values."""
        return VERSION, self.number, self.at, *registry.encode(self.event)

    @classmethod
    def decode(cls, values: Sequence[Any]) -> LogEntry:
        """Parse the output of `encode`.

        Raises:
            BadMessage: The command has another format version or does not contain an event.
        """
        version, number, at, kind, meta = values
        if version != VERSION:
            raise BadMessage(f"command {number} has version {version}, expected {VERSION}")
        event = registry.decode(kind, meta, max_size=len(meta))  # it may embed a large body
        if not isinstance(event, Event):
            raise BadMessage(f"command {number} is a {type(event).__name__}, not an event")
        return cls(number, at, event)
