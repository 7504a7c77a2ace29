"""Trains one trial of a hyperparameter search, on its own thread and in its own directory."""

from __future__ import annotations

import contextlib
import re
import threading
from collections.abc import Callable, Iterator
from contextvars import copy_context
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from nodes.builtin.data import Dataset
from nodes.builtin.driver.session import TrainingSession
from nodes.builtin.recipe.config import Recipe
from nodes.builtin.search.ranking import scalar_metrics, score_model
from nodes.builtin.search.records import Trial, is_compared
from nodes.run import SessionRun, record_outcome
from paramserver.base import echo, mute_announcements, redirect_echo
from paramserver.checkpoint import (
    BEST_FILE,
    MODEL_FILE,
    Checkpoint,
    has_checkpoints,
    load_latest,
    open_log,
    refuse_remains,
)
from paramserver.errors import (
    BadCheckpoint,
    Diverged,
    ModelTooLarge,
    StorageFailed,
    TryAgain,
)
from paramserver.launch import partition_cores
from paramserver.monitor import ProgressDisplay
from paramserver.operating_system import allowed_cores, pin
from paramserver.scheduler import RunDocument
from paramserver.training import Event, Result, new_run_name, read_validation, set_aside

TRIALS_DIR = "trials"
_MODELS = re.compile(r"\.?(model|best|best-epoch-[0-9.]+)\.safetensors(\.part|\.dense)?")


def trial_directory(search: Path, number: int) -> Path:
    """Return the run directory of a trial."""
    return search / TRIALS_DIR / str(number)


def delete_weights(directory: Path) -> None:
    """Delete the models and checkpoints that a trial has written; all other files stay."""
    with contextlib.suppress(StorageFailed):
        open_log(directory).clear()
    for path in directory.glob("*.safetensors*"):
        if _MODELS.fullmatch(path.name):
            with contextlib.suppress(OSError):
                path.unlink()


def checkpoint_of(directory: Path) -> Checkpoint | None:
    """Return the checkpoint from which a trial continues, or None if it starts from the beginning.

    A trial with weights but no usable checkpoint starts again, so that the search can go on. Its
    directory is renamed first, because the user may be able to repair it.
    """
    try:
        return load_latest(directory)
    except BadCheckpoint as error:
        with contextlib.suppress(BadCheckpoint):
            refuse_remains(directory, foreign=True)
            if not has_checkpoints(directory) and not (directory / MODEL_FILE).exists():
                return None
        renamed = set_aside(directory, f"{directory.name}-damaged")
        echo(f"trial {directory.name} starts again, and its files are now in {renamed} ({error})")
        return None


def place(recipe: Recipe, slot: int, slots: int) -> tuple[Recipe, set[int]]:
    """Assign ports and CPU cores to a trial, so that it does not collide with concurrent trials.

    The trial is number ``slot`` of the ``slots`` that run at once. The result is its adjusted recipe,
    and the cores to which its local peers are pinned, which may be none.
    """
    update: dict[str, Any] = {
        name: section.model_copy(update={"port": section.port + slot})
        for name, section in (("cluster", recipe.cluster), ("status", recipe.status))
        if section.port
    }
    local = recipe.launch.on == "local"
    cores = partition_cores(slots)[slot] if local else set()
    if local and not cores and recipe.device.cores is None:  # more trials than cores
        update["device"] = recipe.device.model_copy(update={"cores": 1})
    return recipe.model_copy(update=update), cores


@contextlib.contextmanager
def _pinned(cores: set[int]) -> Iterator[None]:
    """Limit this thread, and the threads and processes that it starts meanwhile, to some cores."""
    before = allowed_cores()
    pin(0, cores or before)
    try:
        yield
    finally:
        pin(0, before)


