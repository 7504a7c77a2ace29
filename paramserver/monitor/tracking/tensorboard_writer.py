"""Writes curves to a TensorBoard event file."""

from __future__ import annotations

import io
import os
import re
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from paramserver.base import import_optional
from paramserver.monitor.tracking.curves import Points

_FILE_NAME = re.compile(r"events\.out\.tfevents\.([0-9]{10})\.([0-9]{9})\.")


class TensorBoardWriter:
    """A `Writer` of one new event file; TensorBoard joins the files of a directory into one run.

    Args:
        directory: The run's directory in TensorBoard's log directory.
        steps: The steps of the checkpoint that the run resumes from, or 0. Later points of earlier
            attempts are marked as obsolete.

    Raises:
        NotReady: The extra is not installed.
    """

    name = "TensorBoard"

    def __init__(self, directory: Path, steps: int) -> None:
        needs = "tracking.tensorboard", "tensorboard"
        self._proto = import_optional("tensorboard.compat.proto.event_pb2", *needs)
        # Not its EventFileWriter, whose own thread prints a traceback if the disk is full.
        self._records = import_optional("tensorboard.summary.writer.record_writer", *needs)
        self._directory = directory
        self._steps = steps
        self._path: Path | None = None

    def write(self, batch: Sequence[Points]) -> None:
        """Append points to the file; see `Writer.write`."""
        # After a failure, which may have left half a record, the next write starts a new file.
        path = self._path
        self._path = None
        events = []
        if path is None:
            self._directory.mkdir(parents=True, exist_ok=True)
            path = self._new_path()
            events.append(self._proto.Event(wall_time=batch[0].time, file_version="brain.Event:2"))
            events.append(self._restart(self._steps + 1, batch[0].time))
        for points in batch:
            if points.rewinds:
                events.append(self._restart(points.step, points.time))
            event = self._proto.Event(wall_time=points.time, step=points.step)
            for tag, value in points.values.items():
                event.summary.value.add(tag=tag, simple_value=value)
            events.append(event)
        content = io.BytesIO()
        for event in events:
            self._records.RecordWriter(content).write(event.SerializeToString())
        self._steps = batch[-1].step
        with path.open("ab") as file:
            file.write(content.getvalue())
        self._path = path

    def finish(self, status: str) -> None:
        """Do nothing: TensorBoard has no status, and the file is closed after each write."""

    def _new_path(self) -> Path:
        """Return a path that sorts last even if the clock was set back: files are read by name."""
        names = (_FILE_NAME.match(path.name) for path in self._directory.iterdir())
        later = [int(name[1] + name[2]) + 1 for name in names if name]
        seconds, nanoseconds = divmod(max([time.time_ns(), *later]), 10**9)
        return self._directory / f"events.out.tfevents.{seconds:010}.{nanoseconds:09}.{os.getpid()}"

    def _restart(self, step: int, when: float) -> Any:
        """Return the event that makes readers discard the earlier points from ``step`` on."""
        log = self._proto.SessionLog(status=self._proto.SessionLog.START)
        return self._proto.Event(wall_time=when, step=step, session_log=log)
