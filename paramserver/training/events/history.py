"""The history of a run: what each of its epochs ended with, in all of its attempts."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from paramserver.status.epochs import EpochResult, EpochWatch, prefixed
from paramserver.training.events.event_log import EVENTS_FILE
from paramserver.training.events.progress import State


class History:
    """All epochs of a run, those of its ``earlier`` attempts first."""

    def __init__(self, earlier: Iterable[EpochResult] = ()) -> None:
        self._epochs = list(earlier)
        self._watch = EpochWatch()

    def __repr__(self) -> str:
        return f"<History of {len(self._epochs)} epochs>"

    def __call__(self, state: State) -> None:
        """Take a run's state; see `paramserver.scheduler.report.describe`."""
        for done in self._watch.news(state):
            while self._epochs and self._epochs[-1].epoch >= done.epoch:
                self._epochs.pop()  # it was trained by an attempt that was given up
            self._epochs.append(done)

    def columns(self) -> dict[str, list[Any]]:
        """Return a list for each field of `EpochResult`, without those that the run does not have."""
        names = dict.fromkeys(["loss", *(name for one in self._epochs for name in one.metrics)])
        columns: dict[str, list[Any]] = {
            name: [one.metrics.get(name) for one in self._epochs] for name in names
        }
        for name in ("epoch", "step", "seconds", "pretraining"):
            values = [getattr(one, name) for one in self._epochs]
            if name != "pretraining" or any(values):
                columns[name] = values
        return columns


def earlier_epochs(folder: Path, done: int) -> list[EpochResult]:
    """Return the first ``done`` epochs of a run from the event log in its folder, if it is there.

    An epoch that was trained by several attempts counts as the last one left it.
    """
    found: dict[int, EpochResult] = {}
    for event in _events(folder / EVENTS_FILE):
        try:
            epoch, kind = event["epoch"], event["kind"]
            if kind == "epoch" and epoch <= done:
                speed = event["samples_per_second"]
                seconds = event["examples"] / speed if speed else 0.0  # both count from the start
                found[epoch] = EpochResult(
                    epoch, event["step"], dict(event["metrics"]), seconds, event.get("pretraining")
                )
            elif kind == "validation" and epoch in found:
                found[epoch].metrics.update(prefixed(dict(event["metrics"])))
        except (KeyError, TypeError, ValueError):
            continue  # a line that a person has changed
    return [found[epoch] for epoch in sorted(found)]


def _events(path: Path) -> Iterator[Mapping[str, Any]]:
    """Yield the events of a log; a line that was cut off is passed over."""
    try:
        with path.open(encoding="utf-8", errors="replace") as file:
            for line in file:
                try:
                    event = json.loads(line)
                except (ValueError, RecursionError):
                    continue
                if isinstance(event, dict):
                    yield event
    except OSError:
        return
