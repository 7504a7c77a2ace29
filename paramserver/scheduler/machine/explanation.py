"""Keeps the explanation of a run's speed up to date; see `paramserver.scheduler.explanation`.

The run stores its explanation. Building one takes several searches, which is too slow for each request
for the status, and the summary needs it after the workers have left.
"""

from __future__ import annotations

import math

from paramserver.config import MAX_MICROBATCHES, TableRunSpec
from paramserver.scheduler.explanation.alternatives import NO_MINIMUM, RunBounds, list_alternatives
from paramserver.scheduler.explanation.speed import explain_speed
from paramserver.scheduler.machine.review import most_microbatches
from paramserver.scheduler.machine.run import BaseRun
from paramserver.scheduler.run_document import SpareDocument, SpeedDocument
from paramserver.scheduler.spares.model import StepModel
from paramserver.scheduler.spares.policy import Situation

MIN_INTERVAL = 10.0
"""The fewest seconds of training between two explanations."""
INTERVAL_PER_WORKER = 1.0
"""The seconds between two explanations per worker, because more workers take longer to analyze."""
MAX_EXPLANATIONS = 15
"""The number of recent explanations from which the summary takes a typical one."""
HINT_SECONDS = 30.0
"""The seconds of training after which a run may print advice on its speed.

Advice is printed once, and only if two explanations in a row have given it.
"""


def review_explanation(run: BaseRun, situation: Situation, now: float) -> None:
    """Update the explanation of the run's speed if that is due, and no experiment is in progress."""
    spec = run.spec
    policy = run.spare_review.policy
    seconds = run.seconds(now)
    if not run.may_have_spares or (isinstance(spec, TableRunSpec) and spec.uses_solver):
        return
    step = policy.timer.seconds
    if (
        step is None
        or policy.experiment is not None
        or seconds < max(run.explanation_due, MIN_INTERVAL)
    ):
        return
    model = situation.model
    run.explanation_due = seconds + max(MIN_INTERVAL, INTERVAL_PER_WORKER * len(model.workers))
    alternatives = list_alternatives(spec, model, situation.limits, _bounds(run, model, step))
    # The policy may go by one fast sample. But the last steps before a pause or the end always seem
    # fast, because they are counted together.
    current, *earlier = policy.measurements(situation)
    speed = explain_speed(situation, [current._replace(seconds=step), *earlier], alternatives)
    if seconds >= HINT_SECONDS and policy.proposal is None:
        _give_hint(run, speed, now)
    comparable = [one for one in run.explanations if _hosts(one) == _hosts(speed)]
    run.explanations = (*comparable, speed)[-MAX_EXPLANATIONS:]


def _hosts(speed: SpeedDocument) -> set[str]:
    return {host["name"] for host in speed["hosts"]}


def _bounds(run: BaseRun, model: StepModel, step_seconds: float) -> RunBounds:
    statistics = run.statistics
    steps = statistics.total_examples / model.examples or math.inf
    if isinstance(run.spec, TableRunSpec) and run.spec.early_stopping.max_seconds:
        steps = min(steps, run.spec.early_stopping.max_seconds / step_seconds)
    epoch_steps = steps
    if statistics.epochs_done or isinstance(run.spec, TableRunSpec):
        epoch_steps = statistics.examples_per_epoch / model.examples
    most = most_microbatches([cost.speed for cost in model.workers.values()], model.examples)
    return RunBounds(steps, epoch_steps, min(most, model.examples, MAX_MICROBATCHES))


def _give_hint(run: BaseRun, speed: SpeedDocument, now: float) -> None:
    advice = speed["advice"]
    previous = run.explanations[-1]["advice"] if run.explanations else None
    if run.has_advised or advice is None or previous is None:
        return
    # The review of the spares has a hint of its own about the minimum, which names the workers.
    if advice["setting"] == previous["setting"] != NO_MINIMUM:
        run.has_advised = True
        run.journal.record_hint(f"{speed['message']}; {advice['message']}", now)
        run.revision += 1


def describe_speed(run: BaseRun) -> SpeedDocument | None:
    """Return the newest explanation of the run's speed, or None if there is none.

    A finished run gets the recent explanation with the median step time instead. Each covers only some
    seconds, so a brief load at the end could otherwise make the summary call a useful host harmful.
    """
    if not run.explanations:
        return None
    if not run.finished:
        return run.explanations[-1]
    ordered = sorted(run.explanations, key=lambda speed: speed["step_seconds"])
    return ordered[len(ordered) // 2]


def describe_spares(run: BaseRun, now: float) -> dict[str, SpareDocument]:
    """Return the status of each spare by its name, except for dead and disabled ones."""
    review = run.spare_review
    retry = None
    if not run.finished:
        retry = max(review.policy.retry_at - run.seconds(now), 0.0)
    return {
        name: {"reason": reason, "retry_seconds": retry}
        for name, reason in run.workers.spares.items()
        if name in review.seen
    }
