"""Tells the user which workers make no progress, and evicts those whose device hangs."""

from __future__ import annotations

from paramserver.base import PeerId, Stall
from paramserver.scheduler.machine.run import BaseRun
from paramserver.scheduler.run_document import WorkerEventKind


def stragglers(run: BaseRun, now: float) -> dict[str, str]:
    """Return the reason why each stalled worker makes no progress, by worker name.

    This includes workers that have kept failing for longer than the run's timeout.
    """
    return {
        peer.name: worker.straggling or worker.transient_error or ""
        for peer, worker in run.workers.active.items()
        if worker.straggling is not None
        or (
            worker.transient_error is not None
            and worker.assigned_at is not None
            and now - worker.assigned_at > run.spec.timeout
        )
    }


def stalls(run: BaseRun) -> list[str]:
    """Describe each worker whose device makes no progress, unless others have taken over its work."""
    return [
        worker.stall.describe(worker.id.name)
        for worker in run.workers.in_use
        if worker.stall is not None and worker.straggling is None
    ]


def record_stall(run: BaseRun, peer: PeerId, stall: Stall | None, now: float) -> None:
    """Record the stall in a heartbeat, and evict the worker if that has lasted too long."""
    if peer not in run.workers.active:
        return
    run.workers.active[peer].stall = stall
    limit = run.spec.progress_timeout if run.stop_reason is None else run.spec.recovery_timeout
    if stall is not None and stall.seconds >= limit:
        run.evict(peer, f"no progress for {limit:g} s in {stall.place}", now, cause="stalled")


def record_stragglers(run: BaseRun, now: float) -> None:
    """Add a journal event for each worker that started or stopped straggling since the last tick."""
    reasons = stragglers(run, now)
    for peer, worker in run.workers.active.items():
        straggling = peer.name in reasons
        if worker.reported_straggling != straggling:
            worker.reported_straggling = straggling
            kind: WorkerEventKind = "straggling" if straggling else "recovered"
            run.journal.record_worker(kind, peer.name, now, reasons.get(peer.name))
            run.revision += 1
