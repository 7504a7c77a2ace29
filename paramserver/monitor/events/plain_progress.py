"""The parts of showing progress that know nothing of runs, and so are quick to import."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator
from enum import StrEnum

from paramserver.base import Clock, echo

STATUS_INTERVAL = 5.0
"""Seconds without output after which a status line is printed."""


class ProgressMode(StrEnum):
    """How to display progress: "auto" is a progress bar in a terminal and lines elsewhere."""

    AUTO = "auto"
    LINES = "lines"
    NONE = "none"


def with_row_progress[T](
    batches: Iterable[T], rows: int, size: Callable[[T], int], clock: Clock = time.monotonic
) -> Iterator[T]:
    """Yield the batches of a pass over a dataset, and print a line every `STATUS_INTERVAL` seconds.

    Args:
        batches: The batches.
        rows: The number of rows in all batches together.
        size: Returns the number of rows in a batch.
        clock: Returns monotonic seconds.
    """
    started = written_at = clock()
    done = 0
    for batch in batches:
        yield batch
        done = done + size(batch)
        now = clock()
        if now - written_at >= STATUS_INTERVAL and done < rows:
            written_at = now
            left = (now - started) * (rows - done) / done
            echo(f"{done:,} of {rows:,} rows done, about {left:,.0f} s left")
