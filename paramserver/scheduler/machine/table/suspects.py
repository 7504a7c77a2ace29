"""Decides whether a delta that is far too large is the fault of its worker, or of the recipe.

Each plan comes with the other workers' `NormHistory`. A worker never pushes a delta that is an
outlier by those; see `paramserver.scheduler.dispatch.outliers`. It trains the examples a second time,
and if that gives an outlier too, it *withholds* the delta. The worker is then the *suspect*: it waits,
and other workers train its examples.

- If their deltas are of the usual size, the suspect is quarantined.
- If any other worker gets a delta of the suspect's size, the recipe or the data is the cause. That size
  then counts as usual, and the run goes on.

At the start of a stage there is nothing to compare with, and the first delta may be the faulty one. So
a worker first reports the norm of a single step, as a *trial*, and waits for another worker's.
"""

from __future__ import annotations

from itertools import product

from paramserver.base import Span
from paramserver.scheduler.dispatch.outliers import delta_excess, is_outlier, with_delta
from paramserver.scheduler.machine.table.run import TableRun
from paramserver.scheduler.messages import DeltaNorm, NormHistory, Report
from paramserver.scheduler.state.records import Suspicion, Worker

MAX_COMPARED = 7
"""The number of workers whose median is enough, however many there are."""


def histories_for(run: TableRun, worker: Worker) -> list[NormHistory] | None:
    """Return what a worker compares its next delta with, or None if it must wait for that.

    The result has the other workers' histories or, for lack of those, the worker's own. It is empty
    before the worker's trial. A worker never waits while it holds an assignment, because SSP's bound
    could then keep the others from their trials.
    """
    stage = run.spec.stage_epochs(run.statistics.epochs_done).start
    others = [one for one in run.workers.in_use if one is not worker]
    if histories := _histories(others, stage):
        return histories[:MAX_COMPARED]
    own = _histories([worker], stage)
    may_wait = own and worker.is_on_trial and not worker.training
    return None if may_wait and any(one.training for one in others) else own


def _histories(workers: list[Worker], stage: int) -> list[NormHistory]:
    return [one.norms for one in workers if one.norms and one.norms.latest.stage == stage]


def record_norm(run: TableRun, worker: Worker, report: Report, now: float) -> None:
    """Record the norm of a delta that a worker has pushed, withheld, or computed as its trial."""
    delta = report.norm
    work = worker.training
    if delta is None or not work:
        return
    if not report.ranges:
        run.release(worker, now)
    if report.outlier is not None and not report.ranges:
        examples = sum(len(one.remaining) for one in work)
        worker.suspicion = Suspicion(delta, report.outlier, work, examples)
    else:
        worker.norms = with_delta(worker.norms, delta)
        worker.is_on_trial = not report.ranges
        if report.outlier is not None:
            message = f"warning: {worker.id.name}: {report.outlier}, and was trained again"
            run.journal.record_hint(message, now)
    epochs = {one.number: one.epoch for one in work}
    pushed = [
        (epochs[done.assignment], Span(done.position - done.examples, done.position))
        for done in report.ranges
        if done.assignment in epochs
    ]
    for other in run.workers.active.values():
        if other is not worker and other.suspicion is not None:
            _weigh(run, other, worker, delta, pushed)


def _weigh(
    run: TableRun,
    suspect: Worker,
    witness: Worker,
    delta: DeltaNorm,
    pushed: list[tuple[int, Span]],
) -> None:
    """Weigh the ``delta`` of a ``witness`` as evidence. ``pushed`` has its examples, by epoch."""
    suspicion = suspect.suspicion
    assert suspicion is not None
    for (epoch, theirs), work in product(pushed, suspicion.work):
        own = work.remaining
        if epoch == work.epoch:
            suspicion.unchecked -= max(min(theirs.stop, own.stop) - max(theirs.start, own.start), 0)
    _clear_if_explained(run, suspect, delta)
    _clear_if_explained(run, witness, suspicion.delta)


def _clear_if_explained(run: TableRun, worker: Worker, other: DeltaNorm) -> None:
    """Clear a worker of its suspicion, if it has one that is no outlier beside the ``other`` delta."""
    if worker.suspicion is None:
        return
    delta = worker.suspicion.delta
    multiple = delta_excess(delta, [with_delta(None, other)])
    if multiple is not None and not is_outlier(multiple):
        worker.suspicion = None
        for one in run.workers.in_use:
            one.norms = with_delta(one.norms, delta)
        run.needs_scheduling = True


def convicted(run: TableRun) -> list[tuple[Worker, str]]:
    """Return the suspects to quarantine, each with the reason.

    Their examples have been trained without an outlier, or no other worker is left to do so.
    """
    return [
        (worker, worker.suspicion.reason)
        for worker in run.workers.in_use
        if worker.suspicion and (worker.suspicion.unchecked <= 0 or run.workers.enabled_count == 1)
    ]
