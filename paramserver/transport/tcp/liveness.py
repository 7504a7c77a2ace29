"""Decides if the other side of a connection is alive. It knows no clock: it counts ticks.

Both sides look at their connection at equal intervals, `TICKS` of them within the patience that they
agreed on. A tick in which nothing was heard is silent. A process that was frozen, or whose event loop
stood still, has one tick when it wakes, however long that took. So it does not take its own pause for
the other side's silence.

Silence alone proves nothing: the other side may have nothing to say. So it is asked by a ping. It
cannot answer while it does not read for lack of room, or while the ping is behind a body that is still
arriving. In both cases it says at every tick, unasked, that it is alive.
"""

from __future__ import annotations

from enum import Enum, auto

from paramserver.base.timing import IDLE_TIMEOUT_FRACTION, MIN_IDLE_TIMEOUT

TICKS = 5
"""Ticks within the patience: one that was begun, one of silence, and those that an answer may take."""
ANSWER_TICKS = 3
"""Ticks that the answer to a ping may take."""
CLIENT_IDLE_TICKS, SERVER_IDLE_TICKS = 20, 25
"""Ticks that pass unseen while nothing is due either way; then a ping is sent. They are many, so that
a thousand idle connections keep no peer busy. The listening side rests for longer: one ping does for
both."""
UNREAD_TICKS = 30
"""Ticks for which the other side may take none of the bytes that wait for it."""


def idle_timeout_for(timeout: float) -> float:
    """Return the patience, in seconds, with connections whose requests have ``timeout``."""
    return max(IDLE_TIMEOUT_FRACTION * timeout, MIN_IDLE_TIMEOUT)


class LivenessAction(Enum):
    """What a connection has to do at a tick."""

    NOTHING = auto()
    IDLE = auto()
    """Nothing, and the next tick may come after a rest, unless something happens before."""
    PING = auto()
    """Ask if the other side is alive."""
    PONG = auto()
    """Say that this side is alive."""
    GIVE_UP_SILENT = auto()
    """End the connection: the other side says nothing."""
    GIVE_UP_UNREAD = auto()
    """End the connection: the other side takes nothing."""


class Liveness:
    """Judges one connection, tick by tick."""

    def __init__(self) -> None:
        self._rests = False
        self._asked = 0
        self._unread = 0

    def __repr__(self) -> str:
        return f"<Liveness: asked {self._asked} ticks ago, {self._unread} without a byte taken>"

    def tick(
        self, *, heard: bool, taken: bool, reading: bool, incomplete: bool, expecting: bool
    ) -> LivenessAction:
        """Return what is to be done, from what happened since the last tick.

        ``heard`` is True if bytes came. ``taken`` is False if bytes wait for the other side and it took
        none. ``reading`` is False if this side has no room to read. ``incomplete`` is True in the
        middle of a frame, ``expecting`` if an answer is due.
        """
        rested, self._rests = self._rests, False
        self._unread = 0 if taken else self._unread + 1
        if self._unread >= UNREAD_TICKS:
            return LivenessAction.GIVE_UP_UNREAD
        if heard or not reading:
            self._asked = 0
            if incomplete or not reading:
                return LivenessAction.PONG
        elif self._asked:
            self._asked += 1
            return (
                LivenessAction.GIVE_UP_SILENT
                if self._asked > ANSWER_TICKS
                else LivenessAction.NOTHING
            )
        elif expecting or incomplete or rested:
            self._asked = 1
            return LivenessAction.PING
        self._rests = taken and not expecting
        return LivenessAction.IDLE if self._rests else LivenessAction.NOTHING
