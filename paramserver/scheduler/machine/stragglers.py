"""Tells the user which workers make no progress."""

from __future__ import annotations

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
