"""Shows the progress of a slow stage, such as preparing data or uploading a run."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Iterator
from contextvars import copy_context
from typing import Self

from paramserver.base import draw_status, echo, mute_notes, record_echo

DELAY = 1.0
"""Seconds before a bar appears, so that small data shows none."""
REDRAW_INTERVAL = 0.2
LINE_INTERVAL = 10.0
"""Seconds between progress lines if stderr is not a terminal."""
BAR_WIDTH = 20


class ProgressMeter:
    """A context manager that draws a progress bar on a terminal, or else prints occasional lines.

    Args:
        stage: What is being done, such as "reading rows.csv".
        total: The amount of work, if it is known.
        unit: The plural noun for the amount.
    """

    def __init__(self, stage: str, total: int | None = None, unit: str = "rows") -> None:
        self._stage = stage
        self._total = total
        self._unit = unit
        self._done = 0
        self._started = time.monotonic()
        self._written_at = self._started
        self._due = self._started + DELAY

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        draw_status("")

    def update(self, done: int) -> None:
        """Record the total amount of work that is done."""
        self.advance(done - self._done)

    def advance(self, amount: int) -> None:
        """Record that ``amount`` more work is done."""
        self._done += amount
        now = time.monotonic()
        if now < self._due or not self._done:
            return
        self._due = now + REDRAW_INTERVAL
        text = f"{self._done:,} {self._unit}"
        bar = ""
        if self._total:
            share = min(self._done / self._total, 1.0)
            left = (now - self._started) * (1 - share) / share
            text = f"{share:.0%} of {self._total:,} {self._unit}, about {left:,.0f} s left"
            bar = f"[{'#' * round(share * BAR_WIDTH):<{BAR_WIDTH}}] "
        if not draw_status(f"{self._stage} {bar}{text}") and now > self._written_at + LINE_INTERVAL:
            self._written_at = now
            with record_echo(), mute_notes(False):  # not a note, which a cache hit would repeat
                echo(f"{self._stage}: {text}")


@contextlib.contextmanager
def show_transfer(stage: str, total: int | None = None) -> Iterator[Callable[[int], None]]:
    """Show the progress of a transfer, and yield a function that adds transferred bytes to it.

    The function may be called on other threads. ``total`` is the number of bytes, if it is known.
    """
    context = copy_context()
    lock = threading.Lock()  # only one thread at a time may enter a context
    done = 0
    progress = ProgressMeter(stage, total and total // 10**6, "MB")

    def advance(size: int) -> None:
        nonlocal done
        with lock:
            done += size
            context.run(progress.update, done // 10**6)

    try:
        yield advance
    finally:
        context.copy().run(progress.__exit__)
