"""Builds the status document of a run, and the instructions that the scheduler gives its driver."""

from __future__ import annotations

from dataclasses import asdict
from typing import cast

from paramserver.config import Phase
from paramserver.scheduler.machine.explanation import describe_spares, describe_speed
from paramserver.scheduler.machine.run import BaseRun
from paramserver.scheduler.machine.safeguard import describe_risk
from paramserver.scheduler.machine.stragglers import stalls, stragglers
from paramserver.scheduler.messages import Directive, RunSummary
from paramserver.scheduler.run_document import CheckpointDocument, RunDocument


def summarize(run: RunDocument, after: int) -> RunSummary:
    """Return the summary of a run's status, with the events whose `seq` exceeds ``after``."""
    return RunSummary(
        run=run["run"],
        attempt=run["attempt"],
        phase=run["phase"],
        status=run["status"],
        error=run["error"],
        stopped_because=run["stopped_because"],
        waits_for=run["waits_for"],
        epochs=run["epochs"],
        loss=run["loss"],
        workers=len(run["workers"]),
        events=[event for event in run["events"] if event["seq"] > after],
    )


def build_directive(run: BaseRun, now: float) -> Directive:
    """Return the actions that the run currently needs from its driver, with the run's status."""
    details = run.details()
    saved = run.checkpoints.number
    requested = run.checkpoints.requested
    # With short epochs that keep improving, the driver may hear from the run only during validations.
    is_training = run.phase in (Phase.TRAIN, Phase.VALIDATE)
    return Directive(
        revision=run.revision,
        attempt=run.spec.attempt,
        initializing=run.phase is Phase.INITIALIZE,
        save_best=details.save_best,
        checkpoint=max(requested, saved + 1) if is_training else None,
        checkpoint_requested=requested > saved,
        finished=run.finished,
        state=describe(run, now),
        lost=details.lost,
        lone_host=run.safeguard.lone,
    )


def _phase(run: BaseRun) -> Phase:
    """Return the phase that users see, in which the solver's brief updates count as training."""
    return Phase.TRAIN if run.phase is Phase.SOLVE else run.phase


def describe(run: BaseRun, now: float) -> RunDocument:
    """Return the run's status as of time `now`, for progress output, the status page and results."""
    statistics = run.statistics
    details = run.details()
    pushes = details.pushes
    seconds = run.seconds(now)
    training = _phase(run) in (Phase.TRAIN, Phase.VALIDATE) or not statistics.last_epoch.examples
    active = {peer.name for peer in run.workers.active}
    evicted = {p.name: why for p, why in run.workers.evicted.items() if p.name not in active}
    evicted = {name: why for name, why in evicted.items() if why.cause != "switching"}
    return {
        "run": run.spec.name,
        "attempt": run.spec.attempt,
        "phase": _phase(run).value,
        "status": run.status,
        "error": run.error,
        "cause": run.cause,
        "exit_code": run.exit_code,
        "consistency": details.consistency,
        "epochs": statistics.epochs_done,
        "total_epochs": statistics.total_epochs,
        "pretraining": details.pretraining,
        "step": details.step,
        "final_step": details.final_step,
        "steps": statistics.steps,
        "examples": statistics.examples,
        "total_examples": statistics.total_examples,
        "examples_per_epoch": statistics.examples_per_epoch,
        "repeated_examples": pushes.repeated_examples,
        "learning_rate": statistics.learning_rate,
        "elapsed": now - run.journal.started,
        "seconds": seconds,
        "longest_pause": statistics.longest_pause,
        "time_breakdown": statistics.time_usage.dump(),
        "speed": describe_speed(run),
        "samples_per_second": _ratio(statistics.examples, seconds),
        "loss": statistics.loss,
        "metrics": (statistics.recent if training else statistics.last_epoch).means(),
        "test_metrics": details.test_metrics,
        "staleness": {
            "mean": _ratio(*pushes.versions),
            "bound": details.staleness_bound,
            "max_lead": pushes.max_lead,
        },
        "pushes": dict(zip(("applied", "duplicate", "rejected"), pushes.pushes, strict=True)),
        "validation": details.validation,
        "stopped_because": run.stopped_because,
        "waits_for": None if run.finished else details.waits_for or run.workers.waits_for(now),
        "curves": {
            "training": statistics.training.dump(),
            "validation": statistics.validation.dump(),
        },
        "events": run.journal.dump(),
        "batch_size": run.batch_size,
        "microbatches": run.microbatches,
        "local_steps": details.local_steps,
        "drift": run.drift and run.drift.drift,
        "rate_factor": run.drift and run.drift.rate_factor,
        "checkpoint": cast(CheckpointDocument, asdict(run.checkpoints)),
        "crash_risk": describe_risk(run),
        "workers": {
            peer.name: {
                "incarnation": peer.incarnation,
                "device": worker.device,
                "kind": worker.device_kind,
                "step": worker.step,
                "examples": worker.examples,
                "samples_per_second": _ratio(worker.examples, seconds - worker.seconds_at_join),
                "seconds_since_contact": now - worker.last_seen,
                "responds": run.workers.responds(worker, now),
            }
            for peer, worker in run.workers.active.items()
        },
        "earlier_examples": dict(run.workers.earlier_examples),
        "spares": describe_spares(run, now),
        "stragglers": stragglers(run, now),
        "stalls": stalls(run),
        "evicted": {name: str(why) for name, why in evicted.items()},
        "eviction_causes": {name: why.cause for name, why in evicted.items()},
        "disabled": sorted(run.workers.disabled),
        "deferred": details.deferred,
        "main_gaps": [list(gap) for gap in details.main_gaps],
        "not_bit_identical": details.not_bit_identical,
        "warnings": details.warnings,
        "turned_away": details.turned_away,
    }


def _ratio(numerator: int, denominator: float) -> float:
    return numerator / denominator if denominator > 0 else 0.0
