"""A run's history: its events in their order, as values that can be sent, stored and replayed.

A run that handles the events of another one, at their times, comes to the same state and gives the same
instructions.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from paramserver.errors import BadMessage
from paramserver.scheduler.commands.events import Event
from paramserver.wire import registry

VERSION = 1
"""Grows when an event of the same kind and fields comes to mean something else."""


class Command(NamedTuple):
    """An event, numbered from 1, with the time at which the run handled it."""

    number: int
    at: float
    event: Event

    def encode(self) -> tuple[int, int, float, int, bytes]:
        """Return plain values, for `decode`."""
        return VERSION, self.number, self.at, *registry.encode(self.event)

    @classmethod
    def decode(cls, values: Sequence[Any]) -> Command:
        """Return the command whose values `encode` returned.

        Raises:
            BadMessage: it is of another version, or no event.
        """
        version, number, at, kind, meta = values
        if version != VERSION:
            raise BadMessage(f"command {number} is of version {version}, not {VERSION}")
        event = registry.decode(kind, meta, max_size=len(meta))  # a body may be in it
        if not isinstance(event, Event):
            raise BadMessage(f"command {number} is a {type(event).__name__}, which is no event")
        return cls(number, at, event)
