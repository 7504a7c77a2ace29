"""Lets a newcomer follow the recording of a script's run, in one thread and in virtual time."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple, NoReturn
from unittest import mock

import pytest

from nodes.frameworks.group import Cursor, LocalGroup, Place, Readiness, SaveState
from nodes.frameworks.loop.position import Loop, Position
from nodes.frameworks.loop.reading import DataReader
from paramserver.errors import RunEnded


class Boundary(NamedTuple):
    """What the members have to offer at one boundary."""

    place: Place
    cursor: Cursor | None
    state: Path
    preview: Path


class RecordingGroup(LocalGroup):
    """A group of one worker that saves its state and a preview at each boundary in its loops."""

    def __init__(self, directory: Path) -> None:
        self.boundaries: list[Boundary] = []
        self._directory = directory
        self._cursor: Cursor | None = None

    def report_cursor(self, cursor: Cursor) -> None:
        self._cursor = cursor

    def boundary(self, save: SaveState, *, checkpoint: bool = False, place: Place = "step") -> None:
        if place == "prepare":
            return
        state = self._directory / f"state-{len(self.boundaries)}"
        preview = state.with_suffix(".preview")
        save(state)
        save(preview, preview=True)
        self.boundaries.append(Boundary(place, self._cursor, state, preview))


class FollowingGroup(LocalGroup):
    """The `Group` and `Joining` of a newcomer, which trains on alone once it has the state.

    Args:
        recording: The members' run.
        first: The index of the boundary of the first preview.
        interval: The seconds between two of the members' boundaries.

    Attributes:
        now: The time. A script adds to it what its own work takes.
        admitted: The index of the boundary at which the newcomer has got the state, once it has.
        said: What it has told the user.
    """

    def __init__(self, recording: RecordingGroup, first: int, interval: float = 8.0) -> None:
        self.settings = recording.settings
        self.must_wait_for_epoch = False
        self.now = first * interval
        self.admitted: int | None = None
        self.said: list[str] = []
        self._boundaries = recording.boundaries
        self._interval = interval
        self._fetched_at = self.now

    @contextlib.contextmanager
    def virtual_time(self) -> Iterator[None]:
        """Make the newcomer read `now` as the time."""
        clock = SimpleNamespace(monotonic=lambda: self.now)
        with mock.patch("nodes.frameworks.loop.newcomer.time", clock):
            yield

    @property
    def _index(self) -> int:
        return int(self.now / self._interval)

    def _current(self) -> Boundary:
        if self._index >= len(self._boundaries):
            raise RunEnded("the run has ended without the newcomer", status="done")
        return self._boundaries[self._index]

    def _next(self) -> Boundary:
        self.now = (self._index + 1) * self._interval
        return self._current()

    def join(self, description: object) -> Path:
        self.joining = self
        self._fetched_at = self.now
        return self._current().preview

    @property
    def cursor(self) -> Cursor | None:
        cursor = self._current().cursor
        return cursor and cursor._replace(steps_per_second=1 / self._interval)

    @property
    def preview_age(self) -> float:
        return self.now - self._fetched_at

    def fetch_preview(self) -> Path:
        self._next()
        return self.join(None)

    def await_state(self, readiness: Readiness, known: Cursor | None) -> Path | None:
        boundary = self._next()
        if readiness not in ("step", boundary.place):
            return None
        self.joining = None
        self.admitted = self._index
        return boundary.state

    def report_lag(self, reason: str) -> None:
        self.said.append(reason)

    def start_again(self, reason: str, *, waits_for_epoch: bool) -> NoReturn:
        self.said.append(reason)
        self.must_wait_for_epoch = waits_for_epoch
        super().start_again(reason, waits_for_epoch=waits_for_epoch)


def results_of_newcomers[T](directory: Path, execute: Callable[[Any], T]) -> tuple[T, list[T]]:
    """Return the result of ``execute(group)`` in an undisturbed worker, and its results in newcomers.

    One newcomer gets its preview at the second boundary, and waits for the start of an epoch, if there
    is one. The other gets it two boundaries before the last, so that it must join within that loop.
    """
    recording = RecordingGroup(directory)
    results = []
    with _sharing_sources():
        expected = execute(recording)
        waiting = FollowingGroup(recording, 1)
        waiting.must_wait_for_epoch = True
        for group in (waiting, FollowingGroup(recording, max(len(recording.boundaries) - 3, 0))):
            with group.virtual_time(), contextlib.suppress(RunEnded):
                results.append(execute(group))
    assert results
    return expected, results


def _sharing_sources() -> contextlib.AbstractContextManager[object]:
    """Give a newcomer the data's own state at the start of its first pass, as a live member would."""
    states: dict[Position, Any] = {}
    original = DataReader.open

    def open_data(reader: DataReader, loop: Loop, data: Any, source: Any) -> Any:
        if not (loop.index or isinstance(data, range)):
            source = source or reader._new_source(loop, data)
            if loop.position not in states:
                states[loop.position] = source.state()
            elif loop.position[::2] not in reader._opened:
                list(source.seek(states[loop.position]))
        return original(reader, loop, data, source)

    return mock.patch.object(DataReader, "open", open_data)


def long_except(short: str, names: Iterable[str]) -> list[Any]:
    """Return the parameters of a test, which is marked as long for all but one of them."""
    return [pytest.param(name, marks=() if name == short else pytest.mark.long) for name in names]
