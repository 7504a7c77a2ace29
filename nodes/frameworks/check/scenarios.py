"""Defines the scenarios, chooses the step of their faults, and judges their runs. It does no I/O."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple

from nodes.frameworks.check.comparison import Comparison, Finding, Observation
from nodes.frameworks.check.journal import Fault, JournalEntry
from paramserver.base import pluralize

MAX_NOISE = 1e-3
"""If undisturbed runs differ by more than this share of their weights, noise would hide a defect."""
MICROBATCH_REMARK = Finding(
    "remark",
    "a variable that the loop over a batch sets has only one worker's microbatches: after that loop, "
    "read batch.loss, batch.metrics or batch.outputs instead",
)
SUSPECTS_REMARK = Finding(
    "remark",
    "some unregistered variables still differ at the end: register those that a longer run needs, "
    "such as a counter that decides when to validate or to stop",
)


class Scenario(NamedTuple):
    """One way in which ``paramserver check`` runs a script: a number of workers, and maybe a fault."""

    name: str
    workers: str
    fault: Fault | None = None


ALONE = Scenario("alone", "1")
REPEAT = Scenario("alone again", "1", "pause")
TWO_WORKERS = Scenario("two workers", "2")
JOIN = Scenario("join", "1:2", "join")
KILL = Scenario("main worker killed", "2", "kill")
RESUME = Scenario("resume", "1", "stop")
SCENARIOS = (ALONE, REPEAT, TWO_WORKERS, JOIN, KILL, RESUME)


@dataclass(frozen=True, slots=True)
class ScenarioResult:
    """The outcome of one scenario, as ``paramserver check`` reports it.

    Attributes:
        name: The scenario's name.
        status: A scenario is inconclusive if its fault did not happen, or if noise would hide a defect.
        summary: What has happened, in a few words.
        findings: The failures, and then the warnings and remarks.
        suspects: The unregistered variables that may explain a difference, or that differ to the end.
    """

    name: str
    status: Literal["passed", "failed", "inconclusive"]
    summary: str
    findings: Sequence[Finding] = ()
    suspects: Sequence[str] = ()


def choose_fault_step(baseline: Observation) -> int | None:
    """Return the number of steps after which to inject faults, or None if the run is too short.

    The step is late in the last phase, where a joining worker skips the most code. The choice avoids
    the first epoch, in which unregistered variables still have their initial values. If possible, it
    also avoids the last, so that a deferred worker can still join, and a running average can recover.
    """
    steps = baseline.steps
    boundaries = [one for one in baseline.select("boundary") if 0 < one.step < steps]
    if not boundaries:
        return None
    boundaries = [one for one in boundaries if one.phase == boundaries[-1].phase]
    starts = {loop.step for loop in baseline.select("loop")}
    within_loops = [one for one in boundaries if one.text == "step" and one.step not in starts]
    boundaries = within_loops or boundaries
    epochs = sorted({one.epoch for one in boundaries})
    epoch = epochs[-2] if len(epochs) > 2 else epochs[-1]
    candidates = [one.step for one in boundaries if one.epoch == epoch]
    return candidates[len(candidates) // 2]


def judge_baseline(run: Observation) -> ScenarioResult:
    """Judge the first undisturbed run, which only has to finish."""
    if run.error is not None:
        return _unfinished(ALONE, run)
    epochs = len({record.epoch for record in run.select("step")})
    summary = (
        f"{pluralize(run.steps, 'step')} in {pluralize(epochs, 'epoch')}, "
        f"{pluralize(len(run.files), 'file')} written"
    )
    return _conclude(ALONE, summary, _incidents(run), is_conclusive=run.steps > 0)


def judge_repeat(run: Observation, comparison: Comparison) -> ScenarioResult:
    """Judge the second undisturbed run, and report what differs from the first without any fault."""
    if run.error is not None:
        return _unfinished(REPEAT, run)
    findings = _incidents(run)
    if names := comparison.uncompared_files():
        more = f" and {len(names) - 1:,} more" if names[1:] else ""
        text = f"files that differ in every run are not compared: {names[0]}{more}"
        findings.append(Finding("remark", text))
    summary = "the same weights, bit for bit"
    if not comparison.is_exact:
        summary = f"the weights differ by {100 * comparison.noise:.3g} % without any fault"
        text = "for an exact comparison, seed all generators, and use deterministic algorithms"
        findings.append(Finding("remark", text))
    return _conclude(REPEAT, summary, findings, is_conclusive=comparison.noise <= MAX_NOISE)


def judge(
    scenario: Scenario, run: Observation, comparison: Comparison, healthy: Observation | None
) -> ScenarioResult:
    """Decide whether a scenario passes, by comparing its run with the two undisturbed runs.

    `Comparison.suspects` describes ``healthy``.
    """
    suspects = comparison.suspects(run, healthy)
    if run.error is not None:
        return _unfinished(scenario, run, suspects)
    differences = comparison.differences(run)
    findings = _incidents(run) + differences
    if not differences and not run.select("deferred", "turned_away", "failed"):
        # The shortened loops may end before a lost variable has any effect.
        suspects = comparison.suspects(run, healthy, at_end=True) if scenario.fault else []
        if suspects:
            findings.append(SUSPECTS_REMARK)
    if (omission := _omission(scenario, run)) is not None:
        return _conclude(scenario, omission, findings, suspects, is_conclusive=False)
    is_conclusive = comparison.noise <= MAX_NOISE
    if any(finding.severity == "failure" for finding in differences):
        summary = "the results differ"
        if scenario.fault is None and not suspects:  # one worker does have the last microbatch
            findings.append(MICROBATCH_REMARK)
    elif comparison.is_exact:
        summary = "the same weights, bit for bit"
    else:
        summary = "the weights differ no more than undisturbed runs allow"
    for fault in run.select("fault"):
        summary += f" (disturbed after step {fault.step} of {run.steps})"
    return _conclude(scenario, summary, findings, suspects, is_conclusive=is_conclusive)


def _omission(scenario: Scenario, run: Observation) -> str | None:
    """Return the part of a scenario that did not happen, or None if all of it did."""
    if scenario.fault is None:
        return None if len(_members(run)) > 1 else "the second worker took no step"
    if not (faults := run.select("fault")):
        return "the script did not reach the step of the fault"
    later = run.records[run.records.index(faults[0]) :]
    newcomers = {record.pid for record in later if record.kind == "started"}
    return None if newcomers & _members(run) else "no new worker took a step"


def _members(run: Observation) -> set[int]:
    """Return the processes that have completed a step, and were not sent away afterward."""
    last = {record.pid: record.kind for record in run.select("step", "deferred", "turned_away")}
    return {pid for pid, kind in last.items() if kind == "step"}


def _incidents(run: Observation) -> list[Finding]:
    """Return what the run itself has reported, without repetitions."""

    def describe(record: JournalEntry) -> Finding:
        if record.kind == "warning":
            return Finding("warning", record.text)
        if record.kind == "deferred":
            return Finding("remark", f"a new worker had to wait for the next epoch: {record.text}")
        if record.kind == "turned_away":
            return Finding("failure", f"a new worker was turned away: {record.text}")
        return Finding("failure", f"a worker failed: {record.text}")

    # Each further try of a new worker gives nearly the same reason.
    rejections = run.select("turned_away") or run.select("deferred")
    records = rejections[:1] + run.select("failed", "warning")
    findings = [describe(record) for record in records if record.text not in (run.error or "")]
    if run.restarts:
        findings.append(Finding("remark", "the run had to restart from its last checkpoint"))
    return list(dict.fromkeys(findings))


def _unfinished(
    scenario: Scenario, run: Observation, suspects: Sequence[str] = ()
) -> ScenarioResult:
    findings = [Finding("failure", str(run.error)), *_incidents(run)]
    summary = f"the run ended after {pluralize(run.steps, 'step')}"
    return _conclude(scenario, summary, findings, suspects)


def _conclude(
    scenario: Scenario,
    summary: str,
    findings: Sequence[Finding],
    suspects: Sequence[str] = (),
    *,
    is_conclusive: bool = True,
) -> ScenarioResult:
    findings = sorted(findings, key=lambda finding: finding.severity != "failure")
    if findings and findings[0].severity == "failure":
        return ScenarioResult(scenario.name, "failed", summary, findings, suspects)
    if not is_conclusive:
        return ScenarioResult(scenario.name, "inconclusive", summary, findings, suspects)
    return ScenarioResult(scenario.name, "passed", summary, findings, suspects)
