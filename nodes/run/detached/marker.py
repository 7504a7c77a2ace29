"""The file that marks a run directory as the local copy of a detached run.

A watcher overwrites files only in a directory that has this marker, and a driver removes the marker
before it trains there. Comparing checkpoints could not protect the user's own work instead: after a
takeover, a copied checkpoint may be ahead of the run, and must be replaced nevertheless.
"""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import Any

from pydantic import BaseModel, Field

from nodes.run.detached.origin import RunOrigin
from nodes.run.settings import CheckpointConfig, TrackingConfig
from paramserver.base import PRIVATE, open_file, write_atomic
from paramserver.remote import RunState

MARKER_FILE = ".detached.json"


class Marker(BaseModel):
    """The content of the marker file: the settings and the progress of a run's download.

    The settings come from a command on this machine, and never from the stored run.

    Attributes:
        run: The run's name.
        keep: The number of checkpoints to keep.
        origin: How this machine has submitted the run; None if it does not know.
        tracking: The user's trackers.
        parameters: The hyperparameters that they record.
        tracked_bytes: How much of the event log they have received.
        tracked_step: The step of the last event that they have received.
        submitted: The `RunState.submitted` of the run that was copied.
        created: The files that were not in the directory before they were downloaded.
        final: The state in which the run has ended, once all its files are on this machine's disk.
    """

    run: str
    keep: int = CheckpointConfig().keep
    origin: RunOrigin | None = None
    tracking: TrackingConfig = TrackingConfig()
    parameters: dict[str, Any] = Field(default_factory=dict)
    tracked_bytes: int = 0
    tracked_step: int = 0
    submitted: float | None = None
    created: set[str] = Field(default_factory=set)
    final: RunState | None = None

    def write(self, directory: Path) -> None:
        """Store the marker. The caller must hold the directory's lock."""
        write_atomic(directory / MARKER_FILE, self.model_dump_json().encode(), mode=PRIVATE)


def read_marker(directory: Path) -> Marker | None:
    """Return a directory's marker, or None if it has no valid one."""
    with contextlib.suppress(OSError, ValueError), open_file(directory / MARKER_FILE) as file:
        return Marker.model_validate_json(file.read())
    return None


def final_state(directory: Path, run: str) -> RunState | None:
    """Return the state in which ``run`` has ended, if ``directory`` has its complete download."""
    marker = read_marker(directory)
    return marker.final if marker is not None and marker.run == run else None


def awaits_files(directory: Path, run: str) -> bool:
    """Return True if ``directory`` is a copy of ``run`` that is not complete."""
    marker = read_marker(directory)
    return marker is not None and marker.run == run and marker.final is None