@dataclass(eq=False, repr=False)
class Attempt(ProgressDisplay):
    """Trains a trial from its latest checkpoint, or else from the start.

    The callbacks are called on other threads.

    Attributes:
        trial: The trial to train, which has no outcome yet.
        recipe: The trial's recipe.
        directory: The trial's run directory.
        metric: The validation metric that is the trial's score.
        on_score: Called with an epoch and its value of the recipe's `early_stopping.metric`.
        on_message: Called with each message of the running session.
        on_end: Called last, when the peers have been stopped.
        run: The latest status of its run; None until its peers have joined.
        pruned_at: The epoch and the score at which `prune` was called, if it was.
    """

    trial: Trial
    recipe: Recipe
    directory: Path
    metric: str
    on_score: Callable[[Attempt, int, float], None]
    on_message: Callable[[Attempt, str], None]
    on_end: Callable[[Attempt], None]
    run: RunDocument | None = None
    pruned_at: tuple[int, float] | None = None

    def __post_init__(self) -> None:
        trial = self.trial
        recipe = self.recipe
        directory = self.directory
        checkpoint = checkpoint_of(directory)
        name = new_run_name(f"{recipe.name[:48]}-trial{trial.number}")
        self._result = Result(checkpoint.spec.name if checkpoint else name, recipe.name)
        self._session = TrainingSession(self._result, output=directory, checkpoint=checkpoint)
        self._session_run = SessionRun(self._session, self)
        self._cleanup = contextlib.ExitStack()
        self._error: BaseException | None = None
        self._model_score: float | None = None

    @property
    def may_hold_partial_resources(self) -> bool:
        """True while a cluster manager may have started only some of the peers that the run needs."""
        cluster = self.recipe.cluster
        several = cluster.dedicated or cluster.worker_count > 1
        return self.run is None and several and self.recipe.launch.on != "local"

    def start(
        self,
        dataset: Dataset,
        slot: int,
        cores: set[int],
        abortable: contextlib.AbstractContextManager[None],
    ) -> None:
        """Prepare the session, and start its thread.

        Preparing on the caller's thread serializes device probes and connections to a cluster
        manager, and ties a local cluster manager's processes to a thread that outlives the trial.

        Args:
            dataset: The recipe's data.
            slot: The trial's index among the trials that run at the same time.
            cores: The CPU cores for the trial's peers, as returned by `place`.
            abortable: A context manager that is entered around the slow part of the preparation. An
                exception may abort that part at any point.

        Raises:
            ParamserverError: The cluster manager is unreachable or too small.
            KernelError: No device matches.
        """
        with _pinned(cores):
            with contextlib.ExitStack() as stack:
                stack.enter_context(record_outcome(self._result))
                stack.enter_context(self._session)
                with abortable:
                    self._session.prepare(self.recipe, dataset=dataset, slot=slot)
                self._cleanup = stack.pop_all()
            name = self._result.run
            arguments = (self._train, dataset)
            threading.Thread(target=copy_context().run, args=arguments, name=name).start()

    def _train(self, dataset: Dataset) -> None:
        try:
            with (
                redirect_echo(lambda text: self.on_message(self, text)),
                mute_announcements(),
                self._cleanup,
            ):
                self._session_run()
                self._session_run.outcome.result()
            if self._result.status == "done" and self.metric != self.recipe.early_stopping.metric:
                self._model_score = score_model(self.directory, dataset, self.metric)
        except BaseException as error:
            self._error = error
        self.on_end(self)

    def __call__(self, event: Event) -> None:
        """Handle an event of the run: note the run's name, or pass a validation score to `on_score`."""
        if event["kind"] == "progress":
            self.run = event["run"]
        elif event["kind"] == "validation" and is_compared(event["epoch"]):
            score = event["metrics"].get(self.recipe.early_stopping.metric)
            if score is not None:
                self.on_score(self, event["epoch"], score)

    def prune(self, epoch: int, score: float) -> None:
        """Stop this trial permanently, because its ``score`` after ``epoch`` is too poor."""
        self.pruned_at = epoch, score
        self.stop("pruned")

    def stop(self, reason: str) -> None:
        """Stop the run: gracefully on the first call, immediately on the second."""
        self._session_run.request_stop(reason)

    def outcome(self) -> Trial:
        """Return the trial with its outcome, after the attempt has ended.

        Raises:
            TryAgain: The attempt was stopped or lost its peers, so the trial has no outcome yet.
            ParamserverError: The attempt failed for a reason that would affect other trials too.
        """
        result = self._result
        metric = self.recipe.early_stopping.metric
        scores = zip(
            result.history.get("epoch", ()), result.history.get(f"val_{metric}", ()), strict=False
        )
        curve = {epoch: one for epoch, one in scores if one is not None and is_compared(epoch)}
        trial = replace(self.trial, epochs=result.epochs, seconds=result.seconds, curve=curve)
        if self._error is None and result.status == "done":
            metrics = self._model_metrics()
            if metrics is None:
                return replace(trial, status="failed", error="it ended before its first validation")
            score = metrics[metric] if metric == self.metric else self._model_score
            if score is None:
                return replace(trial, status="failed", error=f"its model has no {self.metric}")
            loss = metrics["loss"]
            test = scalar_metrics(result.metrics)
            return replace(trial, status="done", score=score, loss=loss, test=test)
        if self.pruned_at is not None:
            last, score = self.pruned_at
            curve = {epoch: one for epoch, one in curve.items() if epoch <= last}
            return replace(
                trial, status="pruned", score=score if metric == self.metric else None, curve=curve
            )
        if self._error is None:
            raise TryAgain(f"stopped: {result.stopped_because or result.error}")
        if isinstance(self._error, Diverged | ModelTooLarge):  # the trial's values are at fault
            # The driver's error adds which model it has kept, but a search deletes that model.
            reported = self.run["error"] if self.run is not None else None
            return replace(trial, status="failed", error=reported or str(self._error))
        raise self._error

    def _model_metrics(self) -> dict[str, float] | None:
        """Return the validation metrics of the weights in the run's model file."""
        found: Any = self._result.validation["last"] if self._result.validation else None
        if self._result.restored_epoch is not None:
            found = read_validation(self.directory / BEST_FILE)
        return dict(found["metrics"]) if found else None
