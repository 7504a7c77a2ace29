"""Notices that a thread makes no progress, as in a device's driver, and finds out where it is.

Heartbeats cannot show this, because another thread sends them.
"""

from __future__ import annotations

import logging
import os
import sys
import threading
import traceback
from typing import Annotated, NamedTuple

from pydantic import Field

log = logging.getLogger(__name__)

MAX_PLACE_CHARS = 200
_ROOT = __file__.rpartition("paramserver")[0]
_INTERNAL = (f"{_ROOT}paramserver/", f"{_ROOT}nodes/", "<frozen ")
_STANDARD_LIBRARY = os.path.dirname(os.__file__)


class Stall(NamedTuple):
    """For how many ``seconds`` a thread has made no progress, and at which ``place`` of its code."""

    seconds: Annotated[float, Field(ge=0)]
    place: Annotated[str, Field(max_length=MAX_PLACE_CHARS)]

    def describe(self, worker: str) -> str:
        """Return words that follow "waiting for". They omit the time, so that they rarely change."""
        return f"{worker}, which has made no progress in {self.place}"


def user_frames(stack: traceback.StackSummary) -> list[traceback.FrameSummary]:
    """Return the frames of the user's own code or, if there are none, those of libraries."""
    frames = [one for one in stack if not one.filename.startswith(_INTERNAL)]
    own = [one for one in frames if "site-packages" not in one.filename]
    return [one for one in own if not one.filename.startswith(_STANDARD_LIBRARY)] or frames


class Watchdog:
    """Measures for how long a thread has been busy without progress. Another thread calls `check`.

    Attributes:
        seconds: That time, as of the last check.
    """

    def __init__(self) -> None:
        self.seconds = 0.0
        self._thread: int | None = None
        self._has_progressed = False
        self._checked_at = 0.0
        self._sampled_after = 0.0
        self._place = ""

    def resume(self) -> None:
        """Watch the calling thread, which begins work of its own."""
        self._has_progressed = True
        self._thread = threading.get_ident()

    def pause(self) -> None:
        """Stop watching, because the thread waits for others, who have their own limits."""
        self._thread = None

    def record_progress(self) -> None:
        """Count the time from zero again."""
        self._has_progressed = True

    def check(self, now: float, timeout: float) -> Stall | None:
        """Return the thread's stall if that has lasted ``timeout`` seconds, and log the thread's stack.

        Call this several times per ``timeout``. A longer gap is a pause of the whole process, and does
        not count. A thread may be only slow at first, so its stack is read again whenever the time has
        doubled.
        """
        thread = self._thread
        self.seconds += min(now - self._checked_at, timeout)
        self._checked_at = now
        if self._has_progressed or thread is None:
            self._has_progressed = False
            self.seconds = 0.0
            self._sampled_after = 0.0
        if thread is None or self.seconds < timeout:
            return None
        if self.seconds >= 2 * self._sampled_after:
            self._sampled_after = self.seconds
            self._sample(thread)
        return Stall(self.seconds, self._place)

    def _sample(self, thread: int) -> None:
        """Find the thread's place, and log its stack unless the last one was from there too."""
        stack = traceback.extract_stack(sys._current_frames().get(thread))
        frame = (user_frames(stack) or stack)[-1]
        # The directory may differ between hosts.
        place = f"{os.path.basename(frame.filename)}:{frame.lineno}"[-MAX_PLACE_CHARS:]
        if place != self._place:
            self._place = place
            log.warning("no progress for %.0f s in:\n%s", self.seconds, "".join(stack.format()))
