"""The progress of a run, and its parts as text."""

from __future__ import annotations

import os
import sys
from typing import NamedTuple

from paramserver.base.wording import pluralize
from paramserver.training.result import Result
from paramserver.wire.messages.run_document import RunDocument

State = RunDocument
"""A run's state; see `paramserver.scheduler.report.describe`."""


class Progress:
    """Shows nothing of a run; its subclasses show it.

    Open it as a context manager for as long as the run is shown.
    """

    def __enter__(self) -> Progress:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __call__(self, state: State) -> None:
        """Take a run's state; see `paramserver.scheduler.report.describe`."""

    def end(self, result: Result) -> None:
        """Take how the run ended."""

    def close(self) -> None:
        """Leave the terminal as it should be, whatever else is still open."""


def in_foreground() -> bool:
    """Return True if this process is in the terminal's foreground: a background job draws nothing."""
    try:
        return os.tcgetpgrp(sys.stderr.fileno()) == os.getpgrp()
    except (OSError, ValueError):
        return True  # not this session's terminal, so it has no jobs there


def in_terminal() -> bool:
    """Return True if a person reads all that this process prints, and can end it by Ctrl-C."""
    streams = (sys.stdout, sys.stderr)
    return all(one is not None and one.isatty() for one in streams) and in_foreground()


class WorkerNews(NamedTuple):
    """A worker was "lost" or is "late", with the reason, or it is "back" and has none."""

    kind: str
    name: str
    reason: str | None

    def __str__(self) -> str:
        if self.reason is None:
            return f"{self.name} is {self.kind}"
        return f"{self.kind} {self.name}: {self.reason}"


class WorkerWatch:
    """Remembers which workers were reported as lost, late or back."""

    def __init__(self) -> None:
        self._lost: dict[str, str] = {}
        self._back: dict[str, str] = {}
        self._late: set[str] = set()

    def news(self, state: State) -> list[WorkerNews]:
        """Return what became of workers since this was last asked."""
        late, back = state["late"], state["back"]
        lost = {**back, **state["dropped"]}
        again = self._back.keys() & state["dropped"].keys()  # maybe for the same reason as before
        found = [
            WorkerNews("lost", name, reason)
            for name, reason in lost.items()
            if name in again or self._lost.get(name) != reason
        ]
        found += [WorkerNews("late", name, late[name]) for name in late.keys() - self._late]
        returned = dict(back.items() - self._back.items()).keys() | (self._late - late.keys())
        found += [WorkerNews("back", name, None) for name in returned - state["dropped"].keys()]
        self._lost, self._back, self._late = lost, dict(back), set(late)
        return sorted(found, key=lambda one: one.name)


def trains(state: State) -> bool:
    """Return True if a run is in its epochs: training, or validating between them."""
    return state["phase"] in ("train", "validate")


def waiting(state: State) -> str | None:
    """Return the activity of a run that does not train now, None for one that trains."""
    texts = {
        "initialize": "making the initial weights"
        if state["attempt"] == 1
        else "setting the weights back",
        "evaluate": "evaluating on the test data",
        "finished": "keeping the model" if state["status"] != "failed" else None,
    }
    return texts.get(state["phase"])


def number(value: float | None) -> str:
    """Return a loss or an accuracy as text."""
    return f"{value:.4f}" if value is not None else "none"


def workers(state: State) -> str:
    """Return how many workers there are, as text."""
    return pluralize(len(state["workers"]), "worker")


def epoch(state: State) -> str:
    """Return the epoch under way of all epochs, and which layer is pretrained in it, as text."""
    wanted, layer = state["total_epochs"], state.get("pretraining")
    found = f"epoch {min(state['epochs'] + 1, wanted)}/{wanted}"
    return found if layer is None else f"{found}, pretraining {layer}"


def format_metrics(state: State) -> list[str]:
    """Return each current training metric of a run as "name value", the loss first."""
    labels = {"loss": "reconstruction error"} if state["pretraining"] is not None else {}
    return [f"{labels.get(name, name)} {value:.4f}" for name, value in state["metrics"].items()]
