"""Run documents and journal events, as a driver receives them."""

from __future__ import annotations

from typing import Any


def state(*events: dict[str, Any], **changes: Any) -> Any:
    """Return a run document whose journal holds `events`, numbered from 1."""
    return {
        "run": "r",
        "attempt": 1,
        "error": None,
        "stopped_because": None,
        "phase": "train",
        "status": "running",
        "consistency": "asp",
        "epochs": 2,
        "total_epochs": 30,
        "pretraining": None,
        "steps": 1234,
        "examples": 39_488,
        "total_examples": 592_320,
        "examples_per_epoch": 19_744,
        "elapsed": 5.0,
        "seconds": 4.0,
        "samples_per_second": 9_872.0,
        "metrics": {"loss": 0.12344, "accuracy": 0.97211},
        "test_metrics": {},
        "learning_rate": 0.05,
        "staleness": {"mean": 1.26, "bound": None, "max_lead": 0},
        "validation": {"last": None, "best": None},
        "events": [{"seq": seq, "elapsed": 0.0, **event} for seq, event in enumerate(events, 1)],
        "workers": {"worker-0": worker(), "worker-1": worker()},
        "earlier_examples": {},
        "time_breakdown": {"total": {"compute": 0, "network": 0, "waiting": 0}, "workers": {}},
        "checkpoint": {"requested": 0, "number": 0, "directory": None, "error": None},
        "local_steps": None,
        "drift": None,
        "rate_factor": None,
        "crash_risk": None,
        "speed": None,
        "spares": {},
        "stragglers": {},
        "stalls": [],
        "evicted": {},
        "eviction_causes": {},
        "disabled": [],
        "deferred": [],
        "main_gaps": [],
        "not_bit_identical": [],
        "turned_away": {},
        "waits_for": None,
        **changes,
    }


def worker(**changes: Any) -> dict[str, Any]:
    """Return an entry of a run's ``workers``."""
    counts = {"examples": 19_744, "samples_per_second": 4_936.0, "seconds_since_contact": 0.1}
    return {"device": "numpy", "responds": True, **counts, **changes}


def epoch_end(epoch: int, seconds: float = 1.0, **changes: Any) -> dict[str, Any]:
    """Return an epoch event with loss ``1 / epoch``."""
    return {
        "kind": "epoch",
        "epoch": epoch,
        "total_epochs": 30,
        "step": 45 * epoch,
        "examples": 1438 * epoch,
        "metrics": {"loss": 1.0 / epoch, "accuracy": 0.9},
        "learning_rate": 0.05,
        "seconds": seconds,
        "pretraining": None,
        **changes,
    }


def validation_end(epoch: int, loss: float = 0.5) -> dict[str, Any]:
    """Return a validation event; the first epoch's is the best."""
    found = {"metrics": {"loss": loss, "accuracy": 0.8}, "best": epoch == 1}
    return {"kind": "validation", "epoch": epoch, "step": 45 * epoch, **found}


def notice(kind: str, message: str, **fields: Any) -> dict[str, Any]:
    """Return a worker, phase or checkpoint event."""
    return {"kind": kind, "message": message, **fields}


class FakeClock:
    """A clock that the test sets."""

    def __init__(self, now: float = 0.0) -> None:
        self.now = now

    def __call__(self) -> float:
        return self.now
