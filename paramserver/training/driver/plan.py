"""Everything the driver knows about a run before it starts or resumes."""

from __future__ import annotations

import re
import secrets
import shlex
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Generic, TypeVar

from paramserver.base import Floats, aligned
from paramserver.checkpoint import (
    CHECKPOINTS_DIR,
    MODEL_FILE,
    Checkpoint,
    MappedRows,
    RowSource,
    StoredSlices,
    TableState,
    list_checkpoints,
    next_attempt,
)
from paramserver.config import RunSpec, TableSpec
from paramserver.errors import BadCheckpoint
from paramserver.training.task import Task

T = TypeVar("T", bound=Task, covariant=True)

MUTABLE_ON_RESUME = (
    *("staleness", "local_optimizer", "pull_every", "epochs", "untrained_loss", "early_stopping"),
    *("workers", "min_workers", "min_shards", "timeout", "recovery_timeout", "recipe"),
    *("elastic_microbatches", "max_steps", "max_workers", "pause_timeout", "tenure", "diloco"),
)
"""Fields of `RunSpec` that a resumed run takes from its task instead of from its checkpoint."""


@dataclass(frozen=True, slots=True)
class Resume:
    """A checkpoint that is ready to be restored.

    Attributes:
        checkpoint: The checkpoint on disk.
        table: Its weights and optimizer state, in memory or in the storage.
        attempt: The number of the attempt that resumes from it.
        batch_size: The minibatch size to continue with.
        overrides: Settings that differ from the checkpoint's, as ``key=value`` for ``--set``.
        rows: Its rows, which are mapped, not loaded.
    """

    checkpoint: Checkpoint
    table: TableState | StoredSlices
    attempt: int
    batch_size: int
    overrides: tuple[str, ...] = ()
    rows: Sequence[RowSource] = ()

    @classmethod
    def load(cls, checkpoint: Checkpoint, task: Task, output: Path) -> Resume:
        """Load a checkpoint for an attempt numbered above all attempts in the directory ``output``.

        Raises:
            BadCheckpoint: Its model file is corrupt or does not match ``task``.
        """
        attempt = next_attempt(output / CHECKPOINTS_DIR, checkpoint)
        if checkpoint.stored is not None:
            return cls(checkpoint, checkpoint.stored, attempt, int(checkpoint.run["batch_size"]))
        weights = aligned(checkpoint.spec.table.size)
        weights[:] = task.load(checkpoint.directory / MODEL_FILE)
        table = TableState(weights, checkpoint.states(), checkpoint.versions)
        batch_size = int(checkpoint.run["batch_size"])
        return cls(checkpoint, table, attempt, batch_size, rows=checkpoint.rows())


