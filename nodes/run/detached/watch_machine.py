"""Decides what a command that follows a detached run waits for, and when it is done.

This module does no I/O. `watcher` supplies the facts, and acts on the state.
"""

from __future__ import annotations

from collections.abc import Collection
from enum import Enum, auto
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from paramserver.remote import RunState


class WatchState(Enum):
    """What the watcher is doing. The last three states are final."""

    FOLLOWING = auto()
    """It waits for the run to end."""
    REQUESTING_STOP = auto()
    """It asks the run to stop."""
    CATCHING_UP = auto()
    """It waits only for its own tasks, or for the lock that they need."""
    DONE = auto()
    """All its tasks have processed the run's last state."""
    SUPERSEDED = auto()
    """Another command has completed the download."""
    UNANSWERED = auto()
    """The run has not accepted the request to stop in time."""


class WatchEvent(Enum):
    """The most urgent fact about the run; see `WatchMachine.observe`."""

    DOWNLOADED = auto()
    CAUGHT_UP = auto()
    STOP_OVERDUE = auto()
    STOP_WANTED = auto()
    RUN_ENDED = auto()
    RUN_ACTIVE = auto()


TRANSITIONS: dict[tuple[WatchState, WatchEvent], WatchState] = {
    (WatchState.FOLLOWING, WatchEvent.DOWNLOADED): WatchState.SUPERSEDED,
    (WatchState.FOLLOWING, WatchEvent.CAUGHT_UP): WatchState.DONE,
    (WatchState.FOLLOWING, WatchEvent.STOP_WANTED): WatchState.REQUESTING_STOP,
    (WatchState.FOLLOWING, WatchEvent.RUN_ENDED): WatchState.CATCHING_UP,
    (WatchState.REQUESTING_STOP, WatchEvent.DOWNLOADED): WatchState.SUPERSEDED,
    (WatchState.REQUESTING_STOP, WatchEvent.CAUGHT_UP): WatchState.DONE,
    (WatchState.REQUESTING_STOP, WatchEvent.STOP_OVERDUE): WatchState.UNANSWERED,
    (WatchState.REQUESTING_STOP, WatchEvent.RUN_ENDED): WatchState.CATCHING_UP,
    (WatchState.REQUESTING_STOP, WatchEvent.RUN_ACTIVE): WatchState.FOLLOWING,
    (WatchState.CATCHING_UP, WatchEvent.DOWNLOADED): WatchState.SUPERSEDED,
    (WatchState.CATCHING_UP, WatchEvent.CAUGHT_UP): WatchState.DONE,
    (WatchState.CATCHING_UP, WatchEvent.STOP_WANTED): WatchState.REQUESTING_STOP,
    # A takeover has replaced the end.
    (WatchState.CATCHING_UP, WatchEvent.RUN_ACTIVE): WatchState.FOLLOWING,
}
"""The next state. An event that is not listed for a state leaves it unchanged."""


class WatchMachine:
    """The state of one watcher.

    Args:
        follow: False to treat the first state of the run that is seen as its end.

    Attributes:
        state: The current state.
        stop_deadline: When to give up the user's request to stop the run; None if there is none.
        stopped_tenure: The tenure of the last driver that has been asked to stop.
    """

    def __init__(self, *, follow: bool) -> None:
        self.state = WatchState.FOLLOWING
        self.stop_deadline: float | None = None
        self.stopped_tenure: int | None = None
        self._follow = follow

    def advance(self, event: WatchEvent) -> WatchState:
        """Apply an event, and return the new state."""
        self.state = TRANSITIONS.get((self.state, event), self.state)
        return self.state

    def observe(
        self, run: RunState | None, reached: Collection[RunState | None], now: float
    ) -> WatchEvent:
        """Return the event that the facts amount to, unless the run is `WatchEvent.DOWNLOADED`.

        Args:
            run: The run's latest state; None before its first answer.
            reached: The last state that each of the watcher's tasks has processed, if any.
            now: The time in seconds.
        """
        has_ended = run is not None and (run.ended or not self._follow)
        # The tasks might never agree on one state of a run that goes on, so one pass is enough.
        is_behind = any(one != run for one in reached) if run and run.ended else None in reached
        if has_ended and not is_behind:
            return WatchEvent.CAUGHT_UP
        # The request is repeated for a new driver, whose copy of the run may lack it.
        if self.stop_deadline is not None and (run is None or run.tenure != self.stopped_tenure):
            is_unanswered = self.state is WatchState.REQUESTING_STOP and self.stopped_tenure is None
            is_overdue = is_unanswered and now >= self.stop_deadline
            return WatchEvent.STOP_OVERDUE if is_overdue else WatchEvent.STOP_WANTED
        return WatchEvent.RUN_ENDED if has_ended else WatchEvent.RUN_ACTIVE
