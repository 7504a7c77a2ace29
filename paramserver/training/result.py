"""The result of a run."""

from __future__ import annotations

from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from paramserver.base.files import write_atomic
from paramserver.errors import TryAgain
from paramserver.status.document import encode_json
from paramserver.wire.messages.run_document import RunDocument, Validations

RESULT_FILE = "result.json"


@dataclass(slots=True)
class Result:
    """A run's result as ``--json`` prints it; ``accuracy`` and ``test_loss`` are over test data.

    ``metrics`` has the means of all test metrics by name, plus whatever details the task adds.
    ``resume`` is the
    command that goes on with a run that is not done, None if it has no checkpoint. ``model_file`` is
    None if the run left no model; there may be one of an earlier attempt in its folder. ``objective``
    is what a solver has minimized: see `nodes.recipe.config.TrainConfig`.

    ``seconds`` is training only, ``total_seconds`` from the command to its end, ``longest_pause``
    the longest time between two steps of the run. ``replaced_peers`` counts the local peers that died
    during the run and were started again, ``restarts`` how often the run went on by itself after it had
    lost slices. ``settings`` is the recipe with every key.
    ``history`` has a list for each of epoch, step, loss, accuracy, val_loss, val_accuracy and seconds
    (of training until the epoch's end), with one value an epoch.
    """

    run: str
    recipe: str
    status: str = "failed"
    error: str | None = None
    epochs: int = 0
    steps: int = 0
    examples: int = 0
    repeated_examples: int = 0
    seconds: float = 0.0
    total_seconds: float = 0.0
    longest_pause: float = 0.0
    samples_per_second: float = 0.0
    loss: float | None = None
    objective: float | None = None
    test_loss: float | None = None
    accuracy: float | None = None
    metrics: dict[str, Any] = field(default_factory=dict)
    staleness: dict[str, float] = field(
        default_factory=lambda: {"mean": 0.0, "max": 0, "versions_mean": 0.0}
    )
    pushes: dict[str, int] = field(
        default_factory=lambda: {"applied": 0, "duplicate": 0, "refused": 0}
    )
    peers: int = 0
    replaced_peers: int = 0
    restarts: int = 0
    device: str | None = None
    output: str | None = None
    model_file: str | None = None
    checkpoint: str | None = None
    resume: str | None = None
    stopped_because: str | None = None
    validation: Validations | None = None
    history: dict[str, list[Any]] = field(default_factory=dict)
    settings: dict[str, object] | None = None
    exit_code: int = 1

    def update(self, state: RunDocument) -> None:
        """Take over a run's state; see `paramserver.scheduler.report.describe`."""
        for key in (
            "status",
            "error",
            "epochs",
            "steps",
            "examples",
            "repeated_examples",
            "seconds",
            "longest_pause",
            "samples_per_second",
            "loss",
            "pushes",
            "stopped_because",
        ):
            setattr(self, key, state[key])
        self.metrics = dict(state["test_metrics"])
        self.test_loss, self.accuracy = self.metrics.get("loss"), self.metrics.get("accuracy")
        found = state["validation"]
        if found["last"] is not None:
            self.validation = {"last": found["last"], "best": found["best"]}
        devices = {worker["device"] for worker in state["workers"].values()}
        if devices:
            self.device = ", ".join(sorted(devices))
        self.staleness = {key: state["staleness"][key] for key in ("mean", "max", "versions_mean")}
        self.exit_code = 0 if self.status in ("done", "stopped") else state["exit_code"] or 1

    def raise_if_stopped(self) -> None:
        """Raise an error if the run was stopped before its end.

        Raises:
            TryAgain: it was; the text says why, and how to go on.
        """
        if self.status == "stopped":
            way = f"go on with `{self.resume}`" if self.resume else "it has no checkpoint"
            raise TryAgain(f"the run was stopped: {self.stopped_because}; {way}")

    def dump(self) -> dict[str, object]:
        """Return what ``--json`` prints: all but the exit code."""
        values = asdict(self)
        del values["exit_code"]
        return values

    def to_json(self) -> str:
        """Return the result as one line of JSON; numbers that are not finite are null."""
        return encode_json(self.dump()).decode()

    def write(self) -> None:
        """Write ``result.json`` into the run's folder, if it has one.

        If there is one, it is an earlier attempt's, and this one never began: it stays.
        """
        if self.output is not None and not (Path(self.output) / RESULT_FILE).exists():
            write_atomic(Path(self.output) / RESULT_FILE, self.to_json().encode() + b"\n")