@dataclass(frozen=True, slots=True)
class Plan(Generic[T]):
    """A task, and how to start and checkpoint the run that trains it.

    Attributes:
        task: What to train.
        run: The run's name.
        checkpoint_interval: Seconds between periodic checkpoints.
        keep_checkpoints: Number of checkpoints to retain.
        resume: The checkpoint to resume from, if any.
        weights: Initial weights of a new run, shape [table size]; None lets a worker create them.
        rows: With ``weights``, the initial rows by sparse table. Those of another dimension are
            ignored.
        cluster_options: Command-line options that a resume command needs to reach the cluster.
        url: Where the run's directory is uploaded to, if anywhere.
        script: The path and arguments of the run's script, as its user gave them; empty for a recipe.
        pause_timeout: See `RunSpec.pause_timeout`.
        tenure: See `RunSpec.tenure`. Above 0, the driver continues the cluster's attempt if it can, and
            leaves it to its caller to `withdraw` the run once the model is safe.
        restores_best: True if the run's result depends on the file of its best model.
        model_info: Returns the `MODEL_INFO_FILE` of a checkpoint that has no model file.
        inheritable: Returns the names of the checkpoints that a driver who takes the run over may
            resume from. Their slices stay in the storage.
    """

    task: T
    run: str
    checkpoint_interval: float
    keep_checkpoints: int
    resume: Resume | None = None
    weights: Floats | None = None
    rows: Mapping[str, MappedRows] = field(default_factory=dict)
    cluster_options: tuple[str, ...] = ()
    url: str | None = None
    script: tuple[str, ...] = ()
    pause_timeout: float | None = None
    tenure: int = 0
    restores_best: bool = False
    model_info: Callable[[], bytes] = lambda: b"{}"
    inheritable: Callable[[], Iterable[str]] = tuple

    def spec(
        self,
        *,
        workers: int,
        min_workers: int,
        min_shards: int,
        max_workers: int | None = None,
        microbatches: int | None = None,
    ) -> RunSpec:
        """Return the specification to submit to the cluster.

        A resumed run keeps its checkpoint's seed, data, table layout and microbatches.

        Args:
            workers: Number of workers available now.
            min_workers: Number of workers to wait for before starting.
            min_shards: Number of shards to wait for before starting.
            max_workers: Largest number of workers to use; None for no limit.
            microbatches: Microbatches per step of an earlier attempt, if there was one.
        """
        if self.resume is not None:
            microbatches = self.resume.checkpoint.spec.table.microbatches
        peers = {"workers": workers, "min_workers": min_workers, "min_shards": min_shards}
        spec = self.task.spec(self.run, workers, microbatches)
        driving = {"pause_timeout": self.pause_timeout, "tenure": self.tenure}
        start = {"max_workers": max_workers, "resumed": self.weights is not None}
        spec = spec.model_copy(update={**peers, **driving, **start})
        if self.resume is None:
            return spec
        old = self.resume.checkpoint.spec
        return old.model_copy(
            update={
                **{key: getattr(spec, key) for key in MUTABLE_ON_RESUME},
                "table": _with_optimizers(self.resume.checkpoint, spec.table),
                "batch_size": self.resume.batch_size,
                "attempt": self.resume.attempt,
                "resumed": True,
                "driver": None,
            }
        )

    def resume_command(self, output: Path, *options: str) -> str | None:
        """Return the shell command that resumes the run in ``output``; None without a checkpoint.

        Until this attempt has written a checkpoint, the command repeats the attempt's overrides.
        ``options`` are appended and take precedence.
        """
        saved, resume = list_checkpoints(output / CHECKPOINTS_DIR), self.resume
        source, overrides = output, tuple[str, ...]()
        if resume is not None and not list_checkpoints(output / CHECKPOINTS_DIR, resume.attempt):
            overrides = resume.overrides
            if not saved or saved[0].name != resume.checkpoint.directory.name:
                source = resume.checkpoint.directory
        elif not saved:
            return None
        location = ["--resume", str(source)]
        if self.url is not None:
            location = (
                ["--resume", self.url] if source == output else [*location, "--output", self.url]
            )
        verb = "run" if self.script else "train"
        command = ["paramserver", verb, *location, *self.cluster_options]
        given = {option.partition("=")[0] for option in options}
        for override in overrides:
            command += ["--set", override] if override.partition("=")[0] not in given else []
        return shlex.join([*command, *options, *self.script])


def _with_optimizers(checkpoint: Checkpoint, new: TableSpec) -> TableSpec:
    """Return a checkpoint's table with the hyperparameters of the resumed run.

    Raises:
        BadCheckpoint: The saved rows do not fit the new table.
    """

    def layout(table: TableSpec) -> object:
        return [
            (name, rows.dim, rows.optimizer.name, rows.admit_after > 1, rows.expire_after is None)
            for name, rows in table.sparse_tables
        ]

    old = checkpoint.spec.table
    if layout(old) != layout(new):
        raise BadCheckpoint(
            f"checkpoint {checkpoint.directory}: its sparse tables have other names, dimensions or "
            "optimizers, or differ in admission or expiry: resume with the same, or start a new run"
        )
    rows = {n: one.model_copy(update={"seed": old.rows[n].seed}) for n, one in new.rows.items()}
    return old.model_copy(update={"optimizer": new.optimizer, "rows": rows})


def needs_storage(checkpoint: Checkpoint) -> BadCheckpoint:
    """Return the error for resuming from stored slices on a cluster that has no storage."""
    return BadCheckpoint(
        f"checkpoint {checkpoint.directory} has its weights in cluster.storage: resume it with "
        "--join or --zookeeper, on a cluster that has the same storage and name"
    )


def new_run_name(prefix: str) -> str:
    """Return a unique run name: the sanitized ``prefix``, the local time and four random hex digits."""
    prefix = re.sub(r"[^A-Za-z0-9._-]", "-", prefix)[:64].lstrip(".") or "run"
    return f"{prefix}-{time.strftime('%Y%m%d-%H%M%S')}-{secrets.token_hex(2)}"
