"""The state machine of a daemon: its role in the current term, and when it exits. It does no I/O.

`service` reports each `Event`, and `TRANSITIONS` gives the next `Role`. There is one rule for exiting:
a daemon exits once nobody has needed it for the idle timeout of its role. A command needs it for as
long as it is logged in, so a submission or a download may take any time.
"""

from __future__ import annotations

import math
from enum import Enum, StrEnum, auto

LINGER = 12.0
"""Seconds for which a daemon with nothing left to do waits for another request."""
SUBMISSION_TIMEOUT = 120.0
"""Seconds for which a daemon waits for a command that has lost its login while sending the run."""
MAX_SILENCE = 24 * 3600.0
"""Seconds for which a daemon waits for a command, when only a command can continue the run."""


class Role(StrEnum):
    """The states of a daemon."""

    IDLE = auto()
    """It has no part in a term. After a restart, it may have the run's files on its disk."""
    RECEIVING = auto()
    """It is the driver's host, and waits until the user's command has sent it the run."""
    DRIVING = auto()
    """It runs one driver after another."""
    FAILING = auto()
    """It runs a driver, whose latest write has failed."""
    RESIGNED = auto()
    """It cannot write, so it has ended its driver. It still serves the run's files."""
    FINISHED = auto()
    """It has driven the run to its end, and serves the result."""
    FOLLOWING = auto()
    """It does what the driver's host asks for."""
    CUT_OFF = auto()
    """The driver's host is silent, and may still be training."""
    ORPHANED = auto()
    """The driver's host refuses connections, so its daemon has died."""
    COPYING_RESULT = auto()
    """The run has ended, and this standby lacks the result."""
    RELEASED = auto()
    """The run has ended, and the driver's host needs nothing more of this one."""
    REMOVED = auto()
    """It has left the run, and exits after deleting its files."""


class Event(Enum):
    """What can happen to a daemon. The first four begin a term."""

    APPOINTED = auto()
    APPOINTED_WITHOUT_RUN = auto()
    OTHER_HOST_APPOINTED = auto()
    EARLIER_PROCESS_APPOINTED = auto()
    RUN_RECEIVED = auto()
    WRITE_FAILED = auto()
    WRITE_SUCCEEDED = auto()
    GAVE_UP = auto()
    RESULT_STORED = auto()
    DUTIES_RECEIVED = auto()
    RESULT_OFFERED = auto()
    RUN_ENDED = auto()
    POLL_FAILED = auto()
    POLL_REFUSED = auto()
    PEERS_DRAINED = auto()


DRIVER_ROLES = (Role.RECEIVING, Role.DRIVING, Role.FAILING, Role.FINISHED)
"""The roles of a host that keeps its term going."""
_WORKING = (Role.FOLLOWING, Role.CUT_OFF, Role.ORPHANED)
FOLLOWER_ROLES = (*_WORKING, Role.COPYING_RESULT, Role.RELEASED)
_ANY = tuple(role for role in Role if role is not Role.REMOVED)

TRANSITIONS: dict[tuple[Role, Event], Role] = {
    (role, event): target
    for roles, event, target in (
        (_ANY, Event.APPOINTED, Role.DRIVING),
        (_ANY, Event.APPOINTED_WITHOUT_RUN, Role.RECEIVING),
        (_ANY, Event.OTHER_HOST_APPOINTED, Role.FOLLOWING),
        (_ANY, Event.EARLIER_PROCESS_APPOINTED, Role.IDLE),
        ([Role.RECEIVING], Event.RUN_RECEIVED, Role.DRIVING),
        ([Role.DRIVING], Event.WRITE_FAILED, Role.FAILING),
        ([Role.FAILING], Event.WRITE_SUCCEEDED, Role.DRIVING),
        ([Role.RECEIVING, Role.DRIVING, Role.FAILING], Event.GAVE_UP, Role.RESIGNED),
        ([Role.DRIVING, Role.FAILING, Role.RESIGNED], Event.RESULT_STORED, Role.FINISHED),
        (FOLLOWER_ROLES, Event.RESULT_STORED, Role.RELEASED),
        (FOLLOWER_ROLES, Event.DUTIES_RECEIVED, Role.FOLLOWING),
        (FOLLOWER_ROLES, Event.RESULT_OFFERED, Role.COPYING_RESULT),
        (FOLLOWER_ROLES, Event.RUN_ENDED, Role.RELEASED),
        (_WORKING, Event.POLL_FAILED, Role.CUT_OFF),
        (_WORKING, Event.POLL_REFUSED, Role.ORPHANED),
        ([Role.COPYING_RESULT], Event.POLL_FAILED, Role.RELEASED),
        ([Role.COPYING_RESULT], Event.POLL_REFUSED, Role.RELEASED),
        (FOLLOWER_ROLES, Event.PEERS_DRAINED, Role.REMOVED),
    )
    for role in roles
}
"""The next role, by role and event. Any other event is stale or repeated, and changes nothing."""


class Lifecycle:
    """The role of one daemon process. All times are monotonic seconds.

    Args:
        patience: ``cluster.recovery_timeout``.
        now: The time of the daemon's start.

    Attributes:
        role: Its current role.
        write_error: Why it is `Role.FAILING` or `Role.RESIGNED`; None in other roles.
    """

    def __init__(self, patience: float, now: float) -> None:
        self.role = Role.IDLE
        self.write_error: str | None = None
        self._patience = patience
        self._entered_at = now
        self._needed_at = now
        self._idle_timeouts = {
            Role.IDLE: LINGER,
            Role.RECEIVING: SUBMISSION_TIMEOUT,
            Role.RESIGNED: MAX_SILENCE,  # only its memory holds the reason
            Role.FINISHED: LINGER,
            Role.CUT_OFF: MAX_SILENCE,
            Role.ORPHANED: patience,
            Role.RELEASED: LINGER,
            Role.REMOVED: 0.0,
        }

    def handle(self, event: Event, now: float, error: str | None = None) -> None:
        """Apply an event. ``error`` explains `Event.WRITE_FAILED` and `Event.GAVE_UP`.

        A driver whose writes keep failing is given up after the same time as one that is silent.
        """
        is_overdue = self.role is Role.FAILING and now - self._entered_at >= self._patience
        if event is Event.WRITE_FAILED and is_overdue:
            event = Event.GAVE_UP
        role = TRANSITIONS.get((self.role, event), self.role)
        if role is not self.role:
            self.role = role
            self.write_error = (self.write_error or error) if error else None  # the first cause
            self._entered_at = now
            self._needed_at = now

    def keep_alive(self, now: float) -> None:
        """Note that a command or another daemon needs this one."""
        self._needed_at = now

    def stop_waiting(self) -> None:
        """Note that the user is ending the run, so no command will come to continue it."""
        self._idle_timeouts = {role: min(one, LINGER) for role, one in self._idle_timeouts.items()}

    def should_exit(self, now: float) -> bool:
        """Return True if nobody has needed the daemon for the idle timeout of its role."""
        return now - self._needed_at >= self._idle_timeouts.get(self.role, math.inf)
