"""The result of a run."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Self

from paramserver.base import PRIVATE, encode_json, migrated, write_atomic
from paramserver.checkpoint import ObjectUrl, parse_location
from paramserver.errors import NotReady, ParamserverError, TryAgain, error_class
from paramserver.migrations import migrate_result
from paramserver.scheduler import (
    Gap,
    RunDocument,
    SpeedDocument,
    StalenessDocument,
    TimeBreakdownDocument,
    Validations,
    workers_in_use,
)
from paramserver.training.result_file import RESULT_FILE
from paramserver_kernels.errors import KernelError


@dataclass(slots=True)
class Result:
    """The outcome of a run, as printed by ``--json`` and saved in ``result.json``.

    Attributes:
        run: Name of the run.
        recipe: Name of its recipe.
        status: "done", "stopped" or "failed"; "detached" if it may go on without this command.
        error: Why the run failed, or None.
        cause: The name of that error's class in `paramserver.errors`, such as "Diverged" or
            "NoWorkers"; None unless the run failed. Unlike the text, it is stable across releases.
        epochs: Completed epochs.
        steps: Updates applied to the weights.
        examples: Examples trained.
        repeated_examples: Examples that SSP or ASP may have trained twice after a failure.
        seconds: Training time, excluding startup, validation and evaluation.
        total_seconds: Wall-clock time of the whole command, or since a detached run was submitted.
        longest_pause: Longest time between two steps, in seconds.
        samples_per_second: Mean training throughput.
        time_breakdown: Seconds of ``compute``, ``network`` and ``waiting`` in the last attempt, in
            ``total`` and for each of the ``workers``; None if the run never started.
        speed: What each of the ``hosts`` added, the ``limit`` of a step, and the ``advice`` that would
            help most. It is None for a short run, a single worker, and modes other than plain BSP.
        spares: The reason for each worker that was a spare at the end, by name.
        approximation: If the run uses compression or a script's local steps, one line that says which
            guarantee it gives up.
        loss: Training loss of the last epoch.
        objective: Final objective value of a full-batch solver, or None.
        test_loss: Loss on the test data, or None without test data.
        accuracy: Accuracy on the test data, or None if the task does not report one.
        metrics: All test metrics by name, plus the task's details, such as a confusion matrix.
        staleness: The ``mean`` number of pushes between a pull and its push. In SSP, also the
            ``bound`` on a worker's lead over the slowest one, and the ``max_lead`` that was reached.
        drift: In SSP, in ASP and with a script's local steps, how far a worker was from the others in
            its last cycle, as a part of the norm of the weights, and at most 1. Otherwise None.
        rate_factor: The number by which that worker multiplied its learning rate, or None.
        pushes: Number of pushes that were ``applied``, ``duplicate`` or ``rejected``.
        peers: Number of peers in the cluster.
        replaced_peers: Local peers that died during the run and were restarted.
        restarts: Automatic restarts from a checkpoint, as after the loss of a slice's last replica or
            of all workers of a script.
        main_gaps: The steps in which a script's code under ``is_main`` may not have completed,
            because the main worker was lost. Each entry has the first and the last step of a range.
            Steps count from 0, and code between two steps belongs to the later one.
        interrupted_files: The files that a lost main worker was saving, had open in its working copy,
            or had not finished returning. A log may lack its last seconds, and another file all
            that it wrote.
        not_bit_identical: What has happened in a script's run that makes it differ from other runs
            even with fixed microbatches, such as a resynchronization of its workers.
        warnings: The first of each kind of warning about a script, such as why its result may differ
            from that of one process. That includes the warnings from before a resume.
        turned_away: The reason for each of a script's workers that was turned away, by name. That
            includes the workers from before a resume.
        missed_steps: About how many steps a script's run has taken without each worker that it had
            lost, by name. A resume counts anew.
        idle_gpus: Describes each of a script's workers that had a GPU but computed on its CPU, by name.
        device: Names of the workers' devices.
        output: The run directory, or its URL in an object store.
        model_file: Path of the saved model, or None. The run directory may still contain the
            model of an earlier attempt.
        rows: The number of rows in each sparse table of that model; empty for a dense model.
        checkpoint: Directory of the final checkpoint, or None.
        resume: Command that resumes an unfinished run, or None without a checkpoint.
        stopped_because: Why training ended before the last epoch, or None.
        validation: The ``last`` and the ``best`` validation, or None without validation.
        restored_epoch: The epoch whose weights the model and the test metrics are from, if the
            best weights were restored; None if they are from the last weights.
        history: Per-epoch columns: ``epoch``, ``step``, ``seconds``, each training metric such
            as ``loss``, and each validation metric with the prefix ``val_``.
        settings: The recipe with all defaults filled in.
        exit_code: Exit code of the command; not part of the JSON output.
    """

    run: str
    recipe: str
    status: str = "failed"
    error: str | None = None
    cause: str | None = None
    epochs: int = 0
    steps: int = 0
    examples: int = 0
    repeated_examples: int = 0
    seconds: float = 0.0
    total_seconds: float = 0.0
    longest_pause: float = 0.0
    samples_per_second: float = 0.0
    time_breakdown: TimeBreakdownDocument | None = None
    speed: SpeedDocument | None = None
    spares: dict[str, str] = field(default_factory=dict)
    approximation: str | None = None
    loss: float | None = None
    objective: float | None = None
    test_loss: float | None = None
    accuracy: float | None = None
    metrics: dict[str, Any] = field(default_factory=dict)
    staleness: StalenessDocument = field(
        default_factory=lambda: StalenessDocument(mean=0.0, bound=None, max_lead=0)
    )
    drift: float | None = None
    rate_factor: float | None = None
    pushes: dict[str, int] = field(
        default_factory=lambda: {"applied": 0, "duplicate": 0, "rejected": 0}
    )
    peers: int = 0
    replaced_peers: int = 0
    restarts: int = 0
    main_gaps: list[Gap] = field(default_factory=list)
    interrupted_files: list[str] = field(default_factory=list)
    not_bit_identical: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    turned_away: dict[str, str] = field(default_factory=dict)
    missed_steps: dict[str, int] = field(default_factory=dict)
    idle_gpus: dict[str, str] = field(default_factory=dict)
    device: str | None = None
    output: str | None = None
    model_file: str | None = None
    rows: dict[str, int] = field(default_factory=dict)
    checkpoint: str | None = None
    resume: str | None = None
    stopped_because: str | None = None
    validation: Validations | None = None
    restored_epoch: int | None = None
    history: dict[str, list[Any]] = field(default_factory=dict)
    settings: dict[str, object] | None = None
    exit_code: int = 1

    @classmethod
    def from_json(cls, content: bytes) -> Self:
        """Return the result that `to_json` has written, or raise ValueError or TypeError."""
        return cls(**migrated(json.loads(content), migrate_result))

    @property
    def test_metrics(self) -> dict[str, float]:
        """The test metrics that are single numbers."""
        return {name: value for name, value in self.metrics.items() if isinstance(value, float)}

    def update(self, run: RunDocument) -> None:
        """Copy the current status of `run` into this result."""
        for key in (
            *("status", "error", "cause", "stopped_because", "epochs", "steps", "examples", "loss"),
            *("repeated_examples", "seconds", "longest_pause", "samples_per_second", "pushes"),
            *("drift", "rate_factor"),
        ):
            setattr(self, key, run[key])
        self.main_gaps = [(first, last) for first, last in run["main_gaps"]]
        self.not_bit_identical = list(run["not_bit_identical"])
        self.warnings = list(run["warnings"])
        self.turned_away = run["turned_away"] | self.turned_away
        self.time_breakdown = run["time_breakdown"]
        self.speed = run["speed"]
        self.spares = {name: spare["reason"] for name, spare in run["spares"].items()}
        self.metrics = dict(run["test_metrics"])
        self.test_loss = self.metrics.get("loss")
        self.accuracy = self.metrics.get("accuracy")
        validation = run["validation"]
        if validation["last"] is not None:
            self.validation = {"last": validation["last"], "best": validation["best"]}
        devices = {run["workers"][name]["device"] for name in workers_in_use(run)}
        if devices:
            self.device = "; ".join(sorted(devices))  # a name may contain commas
        self.staleness = run["staleness"]
        self.exit_code = 0 if self.status in ("done", "stopped") else run["exit_code"] or 1

    def fail(self, error: Exception) -> None:
        """Record that the run has failed with ``error``."""
        kind: type[ParamserverError] = ParamserverError
        if isinstance(error, ParamserverError):
            kind = type(error)
        elif isinstance(error, KernelError | MemoryError):
            kind = NotReady
        self.status = "failed"
        self.error = str(error) or repr(error)
        self.cause = kind.__name__
        self.exit_code = kind.exit_code

    def failed_with(self, kind: type[ParamserverError]) -> bool:
        """Return True if the run has failed with an error of the class ``kind``, or of a subclass."""
        return self.status == "failed" and issubclass(error_class(self.exit_code, self.cause), kind)

    def raise_if_failed(self) -> None:
        """Raise the error with which the run has failed, if it has.

        Raises:
            ParamserverError: The run has failed. The error has the class that ``cause`` names.
        """
        if self.status == "failed":
            raise error_class(self.exit_code, self.cause)(self.error or "the run failed")

    def raise_if_stopped(self) -> None:
        """Raise an error if the run was stopped before it finished.

        Raises:
            TryAgain: The run was stopped; the message gives the reason and the resume command.
        """
        if self.status == "stopped":
            hint = f"resume with `{self.resume}`" if self.resume else "it has no checkpoint"
            how = f"stopped: {self.stopped_because}" if self.stopped_because else self.error
            raise TryAgain(f"the run was {how or 'stopped'}; {hint}")

    def dump(self) -> dict[str, object]:
        """Return the fields that ``--json`` prints: all except the exit code."""
        values = asdict(self)
        del values["exit_code"]
        return values

    def to_json(self) -> str:
        """Return the result as one line of JSON, with null in place of NaN and infinity."""
        return encode_json(self.dump()).decode()

    def write(self, directory: Path | None = None) -> None:
        """Write ``result.json`` to ``directory``; by default to the run's, if that is local.

        An existing file is kept: it belongs to an earlier attempt, and this attempt never started.
        """
        if directory is None and self.output is not None:
            directory = parse_location(self.output)
        if directory is None or isinstance(directory, ObjectUrl):
            return
        if not (directory / RESULT_FILE).exists():
            write_atomic(directory / RESULT_FILE, self.to_json().encode() + b"\n", mode=PRIVATE)
