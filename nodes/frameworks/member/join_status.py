"""How a worker has joined its run, and whether it may try again after a failure. No I/O."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from paramserver.scheduler.messages import Place, Rejection


@dataclass(slots=True)
class JoinStatus:
    """What a script's worker process knows about how it joined the run, and whether it was accepted.

    Attributes:
        is_deferred: True from a failure to join within an epoch until the worker is confirmed. The
            worker's next process must inherit it.
        find_restart_obstacle: Returns why a new process of this worker would be refused, or None.
        joined_at: The place at which the process has joined, or None if it has skipped nothing that the
            attempt's first worker has run.
        is_confirmed: True once it has shown that it agrees with the older workers.
        skipped_setup: True if it has skipped set-up code that only the main worker runs.
        has_main_code: True if the script has code that only the main worker runs.
        delivers_files: True if the files that it would write as the main worker would reach the user.
        rejection: What becomes of the worker, if it was not admitted.
    """

    is_deferred: bool = False
    find_restart_obstacle: Callable[[], str | None] = lambda: None
    joined_at: Place | None = None
    is_confirmed: bool = False
    skipped_setup: bool = False
    has_main_code: bool = False
    delivers_files: bool = True
    rejection: Rejection | None = None

    def confirm(self) -> None:
        """Record that the process agrees with the older workers."""
        self.is_confirmed = True
        self.is_deferred = False

    def record_early_failure(self) -> None:
        """Record a failure while catching up. The first defers the worker; the next turns it away."""
        if self.rejection is None:
            self.rejection = "turned_away" if self.is_deferred else "deferred"
            self.is_deferred = True

    def record_failure(self, *, differs: bool) -> None:
        """Set ``rejection`` if this worker's failure may be caused by having joined late.

        A newcomer that joined within an epoch is deferred to the start of an epoch, and any other
        newcomer is turned away. A confirmed worker is turned away only if it joined late and now
        differs from the older workers. Call this only while an older worker is alive.

        Args:
            differs: True if the failure is a difference from the older workers.
        """
        if self.is_confirmed:
            if differs and self.joined_at is not None:
                self.rejection = "turned_away"
        elif self.joined_at in ("step", "loop_end"):
            self.rejection = "deferred"
            self.is_deferred = True
        else:
            self.rejection = "turned_away"
