"""An operator's changes to the workers of a run. Each request can safely be sent again."""

from __future__ import annotations

from paramserver.config import Phase
from paramserver.errors import NotReady, Rejected
from paramserver.scheduler.machine.run import BaseRun


def disable_worker(run: BaseRun, name: str, now: float) -> bool:
    """Stop giving work to a worker; return False if it was disabled already.

    Raises:
        NotReady: The run is not training.
        Rejected: The run has never had this worker, or has no other enabled worker.
    """
    workers = run.workers
    _require_worker(run, name)
    if name in workers.disabled:
        return False
    if all(worker.id.name == name for worker in workers.enabled):
        raise Rejected(
            f"cannot disable {name}: run {run.spec.name} has no other enabled worker; "
            "start or enable one first"
        )
    workers.disable(name, now)
    run.revision += 1
    if name in workers.by_name:
        worker = workers.active[workers.by_name[name]]
        worker.speed = None
        worker.planned_speed = None
    return True


def enable_worker(run: BaseRun, name: str, now: float) -> bool:
    """Give work to a disabled worker again; return False if it was not disabled.

    Raises:
        NotReady: The run is not training.
        Rejected: The run has never had this worker.
    """
    workers = run.workers
    _require_worker(run, name)
    if name not in workers.disabled:
        return False
    workers.disabled.remove(name)
    run.journal.record_worker("enabled", name, now)
    if name in workers.by_name:
        workers.active[workers.by_name[name]].calibrate_at = now
    run.reschedule()
    return True


def require_training(run: BaseRun) -> None:
    """Raise `NotReady` unless the run has started training and has not ended."""
    if run.phase is Phase.INITIALIZE or run.finished:
        raise NotReady(f"run {run.spec.name} is not training")


def _require_worker(run: BaseRun, name: str) -> None:
    """Raise an error unless the run is training and knows a worker called `name`.

    Evicted workers count as known, because they may be about to rejoin.
    """
    require_training(run)
    workers = run.workers
    if name not in {*workers.by_name, *workers.disabled, *(peer.name for peer in workers.evicted)}:
        raise Rejected(
            f"run {run.spec.name} has no worker {name!r:.100}: `paramserver status` lists them"
        )
