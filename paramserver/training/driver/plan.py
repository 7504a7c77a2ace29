"""Everything the driver knows about a run before it starts or resumes."""

from __future__ import annotations

import re
import secrets
import shlex
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Self

from paramserver.base import Floats
from paramserver.checkpoint import (
    Checkpoint,
    MappedRows,
    RunLog,
    has_checkpoints,
    run_location,
)
from paramserver.config import RunSpec, ScriptRunSpec, TableRunSpec, TableSpec
from paramserver.errors import BadCheckpoint
from paramserver.training.task import BaseTask, MemberTask, Task

if TYPE_CHECKING:
    from paramserver.checkpoint import OptimizerState
    from paramserver.training.copies.keeper import DriverSite


MUTABLE_ON_RESUME = (
    *("staleness", "local_optimizer", "epochs", "untrained_loss", "early_stopping"),
    *("workers", "min_workers", "min_shards", "timeout", "recovery_timeout", "recipe"),
    *("elastic_microbatches", "max_workers", "pause_timeout", "tenure", "takes_local_steps"),
    *("was_approximate", "compression"),
    "waits_for_main",
    "lossless_compression",
    "min_in_use",
    "progress_timeout",
)
"""Fields of a specification that a resumed run takes from its task instead of from its checkpoint."""


@dataclass(frozen=True, slots=True)
class Resume:
    """A checkpoint to resume from, and what the resumed run does differently.

    Attributes:
        checkpoint: The checkpoint.
        batch_size: The minibatch size to continue with; None for the checkpoint's.
        overrides: Settings that differ from the checkpoint's, as ``key=value`` for ``--set``.
    """

    checkpoint: Checkpoint
    batch_size: int | None = None
    overrides: tuple[str, ...] = ()

    def fall_back(self, damage: BadCheckpoint) -> Resume:
        """Return a `Resume` from the previous valid checkpoint, because this one has ``damage``.

        The call blocks, and raises the same errors as `Checkpoint.previous`.
        """
        return self.from_older(self.checkpoint.previous(damage))

    def verified(self) -> Resume:
        """Verify the checkpoint's files, and return a `Resume` whose checkpoint is intact.

        If this checkpoint is damaged, older ones are tried in turn. The call blocks.
        """
        try:
            self.checkpoint.verify()
        except BadCheckpoint as error:
            return self.fall_back(error).verified()
        return self

    def from_older(self, older: Checkpoint) -> Resume:
        """Return a `Resume` from the checkpoint ``older`` that keeps this one's settings.

        The learning rate and the batch size may have changed since ``older``, and a fallback must not
        undo that.
        """
        newer = self.checkpoint
        batch_size = self.batch_size or int(newer.run["batch_size"])
        run = {**older.run, "batch_size": batch_size}
        if "learning_rate" in run:  # a script keeps its rate in its own state
            run["learning_rate"] = newer.run["learning_rate"]
        return Resume(replace(older, run=run, home=newer.home), batch_size, self.overrides)


