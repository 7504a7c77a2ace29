"""An operator's changes to a run in progress. Each request can safely be sent again."""

from __future__ import annotations

from paramserver.config import Phase
from paramserver.errors import NotReady, Rejected
from paramserver.scheduler.machine.run import Run
from paramserver.scheduler.machine.table import assignment


def set_batch_size(run: Run, size: int, now: float) -> None:
    """Change the batch size, starting with the next window (BSP) or assignment (SSP, ASP).

    Raises:
        NotReady: The run is not training the whole model now.
        Rejected: The size is out of range, or the run uses a solver or lets its workers choose this
            setting.
    """
    _require_optimizer(run, "batch size")
    low, high = run.step.microbatches, run.spec.examples
    if not low <= size <= high:
        raise Rejected(
            f"batch size {size}: must be {low} (train.microbatches) to {high} (training examples)"
        )
    run.batch_size = size
    run.revision += 1
    run.journal.record_batch_size(size, now)


def set_learning_rate(run: Run, rate: float, now: float) -> None:
    """Replace the schedule with a constant rate; see `Run.set_learning_rate`.

    Raises:
        NotReady: The run is not training the whole model now.
        Rejected: The run uses a solver, or its workers choose the learning rate.
    """
    _require_optimizer(run, "learning rate")
    if rate != run.step.learning_rate:
        run.set_learning_rate(rate, now)


def disable_worker(run: Run, name: str, now: float) -> None:
    """Stop giving work to a worker, and reassign what it has.

    An SSP or ASP assignment ends only with the worker's next push; see `Run.range_done`.

    Raises:
        NotReady: The run is not training.
        Rejected: The run has never had this worker, or has no other enabled worker.
    """
    workers = run.workers
    _require_worker(run, name)
    if name in workers.disabled:
        return
    if all(worker.id.name == name for worker in workers.enabled):
        raise Rejected(
            f"cannot disable {name}: run {run.spec.name} has no other enabled worker; "
            "start or enable one first"
        )
    workers.disable(name, now)
    run.revision += 1
    if name in workers.by_name:
        assignment.reclaim(run, workers.active[workers.by_name[name]])
        if run.in_bsp:
            run.advance_steps(now)  # steps may have been waiting for its metrics


def enable_worker(run: Run, name: str, now: float) -> None:
    """Give work to a disabled worker again.

    Raises:
        NotReady: The run is not training.
        Rejected: The run has never had this worker.
    """
    workers = run.workers
    _require_worker(run, name)
    if name not in workers.disabled:
        return
    workers.disabled.remove(name)
    run.journal.record_worker("enabled", name, now)
    if name in workers.by_name:
        workers.active[workers.by_name[name]].calibrate_at = now
    run.step.cover(workers)  # the open steps may have had no worker left
    run.reschedule()


def _require_training(run: Run) -> None:
    if run.phase is Phase.INITIALIZE or run.finished:
        raise NotReady(f"run {run.spec.name} is not training")


def _require_optimizer(run: Run, setting: str) -> None:
    """Raise an error unless an operator may change `setting`, such as the learning rate, now.

    The run must be training the whole model with an optimizer that its recipe configures.
    """
    if run.spec.runs_script:
        raise Rejected(
            f"the {setting} of run {run.spec.name} cannot be changed: its script sets it"
        )
    _require_training(run)
    if run.statistics.pretrained is not None:
        raise NotReady(f"the {setting} cannot be changed during pretraining")
    if run.spec.uses_solver:
        raise Rejected(f"the {setting} cannot be changed in a run with train.solver")


def _require_worker(run: Run, name: str) -> None:
    """Raise an error unless the run is training and knows a worker called `name`.

    Evicted workers count as known, because they may be about to rejoin.
    """
    _require_training(run)
    workers = run.workers
    if name not in {*workers.by_name, *workers.disabled, *(peer.name for peer in workers.evicted)}:
        raise Rejected(
            f"run {run.spec.name} has no worker {name!r:.100}: `paramserver status` lists them"
        )
