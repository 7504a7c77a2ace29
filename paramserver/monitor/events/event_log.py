"""The event log of a run, ``events.jsonl``: one JSON object per event.

Every line has ``time`` (Unix seconds), ``kind``, and the status of the run when the driver received
the event: ``attempt``, ``step``, ``epoch`` (completed epochs), ``examples``, ``metrics`` (training),
``learning_rate``, ``staleness`` (mean, in pushes), ``samples_per_second`` and ``workers`` (a count).
While a layer is pretrained, ``pretraining`` names it. An event's own fields are added, and take
precedence:

- Journal events: see `paramserver.scheduler.run_document.JournalEvent`.
- ``gap``: ``missed``, the number of journal events that the driver was too slow to read.
- ``progress``: no further fields; written at most once per second while steps complete.
- ``end``: ``status``, ``error``, ``cause``, ``stopped_because``, ``test_metrics`` and ``seconds`` of
  training.
"""

from __future__ import annotations

import contextlib
import errno
import os
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, cast

from paramserver.base import PRIVATE, Clock, echo, encode_json
from paramserver.scheduler import RunDocument, workers_in_use
from paramserver.training import Event

PROGRESS_INTERVAL = 1.0
"""Minimum seconds between two ``progress`` lines."""
METRICS_PER_INTERVAL = 32


class ProgressThrottle:
    """Limits how often a run's progress is recorded.

    The interval grows with the number of metrics, or a thousand would take gigabytes a day.
    """

    def __init__(self) -> None:
        self._time = 0.0
        self._step = 0

    def admit(self, run: RunDocument, now: float) -> bool:
        """Return True, and start the next interval, if a record is due at the Unix time ``now``."""
        interval = PROGRESS_INTERVAL * max(len(run["metrics"]) / METRICS_PER_INTERVAL, 1)
        is_recent = 0 <= now - self._time < interval  # the clock may jump back
        if run["phase"] != "train" or run["steps"] == self._step or is_recent:
            return False
        self._time = now
        self._step = run["steps"]
        return True


class EventLog:
    """An event sink that appends to a JSON Lines file. Use it as a context manager.

    Each line is written completely or not at all. A write error, such as a full disk, drops the
    event and does not fail the run.

    Args:
        path: The file to append to.
        warn: Called with a message for the first write error.
        clock: Returns Unix seconds.
    """

    def __init__(
        self, path: Path, warn: Callable[[str], None] = echo, clock: Clock = time.time
    ) -> None:
        self._path = path
        self._warn = warn
        self._clock = clock
        self._file: int | None = None
        self._warned = False
        self._run: Mapping[str, Any] = {}
        self._pending: list[Mapping[str, Any]] = []
        self._last_time = 0.0
        self._throttle = ProgressThrottle()

    def __enter__(self) -> EventLog:
        return self

    def __exit__(self, *_: object) -> None:
        if self._file is not None:
            os.close(self._file)
            self._file = None

    def __call__(self, event: Event) -> None:
        """Write an event to the log file.

        Events from the scheduler's journal are held back until the next progress event, because they
        are logged with the run's status, which that event carries.
        """
        now = self._clock()
        if event["kind"] == "progress":
            self._run = run = event["run"]
            for entry in self._pending:
                age = run["elapsed"] - entry.get("elapsed", 0.0)
                self._write(entry, min(max(now - age, self._last_time), now))
            self._pending.clear()
            if self._throttle.admit(run, now):
                self._write({"kind": "progress"}, now)
        elif event["kind"] == "end":
            names = ("status", "error", "cause", "stopped_because", "seconds")
            end = {name: getattr(event["result"], name) for name in names}
            # The driver, not the workers, tests weights that it restored.
            tested = self._run.get("test_metrics") or event["result"].test_metrics
            self._write({"kind": "end", **end, "test_metrics": tested}, now)
        else:
            self._pending.append(event)

    def _write(self, event: Mapping[str, Any], timestamp: float) -> None:
        self._last_time = timestamp
        run = self._run
        line = {
            "time": round(timestamp, 3),
            "kind": event["kind"],
            "attempt": run.get("attempt"),
            "step": run.get("steps", 0),
            "epoch": run.get("epochs", 0),
            "examples": run.get("examples", 0),
            "metrics": run.get("metrics", {}),
            "learning_rate": run.get("learning_rate"),
            "staleness": run["staleness"]["mean"] if run else 0.0,
            "samples_per_second": run.get("samples_per_second", 0.0),
            "workers": len(workers_in_use(cast(RunDocument, run))) if run else 0,
            "spares": len(run.get("spares", ())),
            **({"pretraining": run["pretraining"]} if run.get("pretraining") else {}),
            **event,
        }
        try:
            self._append(encode_json(line) + b"\n")
        except OSError as error:
            if not self._warned:
                self._warned = True
                self._warn(f"cannot write {self._path}: {error.strerror}; the run continues")

    def _append(self, line: bytes) -> None:
        """Append `line`; on a short write, truncate it away and raise OSError."""
        if self._file is None:
            self._file = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_APPEND, PRIVATE)
            line = _missing_newline(self._file) + line
        size = os.fstat(self._file).st_size
        if os.write(self._file, line) < len(line):
            os.ftruncate(self._file, size)
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def _missing_newline(file: int) -> bytes:
    """Return a newline if an earlier attempt left the file's last line unterminated."""
    with contextlib.suppress(OSError):  # not a readable regular file
        size = os.fstat(file).st_size
        if size and os.pread(file, 1, size - 1) != b"\n":
            return b"\n"
    return b""