@dataclass(frozen=True, slots=True)
class BasePlan[S: RunSpec](ABC):
    """A task, and how to start and checkpoint the run that trains it.

    Every plan is a `Plan` or a `ScriptPlan`.

    Attributes:
        task: What to train.
        run: The run's name.
        checkpoint_interval: Seconds between periodic checkpoints.
        adapts_interval: True if that interval grows when a checkpoint stalls training for long.
        keep_checkpoints: Number of checkpoints to retain.
        resume: The checkpoint to resume from, if any.
        cluster_options: Command-line options that a resume command needs to reach the cluster.
        log: Where the checkpoints go. By default, the driver puts them in the run's directory.
        url: Where the run's directory is uploaded to, if anywhere.
        upload: If ``url`` is set, a blocking function that uploads the files that a checkpoint needs.
        pause_timeout: See `RunSpec.pause_timeout`.
        tenure: See `RunSpec.tenure`. If it is above 0, the driver continues the attempt that is still
            in the cluster, if it can. The driver's caller must then `withdraw` the run once the model
            is stored.
        site: What the driver's caller knows about the run's machines, beyond their addresses.
    """

    task: BaseTask[S]
    run: str
    checkpoint_interval: float
    keep_checkpoints: int
    resume: Resume | None = None
    cluster_options: tuple[str, ...] = ()
    log: RunLog | None = None
    url: str | None = None
    upload: Callable[[], None] | None = None
    pause_timeout: float | None = None
    adapts_interval: bool = False
    tenure: int = 0
    site: DriverSite | None = None

    @property
    @abstractmethod
    def renews_restarts(self) -> bool:
        """True if only the restarts since the newest checkpoint count against the run's limit."""

    def restarted(self, resume: Resume | None) -> Self:
        """Return the plan of the run's next attempt, which starts over without ``resume``."""
        return replace(self, resume=resume)

    def spec(
        self,
        *,
        workers: int,
        min_workers: int,
        min_shards: int,
        max_workers: int | None = None,
        microbatches: int | None = None,
    ) -> S:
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
            microbatches = self.resume.checkpoint.spec.microbatches
        peers = {"workers": workers, "min_workers": min_workers, "min_shards": min_shards}
        spec = self._new_spec(workers, microbatches)
        driving = {"pause_timeout": self.pause_timeout, "tenure": self.tenure}
        spec = spec.model_copy(update={**peers, **driving, "max_workers": max_workers})
        if self.resume is None:
            return spec
        old = self._saved_spec(self.resume)
        return old.model_copy(
            update={
                **{key: value for key, value in spec if key in MUTABLE_ON_RESUME},
                "table": _with_optimizers(self.resume.checkpoint, spec.table),
                "attempt": old.attempt + 1,
                "resumed": True,
                "driver": None,
            }
        )

    def _new_spec(self, workers: int, microbatches: int | None) -> S:
        """Return the specification that the run would have without a checkpoint."""
        return self.task.spec(self.run, workers, microbatches)

    @abstractmethod
    def _saved_spec(self, resume: Resume) -> S:
        """Return a checkpoint's specification, or raise `BadCheckpoint` if it has the wrong kind."""

    def latest_resume(self) -> Resume | None:
        """Return the checkpoint for a restart of the run, or None if it has none. Blocks.

        Until a resumed run has written a checkpoint, the result is the checkpoint that it resumed from,
        even if the log has newer checkpoints of an abandoned attempt.

        Raises:
            BadCheckpoint: All checkpoints are damaged.
        """
        if self.log is None or (self.resume is not None and self.log.newest is None):
            return self.resume
        checkpoint = self.log.latest(self.resume.checkpoint if self.resume else None)
        if checkpoint and self.resume and checkpoint.manifest.owner != self.log.owner:
            return self.resume.from_older(checkpoint)
        return Resume(checkpoint) if checkpoint is not None else self.resume

    def resume_command(self, output: Path, *options: str) -> str | None:
        """Return the shell command that resumes the run in ``output``; None without a checkpoint.

        Until this attempt has written a checkpoint, the command repeats the attempt's overrides.
        ``options`` are appended and take precedence.
        """
        has_written = self.log is not None and self.log.newest is not None
        location = ["--resume", self.url or str(output)]
        overrides = tuple[str, ...]()
        if self.resume is not None and not has_written:
            checkpoint = self.resume.checkpoint
            overrides = self.resume.overrides
            source = run_location(checkpoint.directory)
            location = ["--resume", str(checkpoint.directory if checkpoint.is_named else source)]
            location += ["--output", str(self.url)] if self.url not in (None, str(source)) else []
        elif not has_written and not has_checkpoints(output):
            return None
        command = [*location, *self.cluster_options]
        given = {option.partition("=")[0] for option in options}
        for override in overrides:
            command += ["--set", override] if override.partition("=")[0] not in given else []
        return shlex.join(self._command([*command, *options]))

    @abstractmethod
    def _command(self, options: list[str]) -> list[str]:
        """Return the command line that starts this kind of run with ``options``."""


