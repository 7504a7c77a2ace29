"""An operator's changes to a table run in progress. Each request can safely be sent again."""

from __future__ import annotations

from paramserver.errors import NotReady, Rejected
from paramserver.scheduler.machine.controls import disable_worker, enable_worker, require_training
from paramserver.scheduler.machine.table import assignment
from paramserver.scheduler.machine.table.run import TableRun
from paramserver.scheduler.messages import SetWorkerEnabled


def set_batch_size(run: TableRun, size: int, now: float) -> None:
    """Change the batch size, starting with the next window (BSP) or assignment (SSP, ASP).

    Raises:
        NotReady: The run is not training the whole model now.
        Rejected: The size is out of range, or the run uses a solver or lets its workers choose this
            setting.
    """
    _require_optimizer(run, "batch size")
    low = run.step.microbatches
    high = run.spec.examples
    if not low <= size <= high:
        raise Rejected(
            f"batch size {size}: must be {low} (train.microbatches) to {high} (training examples)"
        )
    run.set_batch_size(size)
    run.revision += 1
    run.journal.record_batch_size(size, now)


def set_learning_rate(run: TableRun, rate: float, now: float) -> None:
    """Replace the schedule with a constant rate; see `TableRun.set_learning_rate`.

    Raises:
        NotReady: The run is not training the whole model now.
        Rejected: The run uses a solver, or its workers choose the learning rate.
    """
    _require_optimizer(run, "learning rate")
    if rate != run.step.learning_rate:
        run.set_learning_rate(rate, now)


def set_worker_enabled(run: TableRun, request: SetWorkerEnabled, now: float) -> None:
    """Enable or disable a worker, and reassign the open steps.

    An SSP or ASP assignment ends only after the worker has pushed; see `TableRun.range_done`.
    """
    workers = run.workers
    if request.enabled:
        if enable_worker(run, request.name, now):
            run.step.cover(workers)  # the open steps may have had no worker left
    elif disable_worker(run, request.name, now) and request.name in workers.by_name:
        assignment.reclaim(run, workers.active[workers.by_name[request.name]])
        if run.in_bsp:
            run.advance_steps(now)  # steps may have been waiting for its metrics


def _require_optimizer(run: TableRun, setting: str) -> None:
    """Raise an error unless an operator may change `setting`, such as the learning rate, now.

    The run must be training the whole model with an optimizer that its recipe configures.
    """
    require_training(run)
    if run.statistics.pretrained is not None:
        raise NotReady(f"the {setting} cannot be changed during pretraining")
    if run.spec.uses_solver:
        raise Rejected(f"the {setting} cannot be changed in a run with train.solver")
