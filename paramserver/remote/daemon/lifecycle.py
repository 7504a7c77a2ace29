"""The state machine of a daemon: its role in the current term, and when it exits. It does no I/O.

`service` reports each event, and `TRANSITIONS` gives the next role. There is one rule for exiting:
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
"""Seconds for which a daemon waits for a command or an election to continue the run."""


class DaemonRole(StrEnum):
    """The states of a daemon."""

    IDLE = auto()
    """It has no part in a term. After a restart, it may have the run's files on its disk."""
    RECEIVING = auto()
    """It is the driver's host, and waits until the user's command has sent it the run."""
    CANDIDATE = auto()
    """It has begun a term of its own, and waits until a majority of the hosts obeys that."""
    DRIVING = auto()
    """It runs one driver after another."""
    FAILING = auto()
    """It runs a driver, whose latest write has failed."""
    RESIGNED = auto()
    """It cannot write, so it has ended its driver. It still serves the run's files."""
    ANNOUNCING_RESULT = auto()
    """It has driven the run to its end. A majority does not know that, and might elect a successor."""
    FINISHED = auto()
    """It has driven the run to its end, and serves the result."""
    FOLLOWING = auto()
    """It does what the driver's host asks for."""
    CUT_OFF = auto()
    """The driver's host is silent, and may still be training."""
    ORPHANED = auto()
    """The driver's host refuses connections, so its daemon has died, and no election can follow."""
    COPYING_RESULT = auto()
    """The run has ended, and this standby lacks the result."""
    RELEASED = auto()
    """The run has ended, and the driver's host needs nothing more of this one."""
    REMOVED = auto()
    """It has left the run, and exits after deleting its files."""


class DaemonEvent(Enum):
    """What can happen to a daemon. The first five begin a term."""

    APPOINTED = auto()
    APPOINTED_WITHOUT_RUN = auto()
    NOMINATED = auto()
    OTHER_HOST_APPOINTED = auto()
    EARLIER_PROCESS_APPOINTED = auto()
    ELECTED = auto()
    RUN_RECEIVED = auto()
    WRITE_FAILED = auto()
    WRITE_SUCCEEDED = auto()
    GAVE_UP = auto()
    RESULT_STORED = auto()
    RESULT_KNOWN = auto()
    DUTIES_RECEIVED = auto()
    RESULT_OFFERED = auto()
    RUN_ENDED = auto()
    POLL_FAILED = auto()
    POLL_REFUSED = auto()
    PEERS_DRAINED = auto()


DRIVER_ROLES = (
    DaemonRole.RECEIVING,
    DaemonRole.DRIVING,
    DaemonRole.FAILING,
    DaemonRole.ANNOUNCING_RESULT,
    DaemonRole.FINISHED,
)
"""The roles of a host that keeps its term going."""
_WORKING = (DaemonRole.FOLLOWING, DaemonRole.CUT_OFF, DaemonRole.ORPHANED)
FOLLOWER_ROLES = (*_WORKING, DaemonRole.COPYING_RESULT, DaemonRole.RELEASED)
ELECTING_ROLES = (*_WORKING, DaemonRole.CANDIDATE)
"""The roles of a host that may take over."""
_ANY = tuple(role for role in DaemonRole if role is not DaemonRole.REMOVED)

TRANSITIONS: dict[tuple[DaemonRole, DaemonEvent], DaemonRole] = {
    (role, event): target
    for roles, event, target in (
        (_ANY, DaemonEvent.APPOINTED, DaemonRole.DRIVING),
        (_ANY, DaemonEvent.APPOINTED_WITHOUT_RUN, DaemonRole.RECEIVING),
        (_ANY, DaemonEvent.NOMINATED, DaemonRole.CANDIDATE),
        (_ANY, DaemonEvent.OTHER_HOST_APPOINTED, DaemonRole.FOLLOWING),
        (_ANY, DaemonEvent.EARLIER_PROCESS_APPOINTED, DaemonRole.IDLE),
        ([DaemonRole.CANDIDATE], DaemonEvent.ELECTED, DaemonRole.DRIVING),
        ([DaemonRole.RECEIVING], DaemonEvent.RUN_RECEIVED, DaemonRole.DRIVING),
        ([DaemonRole.DRIVING], DaemonEvent.WRITE_FAILED, DaemonRole.FAILING),
        ([DaemonRole.FAILING], DaemonEvent.WRITE_SUCCEEDED, DaemonRole.DRIVING),
        (
            [DaemonRole.RECEIVING, DaemonRole.DRIVING, DaemonRole.FAILING],
            DaemonEvent.GAVE_UP,
            DaemonRole.RESIGNED,
        ),
        (
            [DaemonRole.DRIVING, DaemonRole.FAILING, DaemonRole.RESIGNED],
            DaemonEvent.RESULT_STORED,
            DaemonRole.ANNOUNCING_RESULT,
        ),
        ([DaemonRole.ANNOUNCING_RESULT], DaemonEvent.RESULT_KNOWN, DaemonRole.FINISHED),
        (FOLLOWER_ROLES, DaemonEvent.RESULT_STORED, DaemonRole.RELEASED),
        (FOLLOWER_ROLES, DaemonEvent.DUTIES_RECEIVED, DaemonRole.FOLLOWING),
        (FOLLOWER_ROLES, DaemonEvent.RESULT_OFFERED, DaemonRole.COPYING_RESULT),
        (FOLLOWER_ROLES, DaemonEvent.RUN_ENDED, DaemonRole.RELEASED),
        (_WORKING, DaemonEvent.POLL_FAILED, DaemonRole.CUT_OFF),
        (_WORKING, DaemonEvent.POLL_REFUSED, DaemonRole.ORPHANED),
        ([DaemonRole.COPYING_RESULT], DaemonEvent.POLL_FAILED, DaemonRole.RELEASED),
        ([DaemonRole.COPYING_RESULT], DaemonEvent.POLL_REFUSED, DaemonRole.RELEASED),
        (FOLLOWER_ROLES, DaemonEvent.PEERS_DRAINED, DaemonRole.REMOVED),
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
        write_error: Why it is `DaemonRole.FAILING` or `DaemonRole.RESIGNED`; None in other roles.
    """

    def __init__(self, patience: float, now: float) -> None:
        self.role = DaemonRole.IDLE
        self.write_error: str | None = None
        self._patience = patience
        self._entered_at = now
        self._needed_at = now
        self._idle_timeouts = {
            DaemonRole.IDLE: LINGER,
            DaemonRole.RECEIVING: SUBMISSION_TIMEOUT,
            DaemonRole.CANDIDATE: MAX_SILENCE,
            DaemonRole.RESIGNED: MAX_SILENCE,  # only its memory holds the reason
            DaemonRole.ANNOUNCING_RESULT: MAX_SILENCE,
            DaemonRole.FINISHED: LINGER,
            DaemonRole.CUT_OFF: MAX_SILENCE,
            DaemonRole.ORPHANED: patience,
            DaemonRole.RELEASED: LINGER,
            DaemonRole.REMOVED: 0.0,
        }

    def handle(self, event: DaemonEvent, now: float, error: str | None = None) -> None:
        """Apply an event. ``error`` explains `DaemonEvent.WRITE_FAILED` and `DaemonEvent.GAVE_UP`.

        A driver whose writes keep failing is given up after the same time as one that is silent.
        """
        is_overdue = self.role is DaemonRole.FAILING and now - self._entered_at >= self._patience
        if event is DaemonEvent.WRITE_FAILED and is_overdue:
            event = DaemonEvent.GAVE_UP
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
