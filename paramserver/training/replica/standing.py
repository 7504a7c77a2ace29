"""What a worker knows about its own admission, and what follows from that if it fails. No I/O."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from paramserver.scheduler.messages import Place, Rejection


@dataclass(slots=True)
class Standing:
    """The standing of one process among the workers of a script.

    Attributes:
        failed_at: The place at which this worker last joined without being admitted, or None if it has
            been confirmed since. The worker's next process must inherit it.
        find_restart_obstacle: Returns why a new process of this worker would be refused, or None.
        joined_at: The place at which the process has joined, or None if it has skipped nothing that the
            attempt's first worker has run.
        is_confirmed: True once it has shown that it agrees with the older workers.
        skipped_setup: True if it has skipped set-up code that only the main worker runs.
        rejection: What becomes of the worker, if it was not admitted.
    """

    failed_at: Place | None = None
    find_restart_obstacle: Callable[[], str | None] = lambda: None
    joined_at: Place | None = None
    is_confirmed: bool = False
    skipped_setup: bool = False
    rejection: Rejection | None = None

    def confirm(self) -> None:
        """Record that the process agrees with the older workers."""
        self.is_confirmed = True
        self.failed_at = None

    def record_failure(self, *, differs: bool) -> None:
        """Set ``rejection`` if a failure, while an older worker lives, may be due to joining.

        Args:
            differs: True if the failure is a difference from the older workers.
        """
        if self.is_confirmed:
            if differs and self.joined_at is not None:
                self.rejection = "turned_away"
        elif self.joined_at in ("step", "loop_end"):
            self.rejection = "deferred"
            self.failed_at = self.joined_at
        else:
            self.rejection = "turned_away"
