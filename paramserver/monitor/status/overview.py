"""Decides what state a run and its workers are in. No I/O.

The page, ``/status`` and ``paramserver status`` all show the `Overview` from `summarize_run`, and
decide nothing themselves. So they cannot disagree.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import NamedTuple, TypedDict

from paramserver.base import format_age, pluralize
from paramserver.monitor.events.progress import format_activity, format_epoch
from paramserver.scheduler import RunDocument

NOTICE_SECONDS = 300.0
"""For how long the loss or the return of a worker stays among the notices."""
MAX_NOTICES = 3
ACTIVITIES = {"train": "training", "validate": "validating", "evaluate": "testing"}
"""The states in which workers compute, by the run's phase."""


class WorkerOverview(TypedDict):
    """A worker of a run, present or not.

    Attributes:
        name: Its name.
        state: "training", "validating", "testing", "waiting", "straggling", "unresponsive", "deferred",
            "disabled", "spare", "left", "evicted" or "ended".
        reason: Why it is in that state, if that is unusual.
        device: Its device, while it is in the run.
        examples: The examples that it has trained on in this attempt, across its restarts.
        share: Its part of the examples of all these workers.
        examples_per_second: Its mean speed since it last joined; None while it does not compute.
    """

    name: str
    state: str
    reason: str | None
    device: str | None
    examples: int
    share: float | None
    examples_per_second: float | None


class WorkerNotice(TypedDict):
    """The recent loss or return of a worker.

    Attributes:
        age: The seconds since then.
        message: What has happened.
    """

    age: float
    message: str


class Overview(TypedDict):
    """The state of a run, as the status page and ``paramserver status`` show it.

    Attributes:
        name: The run's name.
        state: While it lasts, "starting", "training", "validating", "testing", "saving", "waiting" or
            "unreachable". Afterward "done", "stopped", "failed", or "ended" if there is no result here.
        message: What it does or waits for, or how it has ended.
        error: Why it has failed or was cut short.
        ended: When it has ended, in Unix seconds.
        progress: The part of its examples that is done, if their number is known.
        examples_per_second: Its mean speed; None while no worker computes, and without a result.
        seconds_left: The estimated rest of its training time.
        workers: Its workers, with those that are gone.
        notices: The latest losses and returns of workers within five minutes.
        output: The run's directory, which only the driver knows.
        target_scale: On the driver of a regression, the factor from the root of the loss to the RMSE.
    """

    name: str
    state: str
    message: str
    error: str | None
    ended: float | None
    progress: float | None
    examples_per_second: float | None
    seconds_left: float | None
    workers: list[WorkerOverview]
    notices: list[WorkerNotice]
    output: str | None
    target_scale: float | None


class Ending(NamedTuple):
    """How and when a run has ended; see `Overview`."""

    state: str
    time: float
    error: str | None = None


@dataclass(frozen=True, slots=True)
class RunFacts:
    """All that an observer knows about a run.

    Attributes:
        name: The run's name.
        document: The scheduler's latest status, if any.
        waits_for: What the leader or the driver says that the run waits for.
        unreachable: Why the scheduler could not be asked.
        ending: Set once the run has ended.
        output: See `Overview`.
        target_scale: See `Overview`.
    """

    name: str
    document: RunDocument | None = None
    waits_for: str | None = None
    unreachable: str | None = None
    ending: Ending | None = None
    output: str | None = None
    target_scale: float | None = None

    @property
    def is_over(self) -> bool:
        """True if the run will train no more, though its driver may still save the model."""
        return self.ending is not None or bool(
            self.document and self.document["phase"] == "finished"
        )

    def current_document(self) -> RunDocument | None:
        """Return ``document`` with the ending, which the scheduler may not have lived to see."""
        if self.document is None or self.ending is None:
            return self.document
        state, _, error = self.ending
        ended = self.document.copy()
        ended.update({"phase": "finished", "status": state, "error": error, "waits_for": None})
        return ended

    def without_error(self) -> RunFacts:
        """Return these facts without the text of an error, which may quote a script's secrets."""
        text = "see the run's output, or its result.json"
        document = self.document
        ending = self.ending
        if document is not None and document["error"]:
            document = {**document, "error": text}
        if ending is not None and ending.error:
            ending = ending._replace(error=text)
        return replace(self, document=document, ending=ending)


