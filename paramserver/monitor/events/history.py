"""The per-epoch history of a run, across all of its attempts."""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter, ValidationError

from paramserver.base import unused_name
from paramserver.scheduler import EpochEnd, ValidationEnd
from paramserver.training import Event, with_validation


class History:
    """An event sink that collects the metrics of every epoch."""

    def __init__(self) -> None:
        self._epochs: dict[int, EpochEnd] = {}
        self._validations: dict[int, dict[str, float]] = {}

    def __call__(self, event: Event) -> None:
        """Record an epoch or a validation; other events are ignored."""
        if event["kind"] == "epoch":
            # A restart from a checkpoint discards the epochs that were trained after it.
            while self._epochs and next(reversed(self._epochs)) >= event["epoch"]:
                self._epochs.popitem()
        self._add(event)

    def _add(self, event: Event) -> None:
        if event["kind"] == "epoch":
            self._epochs[event["epoch"]] = event
            self._validations[event["epoch"]] = {}
        elif event["kind"] == "validation" and event["epoch"] in self._epochs:
            # Later values belong to the steps of the next epoch, as when a solver validates each one.
            for name, value in event["metrics"].items():
                self._validations[event["epoch"]].setdefault(name, value)

    def load(self, path: Path, epochs: int) -> None:
        """Load the first `epochs` epochs of a resumed run from its event log at `path`.

        The last attempt that trained an epoch wins. A missing file and invalid lines are ignored.
        """
        adapter = TypeAdapter[EpochEnd | ValidationEnd](EpochEnd | ValidationEnd)
        with contextlib.suppress(OSError), path.open("rb") as file:
            for line in file:
                with contextlib.suppress(ValidationError):
                    self._add(adapter.validate_json(line))
        self._epochs = {key: self._epochs[key] for key in sorted(self._epochs) if key <= epochs}

    def columns(self) -> dict[str, list[Any]]:
        """Return the history as columns with one value per epoch, None where an epoch has none.

        Returns:
            ``epoch``, ``step``, ``seconds`` (cumulative training time), ``loss``, every other
            training metric, the validation metrics with the prefix ``val_``, and ``pretraining``
            (the layer's name) if any layer was pretrained. A training metric that has the name of
            another column, such as ``step``, gets the prefix ``train/``.
        """
        rows = []
        for end in self._epochs.values():
            row = {"epoch": end["epoch"], "step": end["step"], "seconds": end["seconds"]}
            layer = {"pretraining": end["pretraining"]} if end["pretraining"] else {}
            metrics = with_validation(end, self._validations[end["epoch"]])["metrics"]
            for name in (*row, "pretraining"):
                if name in metrics:
                    metrics[unused_name(f"train/{name}", metrics)] = metrics.pop(name)
            rows.append({**metrics, **row, **layer})
        names = ["epoch", "step", "seconds", "loss", *(name for row in rows for name in row)]
        return {name: [row.get(name) for row in rows] for name in dict.fromkeys(names)}
