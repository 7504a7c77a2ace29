"""What people are told of a run's epochs.

It comes from the run's state: see `paramserver.scheduler.report.describe`.
"""

from __future__ import annotations

from typing import NamedTuple

from paramserver.wire.messages.run_document import RunDocument

PAUSE = 0.5
"""Seconds between two lines about short epochs, if a person waits for them."""
WIDTH = 80
"""The columns of a line, if what must be in it leaves room for the rest."""


class EpochResult(NamedTuple):
    """An epoch that is done; ``step`` and ``seconds`` of training count from the run's start.

    ``metrics`` has the training metrics, and the validation metrics prefixed with ``val_``. If a
    layer was pretrained, ``pretraining`` is its name, and the loss its reconstruction error.
    """

    epoch: int
    step: int
    metrics: dict[str, float]
    seconds: float
    pretraining: str | None = None


def prefixed(metrics: dict[str, float]) -> dict[str, float]:
    """Return validation metrics under the names that a history gives them."""
    return {f"val_{name}": value for name, value in metrics.items()}


class EpochWatch:
    """Remembers which epochs of a run's attempt were reported."""

    def __init__(self) -> None:
        self._attempt: int | None = None
        self._reported = 0

    def news(self, state: RunDocument) -> list[EpochResult]:
        """Return the epochs that ended since this was last asked, each once it is validated."""
        if state["attempt"] != self._attempt:
            self._attempt, self._reported = state["attempt"], 0
        validations = {one["epoch"]: one["metrics"] for one in state["validations"]}
        found = []
        for end in state["epoch_ends"]:
            epoch = end["epoch"]
            if epoch <= self._reported:
                continue
            if state["phase"] == "validate" and not any(known >= epoch for known in validations):
                break
            self._reported = epoch
            metrics = end["metrics"] | prefixed(validations.get(epoch, {}))
            found.append(
                EpochResult(epoch, end["steps"], metrics, end["seconds"], end["pretraining"])
            )
        return found


class EpochLines:
    """One line for each epoch; for short ones the latest every ``pause`` seconds, and the last."""

    def __init__(self, pause: float = PAUSE) -> None:
        self._pause = pause
        self._watch = EpochWatch()
        self._untold: list[EpochResult] = []
        self._told_at: float | None = None
        self._wanted = 0

    def news(self, state: RunDocument, now: float) -> list[str]:
        """Return the lines that are due now, a time in seconds."""
        self._untold += self._watch.news(state)
        self._wanted = state["total_epochs"]
        room = 1 if self._told_at is None else int((now - self._told_at) / self._pause)
        if state["phase"] not in ("train", "validate"):
            room = max(room, 1)
        if not room or not self._untold:
            return []
        due, self._untold, self._told_at = self._untold[-room:], [], now
        return [self._line(one) for one in due]

    def last(self) -> list[str]:
        """Return the line of the last epoch if it was held back; the run is over."""
        return [self._line(one) for one in self._untold[-1:]]

    def _line(self, done: EpochResult) -> str:
        figures = [f"{name} {value:.4f}" for name, value in done.metrics.items()]
        if done.pretraining is not None:
            found = f"pretraining {done.pretraining}: {', '.join(figures)}"
            found = found.replace(": loss ", ": reconstruction error ")
            return f"epoch {done.epoch}/{self._wanted}  {found}  {done.seconds:,.1f} s"
        ends = f"epoch {done.epoch}/{self._wanted}", f"{done.seconds:,.1f} s"
        line = "  ".join([ends[0], f"step {done.step:,}", *figures, ends[1]])
        return line if len(line) <= WIDTH else "  ".join([ends[0], *figures, ends[1]])
