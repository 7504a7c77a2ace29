"""events.jsonl: what happened in a run, one JSON object a line, by step and time.

Every event has ``time`` (Unix seconds), ``kind``, ``attempt``, ``step``, ``epoch`` (epochs done),
``examples``, ``loss`` and ``accuracy`` (training), ``learning_rate``, ``staleness`` (mean, in steps),
``samples_per_second`` (training so far) and ``workers`` (a count). By kind:

- ``progress``: once a second at most, while steps are made; loss and accuracy are the latest.
- ``epoch``: an epoch is done; loss and accuracy are that epoch's. If a layer was pretrained in it,
  ``pretraining`` is its name, the loss its reconstruction error, and ``pseudo_likelihood`` the mean
  logarithm of that (null for units that are not binary).
- ``validation``: the run was validated: ``validation_loss``, ``validation_accuracy``, and whether
  that is its ``best`` so far.
- ``phase``: ``phase`` began: initialize, train, validate, evaluate or finished.
- ``lost``: the worker ``name`` was dropped, with the ``reason``.
- ``late``: the worker ``name`` brings no work, with the ``reason``; others do its work.
- ``back``: the worker ``name``, which was lost or late, works again.
- ``checkpoint``: one was written into ``folder`` while the run goes on; if that failed, ``error`` says
  why and ``folder`` is null.
- ``end``: the run's end, with ``status``, ``error``, ``stopped_because``, ``test_loss``,
  ``test_accuracy`` and ``seconds`` of training; loss and accuracy are the latest.
"""

from __future__ import annotations

import contextlib
import errno
import os
import time
from collections.abc import Callable
from pathlib import Path

from paramserver.base.clock import Clock
from paramserver.base.wording import echo
from paramserver.status.document import encode_json
from paramserver.training.events.progress import State, WorkerWatch
from paramserver.training.result import Result
from paramserver.wire.messages.run_document import EpochDocument, JudgedValidation

EVENTS_FILE = "events.jsonl"
PERIOD = 1.0


class EventLog:
    """Appends a run's events to a file, each line at once and whole.

    An event that cannot be written is left out, with one warning: a full disk does not end a run.
    ``clock`` gives Unix seconds. Use as a context manager.
    """

    def __init__(
        self,
        path: Path,
        warn: Callable[[str], None] = echo,
        clock: Clock = time.time,
    ) -> None:
        self._path = path
        self._warn = warn
        self._clock = clock
        self._file: int | None = None
        self._warned = False
        self._attempt: int | None = None
        self._phase: str | None = None
        self._epoch = 0
        self._validated = 0
        self._saved = 0
        self._workers = WorkerWatch()
        self._last = 0.0
        self._latest = 0.0
        self._step = 0
        self._standing = _standing(None)
        self._test_metrics: dict[str, float] = {}

    def __repr__(self) -> str:
        return f"<EventLog {self._path}, step {self._step}>"

    def __enter__(self) -> EventLog:
        return self

    def __exit__(self, *_: object) -> None:
        if self._file is not None:
            os.close(self._file)
            self._file = None

    def __call__(self, state: State) -> None:
        """Write what is new in a run's state; see `paramserver.scheduler.report.describe`."""
        now = self._clock()
        if state["attempt"] != self._attempt:
            self._attempt, self._phase = state["attempt"], None
            self._epoch = self._step = self._saved = self._validated = 0
            self._workers = WorkerWatch()
        self._standing, self._test_metrics = _standing(state), state["test_metrics"]
        for end in state["epoch_ends"]:
            if end["epoch"] > self._epoch:
                self._epoch = end["epoch"]
                ago = state["seconds"] - end["seconds"]
                self._write_epoch(end, min(max(now - ago, self._latest), now))
        for validation in state["validations"]:
            if validation["epoch"] > self._validated:
                self._validated = validation["epoch"]
                self._write_validation(validation, now)
        for news in self._workers.news(state):
            self._write(news.kind, now, name=news.name, reason=news.reason)
        if state["checkpoint"]["number"] != self._saved:
            known = state["checkpoint"]
            self._saved, error = known["number"], known["error"]
            folder = known["folder"] if error is None else None
            self._write("checkpoint", now, folder=folder, error=error)
        if state["phase"] != self._phase:
            self._phase = state["phase"]
            self._write("phase", now, phase=self._phase)
        elif self._due(state, now):
            self._last, self._step = now, state["steps"]
            self._write("progress", now)

    def end(self, result: Result) -> None:
        """Write how the run ended."""
        self._write(
            "end",
            self._clock(),
            status=result.status,
            error=result.error,
            stopped_because=result.stopped_because,
            test_metrics=self._test_metrics,
            seconds=result.seconds,
        )

    def _write_validation(self, validation: JudgedValidation, now: float) -> None:
        self._write(
            "validation",
            now,
            step=validation["steps"],
            epoch=validation["epoch"],
            metrics=validation["metrics"],
            best=validation["best"],
        )

    def _due(self, state: State, now: float) -> bool:
        # The system's clock may be set back.
        waited = not 0 <= now - self._last < PERIOD
        return state["phase"] == "train" and state["steps"] > self._step and waited

    def _write_epoch(self, end: EpochDocument, now: float) -> None:
        self._write(
            "epoch",
            now,
            step=end["steps"],
            epoch=end["epoch"],
            examples=end["examples"],
            metrics=end["metrics"],
            learning_rate=end["learning_rate"],
            samples_per_second=end["examples"] / end["seconds"] if end["seconds"] > 0 else 0.0,
            **_pretrained(end),
        )

    def _write(self, kind: str, now: float, **more: object) -> None:
        self._latest = now
        event = {"time": round(now, 3), "kind": kind, "attempt": self._attempt}
        try:
            self._append(encode_json({**event, **self._standing, **more}) + b"\n")
        except OSError as error:
            if not self._warned:
                self._warned = True
                self._warn(f"cannot write {self._path}: {error.strerror}: going on without")

    def _append(self, line: bytes) -> None:
        """Append a line whole or not at all.

        Raises:
            OSError: it could not be written.
        """
        if self._file is None:
            self._file = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_APPEND, 0o666)
            line = _end_of_broken_line(self._file) + line
        size = os.fstat(self._file).st_size
        if os.write(self._file, line) < len(line):
            os.ftruncate(self._file, size)
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def _pretrained(end: EpochDocument) -> dict[str, object]:
    """Return what only epochs of pretraining say."""
    if end.get("pretraining") is None:
        return {}
    return {"pretraining": end["pretraining"]}


def _standing(state: State | None) -> dict[str, object]:
    """Return the fields that every event has; before the first state they are zero or unknown."""
    if state is None:
        return {
            "step": 0,
            "epoch": 0,
            "examples": 0,
            "metrics": {},
            "learning_rate": None,
            "staleness": 0.0,
            "samples_per_second": 0.0,
            "workers": 0,
        }
    return {
        "step": state["steps"],
        "epoch": state["epochs"],
        "examples": state["examples"],
        "metrics": state["metrics"],
        "learning_rate": state["learning_rate"],
        "staleness": state["staleness"]["mean"],
        "samples_per_second": state["samples_per_second"],
        "workers": len(state["workers"]),
    }


def _end_of_broken_line(file: int) -> bytes:
    """Return a line's end if the last line of a file, an earlier attempt's, was cut off."""
    with contextlib.suppress(OSError):  # no file that could be read there
        size = os.fstat(file).st_size
        if size and os.pread(file, 1, size - 1) != b"\n":
            return b"\n"
    return b""