def summarize_run(facts: RunFacts) -> Overview:
    """Return the overview of a run."""
    run = facts.current_document()
    state, message = _state(facts, run)
    workers = list(_workers(run, state)) if run is not None else []
    progress = speed = seconds_left = None
    if run is not None:
        total = run["total_examples"]
        if total:  # early stopping may end a run long before its last epoch
            progress = 1.0 if state == "done" else min(run["examples"] / total, 1.0)
        is_working = any(worker["state"] in ACTIVITIES.values() for worker in workers)
        if is_working or state in ("saving", "done", "stopped"):
            speed = run["samples_per_second"] or None
        if is_working and speed and total > run["examples"]:
            seconds_left = (total - run["examples"]) / speed
    return {
        "name": facts.name,
        "state": state,
        "message": message,
        "error": facts.ending.error if facts.ending else run["error"] if run else None,
        "ended": facts.ending.time if facts.ending else None,
        "progress": progress,
        "examples_per_second": speed,
        "seconds_left": seconds_left,
        "workers": workers,
        "notices": _notices(run) if run is not None and not facts.is_over else [],
        "output": facts.output,
        "target_scale": facts.target_scale,
    }


def _state(facts: RunFacts, run: RunDocument | None) -> tuple[str, str]:
    """Return the state of a run, and its message."""
    if run is not None and run["phase"] == "finished":
        if facts.ending is None and (activity := format_activity(run)):
            return "saving", activity
        if run["status"] == "ended":
            return "ended", f"ended in {format_epoch(run)}, without a result"
        epochs = pluralize(run["epochs"], "epoch")
        reason = f" ({run['stopped_because']})" if run["stopped_because"] else ""
        seconds = format_age(run["seconds"])
        return run["status"], f"ended after {epochs} and {seconds} of training{reason}"
    if facts.ending is not None:
        return facts.ending.state, "has ended"
    if waits_for := facts.waits_for or (run["waits_for"] if run is not None else None):
        return "waiting", f"waiting for {waits_for}"
    if facts.unreachable is not None:
        return "unreachable", facts.unreachable
    if run is None:
        return "starting", "starting"
    return ACTIVITIES.get(run["phase"], "starting"), format_activity(run) or format_epoch(run)


def _workers(run: RunDocument, run_state: str) -> Iterator[WorkerOverview]:
    names = dict.fromkeys([*run["workers"], *run["spares"], *run["evicted"], *run["disabled"]])
    examples = {name: run["earlier_examples"].get(name, 0) for name in names}
    for name, present in run["workers"].items():
        examples[name] += present["examples"]
    total = sum(examples.values())
    for name in names:
        worker = run["workers"].get(name)
        state, reason = _worker_state(run, name, run_state)
        has_speed = state in ACTIVITIES.values() or run_state in ("saving", "done", "stopped")
        yield {
            "name": name,
            "state": state,
            "reason": reason,
            "device": worker["device"] if worker else None,
            "examples": examples[name],
            "share": examples[name] / total if total else None,
            "examples_per_second": worker["samples_per_second"] if worker and has_speed else None,
        }


def _worker_state(run: RunDocument, name: str, run_state: str) -> tuple[str, str | None]:
    """Return the state of a worker, and its reason."""
    if name in run["disabled"]:
        return "disabled", run["evicted"].get(name)
    if name in run["evicted"]:
        has_left = run["eviction_causes"].get(name) == "left"
        return ("left", None) if has_left else ("evicted", run["evicted"][name])
    if (spare := run["spares"].get(name)) is not None:
        seconds = spare["retry_seconds"] if run["phase"] != "finished" else None
        retry = "" if seconds is None else f"; reconsidered in about {format_age(seconds)}"
        return "spare", spare["reason"] + retry
    if run["phase"] == "finished":
        return "ended", None
    if not run["workers"][name]["responds"]:
        silence = format_age(run["workers"][name]["seconds_since_contact"])
        return "unresponsive", f"last heard {silence} ago"
    if name in run["stragglers"]:
        return "straggling", run["stragglers"][name]
    if name in run["deferred"]:
        return "deferred", "waits for the next epoch"
    return (run_state if run_state in ACTIVITIES.values() else "waiting"), None


def _notices(run: RunDocument) -> list[WorkerNotice]:
    notices = []
    for event in run["events"]:
        age = run["elapsed"] - event["elapsed"]
        match event["kind"]:
            case "evicted" | "rejected" | "left" | "recovered" if age < NOTICE_SECONDS:
                notices.append(WorkerNotice(age=age, message=event["message"]))
    return notices[-MAX_NOTICES:]