@dataclass(frozen=True, slots=True)
class Plan[T: Task](BasePlan[TableRunSpec]):
    """The plan of a run whose weights are in a table. It also has the attributes of `BasePlan`.

    Attributes:
        weights: Initial weights of a new run, shape [table size]; None lets a worker create them.
        rows: If ``weights`` is given, the initial rows of each sparse table. Rows whose dimension
            differs from the table's are ignored.
        state: If ``weights`` is given, the state that the run takes over from an earlier run.
        restores_best: True if the run's result depends on the file of its best model.
        model_info: Returns the content of each checkpoint's `MODEL_INFO_FILE`, if the task needs one.
    """

    task: T
    weights: Floats | None = None
    rows: Mapping[str, MappedRows] = field(default_factory=dict)
    state: OptimizerState | None = None
    restores_best: bool = False
    model_info: Callable[[], bytes] | None = None

    @property
    def renews_restarts(self) -> bool:
        """False, because the limit applies to the whole run."""
        return False

    def restarted(self, resume: Resume | None) -> Self:
        """Return the plan of the next attempt, in which a checkpoint replaces the initial weights."""
        return replace(self, resume=resume, weights=None if resume else self.weights)

    def _new_spec(self, workers: int, microbatches: int | None) -> TableRunSpec:
        spec = self.task.spec(self.run, workers, microbatches)
        if self.weights is None:
            return spec
        table = spec.table if self.state is None else self.state.continued(spec.table)
        return spec.model_copy(update={"resumed": True, "warm_start": True, "table": table})

    def _saved_spec(self, resume: Resume) -> TableRunSpec:
        spec = resume.checkpoint.spec_as(TableRunSpec)
        batch_size = resume.batch_size or int(resume.checkpoint.run["batch_size"])
        return spec.model_copy(update={"batch_size": batch_size})

    def _command(self, options: list[str]) -> list[str]:
        return ["paramserver", "train", *options]


@dataclass(frozen=True, slots=True)
class ScriptPlan(BasePlan[ScriptRunSpec]):
    """The plan of a script's run. It also has the attributes of `BasePlan`.

    Attributes:
        script: The path and arguments of the script, as its user gave them.
    """

    task: MemberTask
    script: tuple[str, ...] = ()

    @property
    def renews_restarts(self) -> bool:
        """True, because a script restarts whenever its only worker dies."""
        return True

    def _saved_spec(self, resume: Resume) -> ScriptRunSpec:
        return resume.checkpoint.spec_as(ScriptRunSpec)

    def _command(self, options: list[str]) -> list[str]:
        return ["paramserver", "run", *options, *self.script]


def _with_optimizers(checkpoint: Checkpoint, new: TableSpec | None) -> TableSpec | None:
    """Return a checkpoint's table with the hyperparameters of the resumed run.

    Raises:
        BadCheckpoint: The saved rows do not fit the new table.
    """

    def layout(table: TableSpec | None) -> object:
        if table is None:
            return []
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
    if old is None or new is None:
        return None
    rows = {
        name: one.model_copy(update=old.rows[name].model_dump(include={"seed", "initial_step"}))
        for name, one in new.rows.items()
    }
    optimizer = new.optimizer.model_copy(update={"initial_step": old.optimizer.initial_step})
    return old.model_copy(update={"optimizer": optimizer, "rows": rows})


def new_run_name(prefix: str) -> str:
    """Return a unique run name: the sanitized ``prefix``, the local time and four random hex digits."""
    prefix = re.sub(r"[^A-Za-z0-9._-]", "-", prefix)[:64].lstrip(".") or "run"
    return f"{prefix}-{time.strftime('%Y%m%d-%H%M%S')}-{secrets.token_hex(2)}"
