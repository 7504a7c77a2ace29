"""Lets a baseline's loop log its progress as a run does, so that both are timed alike."""

from __future__ import annotations

import json
import time
from collections.abc import Iterable
from pathlib import Path

from paramserver.training.events import EVENTS_FILE

INTERVAL = 0.25
"""Seconds between two lines of the log."""


def log_progress(steps: Iterable[int], directory: Path) -> None:
    """Take all ``steps``, each of which yields its number of examples, and write an event log."""
    directory.mkdir()
    examples = 0
    due = 0.0
    with (directory / EVENTS_FILE).open("w") as log:
        for step, count in enumerate(steps, 1):
            examples += count
            if (now := time.time()) >= due:
                event = {"kind": "progress", "time": now, "step": step, "examples": examples}
                print(json.dumps(event), file=log, flush=True)
                due = now + INTERVAL
