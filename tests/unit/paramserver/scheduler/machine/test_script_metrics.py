"""A script's metrics keep their names and values, or a warning names them."""

from __future__ import annotations

import math
from collections import deque
from typing import Any

import pytest

from nodes.frameworks.member.session import pop_records
from paramserver.config import METRIC_LIMIT, ScriptRunSpec
from paramserver.rpc.wire.registry import decode, encode
from paramserver.scheduler.machine.report import describe
from paramserver.scheduler.machine.script.run import ScriptRun
from paramserver.scheduler.messages import MemberProgress, ResumeRun, RunStatus, ScriptRecord
from paramserver.scheduler.state.journal import MAX_METRIC_WARNINGS, Journal
from paramserver.scheduler.state.records import MAX_POINTS, MetricSums
from tests.harness.runs import A, apply_event, report


def sent(message: object) -> Any:
    """Return a message as its receiver gets it, who also enforces the limit on its size."""
    return decode(*encode(message))


def step(number: int, metrics: dict[str, float]) -> ScriptRecord:
    return ScriptRecord("step", number, examples=4).with_metrics(metrics)


def run_with(*records: ScriptRecord) -> ScriptRun:
    run = ScriptRun(ScriptRunSpec(name="run"), 0.0)
    progress = MemberProgress(0, 0, 0, 0, "script", 0.0, 0.0, 0.0, True, None, [])
    apply_event(run, report(A, member=progress), 0.0)
    waiting = deque(records)
    while waiting:
        progress = progress._replace(generation=1, records=pop_records(waiting))
        apply_event(run, sent(report(A, member=progress)), 0.0)
    return run


def hints(journal: Journal) -> list[str]:
    return [event["message"] for event in journal.notices if event["kind"] == "hint"]


def test_a_metric_is_averaged_over_the_steps_that_have_it_also_after_a_resume() -> None:
    both = {"loss": 1.0, "准确率": 0.75}
    run = run_with(*(step(n, {"loss": 1.0} if n % 2 else both) for n in range(2 * MAX_POINTS)))
    assert describe(run, 0.0)["metrics"] == both
    resumed = ScriptRun(run.spec.model_copy(update={"resumed": True}), 0.0)
    apply_event(resumed, ResumeRun("run", run.progress(0.0), 2 * MAX_POINTS), 0.0)
    assert resumed.statistics.training == run.statistics.training
    assert describe(resumed, 0.0)["curves"]["training"]["metrics"]["准确率"] == [0.75] * MAX_POINTS


@pytest.mark.parametrize(
    ("lost", "name"),
    [
        ({"f1": math.nan}, "'f1'"),
        ({"loss": math.inf}, "'loss'"),
        ({"x" * 1001: 1.0}, "'xxx"),
        ({"\udc80": 1.0}, "udc80"),
    ],
)
def test_a_value_that_is_left_out_is_named_once(lost: dict[str, float], name: str) -> None:
    run = run_with(*(step(number, {**lost, "kept": 0.5}) for number in range(3)))
    assert describe(run, 0.0)["metrics"] == {"kept": 0.5}
    (warning,) = hints(run.journal)
    assert name in warning


def test_a_tasks_omissions_are_named_and_the_warnings_are_bounded() -> None:
    journal = Journal(0.0)
    for number in range(100):
        journal.warn_of_omissions(MetricSums(1, {"loss": 1.0, f"m{number}": math.nan}), 0.0)
    assert len(hints(journal)) == MAX_METRIC_WARNINGS
    assert "'m0'" in hints(journal)[0]
    assert "no further" in hints(journal)[-1]


def test_the_most_metrics_fit_into_the_reports_the_status_and_the_saved_state() -> None:
    charted = {"loss": 0.1} | {f"{number:024}": 0.1 for number in range(31)}
    most = charted | {f"{number:048}": 0.1 for number in range(METRIC_LIMIT.metrics - len(charted))}
    records = []
    for number in range(MAX_POINTS):
        metrics = charted if number < MAX_POINTS - 10 else most | {"one too many": 1.0}
        records.append(step(number, metrics))
        records.append(ScriptRecord("epoch", number + 1, number + 1).with_metrics(metrics))
        records.append(ScriptRecord("validation", number + 1).with_metrics(metrics))
    run = run_with(*records)
    state = sent(RunStatus(0, describe(run, 0.0))).state
    assert state["metrics"].keys() == state["validation"]["last"]["metrics"].keys() == most.keys()
    assert state["curves"]["training"]["metrics"].keys() == charted.keys()
    sent(ResumeRun("run", run.progress(0.0), MAX_POINTS))
    (warning,) = hints(run.journal)
    assert "'one too many'" in warning
    assert not run.journal.has_room_for_report(seen=0)
    assert run.journal.has_room_for_report(seen=run.journal.last_seq)
