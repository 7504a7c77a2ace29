"""Detects dead connections by counting timer ticks, without reading a clock.

Both ends check their connection `TICKS_PER_IDLE_TIMEOUT` times per idle timeout. A process that was
paused sees a single tick when it resumes, however long the pause was, so it does not mistake its
own pause for a dead peer.

An end that expects data and receives none sends a ping. The remote end cannot read that ping while
it applies backpressure, or while the ping is queued behind a large body. In both cases it sends an
unsolicited pong at every tick.
"""

from __future__ import annotations

from enum import Enum, auto

from paramserver.base import IDLE_TIMEOUT_FRACTION, MIN_IDLE_TIMEOUT

TICKS_PER_IDLE_TIMEOUT = 5
"""The number of liveness checks (ticks) in one idle timeout.

The data stops during the first tick, the second tick sees no data and sends a ping, and the reply is
then awaited for `PONG_TIMEOUT_TICKS`.
"""
PONG_TIMEOUT_TICKS = 3
"""Ticks to wait for the reply to a ping."""
CLIENT_IDLE_TICKS = 20
"""The number of ticks between a client's pings on an idle connection.

The interval is long, so that a thousand idle connections cost little.
"""
SERVER_IDLE_TICKS = 25
"""The number of ticks between a server's pings on an idle connection.

The server waits longer than the client, so normally only the client pings. That shows both ends that
the connection is alive.
"""
WRITE_TIMEOUT_TICKS = 30
"""The number of ticks after which a connection is closed if the remote end reads nothing."""


def idle_timeout_for(timeout: float) -> float:
    """Return the idle timeout of connections for a request timeout of ``timeout`` seconds."""
    return max(IDLE_TIMEOUT_FRACTION * timeout, MIN_IDLE_TIMEOUT)


class LivenessAction(Enum):
    """The action that a connection takes after a liveness check."""

    NOTHING = auto()
    IDLE = auto()
    """Do nothing, and delay the next check unless there is traffic."""
    PING = auto()
    """Send a ping."""
    PONG = auto()
    """Send an unsolicited pong."""
    READ_TIMEOUT = auto()
    """Close the connection: the remote end sends nothing."""
    WRITE_TIMEOUT = auto()
    """Close the connection: the remote end reads nothing."""


class Liveness:
    """The liveness state machine of one connection."""

    def __init__(self) -> None:
        self._idle = False
        self._ping_ticks = 0
        self._blocked_ticks = 0

    def tick(
        self, *, received: bool, sent: bool, reading: bool, incomplete: bool, expecting: bool
    ) -> LivenessAction:
        """Return the next action, given what happened since the last tick.

        Args:
            received: Bytes were received.
            sent: Bytes were sent, or none are buffered.
            reading: This end is reading, rather than applying backpressure.
            incomplete: A frame has been partially received.
            expecting: This end is waiting for a reply.
        """
        was_idle = self._idle
        self._idle = False
        self._blocked_ticks = 0 if sent else self._blocked_ticks + 1
        if self._blocked_ticks >= WRITE_TIMEOUT_TICKS:
            return LivenessAction.WRITE_TIMEOUT
        if received or not reading:
            self._ping_ticks = 0
            if incomplete or not reading:
                return LivenessAction.PONG
        elif self._ping_ticks:
            self._ping_ticks += 1
            return (
                LivenessAction.READ_TIMEOUT
                if self._ping_ticks > PONG_TIMEOUT_TICKS
                else LivenessAction.NOTHING
            )
        elif expecting or incomplete or was_idle:
            self._ping_ticks = 1
            return LivenessAction.PING
        self._idle = sent and not expecting
        return LivenessAction.IDLE if self._idle else LivenessAction.NOTHING
