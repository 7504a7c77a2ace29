"""What a run tells of itself: to its driver what to do, to people its status."""

from __future__ import annotations

from dataclasses import asdict
from typing import cast

from pydantic import BaseModel

from paramserver.scheduler.assignment import stragglers
from paramserver.scheduler.run import Run
from paramserver.scheduler.workers import GRACEFUL_EXIT
from paramserver.spec.run import Phase
from paramserver.wire.messages.run_document import (
    CheckpointDocument,
    JournalEvent,
    RunDocument,
)
from paramserver.wire.messages.scheduler import BestWeights, Directive


class RunSummary(BaseModel):
    """What other peers read of a run's state. Its scheduler may be of another release."""

    run: str
    attempt: int
    phase: str
    status: str
    error: str | None
    stopped_because: str | None
    epochs: int
    total_epochs: int
    loss: float | None
    events: list[JournalEvent]
    workers: dict[str, object]


def direct(run: Run, now: float) -> Directive:
    """Return what the run's driver has to do."""
    keep, last, known = (
        run.evaluations.pending_best,
        run.early_stopping.history.last,
        run.checkpoints,
    )
    return Directive(
        serial=run.serial,
        attempt=run.spec.attempt,
        initializing=run.phase is Phase.INITIALIZE,
        save_best=BestWeights(keep, run.final_step, last)
        if keep is not None and last is not None
        else None,
        checkpoint=max(known.asked, known.number + 1) if run.phase is Phase.TRAIN else None,
        checkpoint_requested=known.asked > known.number,
        finished=run.finished,
        state=describe(run, now),
    )


def _phase(run: Run) -> Phase:
    """Return the phase as people see it: a solver's short turns between two passes are training."""
    return Phase.TRAIN if run.phase is Phase.SOLVE else run.phase


def describe(run: Run, now: float) -> RunDocument:
    """Return the run's status for people, as JSON-able values: progress lines, pages, results."""
    statistics, layer = run.statistics, run.statistics.pretrained
    spent = run.seconds(now)
    trains = _phase(run) in (Phase.TRAIN, Phase.VALIDATE) or not statistics.last_epoch.examples
    here = {who.name for who in run.workers.active}
    dropped = {who.name: why for who, why in run.workers.evicted.items()}
    return {
        "run": run.spec.name,
        "attempt": run.spec.attempt,
        "phase": _phase(run).value,
        "status": run.status,
        "error": run.error,
        "exit_code": run.exit_code,
        "consistency": run.spec.table.consistency,
        "epochs": statistics.epochs_done,
        "total_epochs": run.spec.epochs,
        "pretraining": layer.name if layer is not None else None,
        "step": run.step.number,
        "final_step": run.final_step,
        "steps": statistics.steps,
        "examples": statistics.examples,
        "total_examples": run.spec.examples * run.spec.epochs,
        "repeated_examples": statistics.repeated_examples,
        "learning_rate": statistics.learning_rate,
        "elapsed": now - run.journal.started,
        "seconds": spent,
        "longest_pause": statistics.longest_pause,
        "samples_per_second": _rate(statistics.examples, spent),
        "loss": statistics.loss,
        "metrics": (statistics.recent if trains else statistics.last_epoch).means(),
        "test_metrics": statistics.test.means(),
        "staleness": {
            "mean": statistics.staleness.mean,
            "max": statistics.staleness.max,
            "versions_mean": statistics.versions[0] / statistics.versions[1]
            if statistics.versions[1]
            else 0.0,
            "steps": statistics.staleness.dump(),
        },
        "pushes": dict(zip(("applied", "duplicate", "rejected"), statistics.pushes, strict=True)),
        "validation": {
            "last": run.early_stopping.history.last,
            "best": run.early_stopping.history.best,
        },
        "stopped_because": run.stopped_because,
        "waits_for": None if run.finished else run.workers.waits_for(now),
        "curves": {
            "training": statistics.training.dump(),
            "validation": statistics.validation.dump(),
        },
        "events": run.journal.dump(),
        "batch_size": run.batch_size,
        "checkpoint": cast(CheckpointDocument, asdict(run.checkpoints)),
        "workers": {
            who.name: {
                "incarnation": who.incarnation,
                "device": worker.device,
                "kind": worker.device_kind,
                "step": worker.step,
                "examples": worker.examples,
                "samples_per_second": _rate(worker.examples, spent - worker.seconds_at_join),
                "seconds_since_contact": now - worker.last_seen,
            }
            for who, worker in run.workers.active.items()
        },
        "stragglers": stragglers(run, now),
        "evicted": {name: why for name, why in dropped.items() if name not in here},
        "left": [
            name for name, why in dropped.items() if name not in here and why == GRACEFUL_EXIT
        ],
    }


def _rate(examples: int, seconds: float) -> float:
    return examples / seconds if seconds > 0 else 0.0
