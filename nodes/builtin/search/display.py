"""The progress of a search on stderr: a line when a trial starts or ends, and a status line."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Collection, Iterable, Iterator
from contextvars import copy_context

from nodes.builtin.search.attempt import Attempt
from nodes.builtin.search.records import Trial, ranked
from nodes.builtin.search.report import format_score
from nodes.builtin.search.space import format_point
from paramserver.base import draw_status, echo, mute_announcements, pluralize, redirect_echo
from paramserver.monitor import in_foreground

STATUS_INTERVAL = 30.0
"""Seconds between status lines where they cannot be redrawn."""
REDRAW_INTERVAL = 0.1


class Display:
    """Shows the progress of a search. Only one thread may use it.

    Args:
        trials: The number of trials.
        metric: The name of the validation metric.
        maximize: True if higher values are better.
        live: Redraw the status line in place, if stderr is a terminal.
    """

    def __init__(self, trials: int, metric: str, *, maximize: bool, live: bool) -> None:
        self._trials = trials
        self._metric = metric
        self._maximize = maximize
        self._live = live
        self._written_at = self._drawn_at = time.monotonic()
        self._notes: set[str] = set()

    @contextlib.contextmanager
    def starting(self, trial: Trial) -> Iterator[None]:
        """Print that a trial is starting, and within the context suppress repeated messages."""
        echo(f"trial {trial.number}/{self._trials}: {format_point(trial.params)}")
        outer = copy_context()

        def show(text: str) -> None:
            if text not in self._notes:
                self._notes.add(text)
                outer.copy().run(echo, text)

        with redirect_echo(show), mute_announcements():
            yield

    def relay(self, trial: Trial, text: str) -> None:
        """Show a message of a running trial, such as that its peers are queued or were restarted."""
        echo(f"trial {trial.number}: {text}")

    def ended(self, trial: Trial, *, is_best: bool) -> None:
        """Show a trial's outcome."""
        what = trial.error or f"validation {self._metric} {format_score(trial.score)}"
        if trial.status == "pruned" and trial.score is None:
            what = "behind the median trial"
        best = ", the best so far" if is_best else ""
        after = pluralize(trial.epochs, "epoch")
        echo(f"trial {trial.number} {trial.status} after {after}: {what}{best}")
        self._written_at = time.monotonic()

    def refresh(self, trials: Collection[Trial], active: Iterable[Attempt]) -> None:
        """Redraw the status line, or print it if one is due."""
        now = time.monotonic()
        if now - self._drawn_at < REDRAW_INTERVAL:
            return
        self._drawn_at = now
        ended = [one for one in trials if one.status != "unfinished"]
        ended = ranked(ended, maximize=self._maximize)
        text = f"{len(ended)}/{self._trials} finished"
        if ended and ended[0].status == "done":
            text += f", best {self._metric} {format_score(ended[0].score)}"
        for attempt in active:
            run = attempt.run
            state = f"epoch {run['epochs']}/{run['total_epochs']}" if run else "starting"
            text += f" | #{attempt.trial.number} {state}"
        drawn = self._live and in_foreground() and draw_status(text)
        if not drawn and now - self._written_at >= STATUS_INTERVAL:
            self._written_at = now
            echo(text)
