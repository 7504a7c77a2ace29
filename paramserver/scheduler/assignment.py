"""What a worker does next, and what becomes of work that does not come.

A worker may live, as its heartbeats show, and yet bring nothing: its way to a shard is broken, or its
device hangs. If another worker waits for that work, it is lent to others and its holder is named. In
bsp and in evaluations two workers may do the same work: the first result counts. In ssp and asp the
holder is dropped, because no other may push its minibatches before the shards refuse it.

A slow device and large work are no fault. A worker may take `STRAGGLER_FACTOR` as long as the slowest one
took for the work that it brought last, and the run's timeout at least. A worker for which no other
waits, such as one that works alone, is never late.
"""

from __future__ import annotations

from collections.abc import Iterable

from paramserver.base.identity import PeerId
from paramserver.base.timing import STRAGGLER_FACTOR
from paramserver.scheduler.commands.instructions import Assign, PermitPull
from paramserver.scheduler.run import Run
from paramserver.scheduler.state import Worker
from paramserver.spec.run import Phase
from paramserver.wire.messages.run_document import WorkerEventKind
from paramserver.wire.messages.scheduler import Finished, InitWeights, Microbatches, Work


def lend(run: Run, workers: Iterable[PeerId], now: float) -> None:
    """Assign work to those of these idle workers for which there is some."""
    without = []
    for who in workers:
        worker = run.workers.active[who]
        if (work := _choose(run, worker)) is not None:
            _assign(run, worker, work, now)
        else:
            without.append(worker)
    trains = run.phase is Phase.TRAIN and run.in_bsp
    for worker in without:
        copy = run.step.backup_task_for(worker, now) if trains else None
        if copy is not None:
            _assign(run, worker, copy, now)
        else:
            worker.assigned_at = worker.in_hand = None


def _assign(run: Run, worker: Worker, work: Work, now: float) -> None:
    del run.idle[worker.id]
    if worker.assigned_at is None:
        worker.assigned_at = now
    worker.in_hand = work if isinstance(work, Microbatches) else None
    run.instructions.append(Assign(worker.id, work))


def permit_pull(run: Run, who: PeerId, step: int, now: float) -> None:
    """Let a worker pull for an iteration of ssp."""
    worker = run.workers.active.get(who)
    if worker is not None and worker.assigned_at is None and who not in run.idle:
        worker.assigned_at = now
    run.instructions.append(PermitPull(who, run.leases.admit(step), run.leases.bound.chain_version))


def record_completion(run: Run, worker: Worker, pushes: int, now: float) -> None:
    """Note that a worker has brought work, maybe so many ``pushes`` of training.

    One that was late is trusted again if it was quick.
    """
    if worker.assigned_at is not None:
        took = now - worker.assigned_at
        if worker.late is not None and took <= _patience(run):
            worker.late = None
        run.workers.pace[worker.id.name], worker.assigned_at = took, now
        if pushes:
            worker.push_seconds = took / pushes


def reassign(run: Run, now: float) -> dict[PeerId, str]:
    """Lend the work of late workers to those that wait for some; return who is late, and why."""
    if run.in_bsp and run.idle:
        run.step.invalidate_estimates()
        run.turned = True  # they may do what others are slow at by now
    workers = [worker for worker in run.workers.active.values() if worker.late is None]
    if run.finished or all(worker.assigned_at is not None for worker in workers):
        return {}
    patience, found = _patience(run), {}
    for worker in workers:
        silent = now - worker.assigned_at if worker.assigned_at is not None else 0.0
        if silent > (patience if worker.transient_error is None else run.spec.timeout):
            why = f"it has brought no work for {silent:.1f} s"
            found[worker.id] = why = (
                f"{why}: {worker.transient_error}" if worker.transient_error else why
            )
            # It may only be slow: the next time it gets longer, so that it finishes some day.
            run.workers.pace[worker.id.name] = silent
            _take_back(run, worker, why, now)
    return found


def stragglers(run: Run, now: float) -> dict[str, str]:
    """Return the workers that bring nothing, by name, with the reason.

    These are the late ones, and those that have been unable to work for longer than the run's timeout.
    """
    return {
        who.name: worker.late or worker.transient_error or ""
        for who, worker in run.workers.active.items()
        if worker.late is not None
        or (
            worker.transient_error is not None
            and worker.assigned_at is not None
            and now - worker.assigned_at > run.spec.timeout
        )
    }


def record_stragglers(run: Run, now: float) -> None:
    """Add a journal event for each worker that started or stopped straggling since the last tick."""
    reasons = stragglers(run, now)
    for who, worker in run.workers.active.items():
        if worker.reported_straggling != (straggling := who.name in reasons):
            worker.reported_straggling = straggling
            kind: WorkerEventKind = "straggling" if straggling else "recovered"
            run.workers.journal.record_worker(kind, who.name, now, reasons.get(who.name))
            run.serial += 1


def _choose(run: Run, worker: Worker) -> Work | None:
    if run.in_bsp and not run.finished and (again := run.step.replay_task_for(worker)) is not None:
        return again
    if run.phase is Phase.TRAIN:
        if run.in_bsp:
            return run.step.work_for(worker)
        worker.late = None  # no other does its work now, so it is judged anew
        return run.leases.work_for(worker, run.stride, lend=run.stopped_because is None)
    if run.finished:
        return Finished(run.status, run.error)
    if run.phase is Phase.SOLVE or not run.workers.is_eligible(worker):
        return None
    if run.phase is Phase.INITIALIZE:
        return _initial_work(run, worker)
    return run.evaluations.work_for(worker, run.final_step)


def _initial_work(run: Run, worker: Worker) -> InitWeights | None:
    """Have one worker make the initial weights; if the run is resumed, its driver brings them."""
    if run.spec.resumed or run.maker not in (None, worker.id):
        return None
    run.maker = worker.id
    return InitWeights(run.spec.seed)


def _patience(run: Run) -> float:
    """Return the seconds that a worker may take for its work."""
    workers = run.workers
    slowest = max((workers.pace.get(who.name, 0.0) for who in workers.reliable()), default=0.0)
    return max(run.spec.timeout, STRAGGLER_FACTOR * slowest)


def _take_back(run: Run, worker: Worker, why: str, now: float) -> None:
    if run.phase is Phase.TRAIN and not run.in_bsp:
        run.drop(worker.id, why, now)
        return
    worker.late = why
    if run.maker == worker.id:
        run.maker = None
    run.step.take_from(worker.id)
    if worker.lease is not None and worker.lease.evaluate:
        run.evaluations.give_back(worker.lease)
    run.turn()
