"""Defines the scenarios, chooses the step of their faults, and judges their runs. It does no I/O."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple

from nodes.frameworks.check.comparison import Comparison, Finding, Observation
from nodes.frameworks.check.journal import CheckEvent, Fault
from nodes.frameworks.state.suspects import listing
from paramserver.base import pluralize

NOISE_FINDING = Finding(
    "undecided",
    "noise may hide a defect: seed all generators, and check on the CPU if an operator has no "
    "deterministic form",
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
        status: A scenario is inconclusive if nothing has failed, but it could not be rehearsed, or
            the weights are noisy.
        summary: What has happened, in a few words.
        findings: What the checks have found, with the most severe finding first.
        suspects: The script's unregistered variables that may explain why its result differs from
            an undisturbed run's. A scenario that has passed has none.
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
    findings = _incidents(run)
    if not run.steps:
        findings.append(Finding("undecided", "the script takes no step"))
    return _conclude(ALONE, summary, findings)


def judge_repeat(run: Observation, comparison: Comparison) -> ScenarioResult:
    """Judge the second undisturbed run, and report what differs from the first without any fault."""
    if run.error is not None:
        return _unfinished(REPEAT, run)
    findings = _incidents(run)
    summary = "the same weights, bit for bit"
    if not comparison.is_exact:
        summary = f"the weights differ by up to {comparison.noise:.3g} without any fault"
        findings.append(NOISE_FINDING)
    elif names := comparison.incomparable():
        text = f"what differs even between undisturbed runs is not compared: {listing(names)}"
        findings.append(Finding("remark", text))
    return _conclude(REPEAT, summary, findings)


def judge(
    scenario: Scenario, run: Observation, comparison: Comparison, healthy: Observation | None
) -> ScenarioResult:
    """Decide whether a scenario passes, by comparing its run with the undisturbed runs.

    `Comparison.suspects` describes ``healthy``.
    """
    suspects = comparison.suspects(run, healthy)
    if run.error is not None:
        return _unfinished(scenario, run, suspects)
    differences = comparison.differences(run, healthy)
    findings = _incidents(run) + differences
    for reason in dict.fromkeys(record.text for record in run.select("inexact")):
        # A run takes a small difference for rounding. Without any noise, it is the script's.
        is_defect = comparison.is_exact and len(run.devices) <= 1
        text = f"the run is not bit-identical: {reason}"
        findings.append(Finding("failure" if is_defect else "undecided", text))
    if (omission := _omission(scenario, run)) is not None:
        findings.append(Finding("undecided", omission))
        return _conclude(scenario, "not rehearsed", findings, suspects)
    if any(finding.severity == "failure" for finding in differences):
        summary = "the results differ"
    elif comparison.is_exact:
        summary = "the same weights, bit for bit"
    else:
        summary = "the weights agree within the noise"
        findings.append(NOISE_FINDING)
    for fault in run.select("fault"):
        summary += f" (disturbed after step {fault.step} of {run.steps})"
    return _conclude(scenario, summary, findings, suspects)


def skip(scenario: Scenario, reason: str) -> ScenarioResult:
    """Return the result of a scenario that cannot be run."""
    return _conclude(scenario, "not rehearsed", [Finding("undecided", reason)])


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

    def describe(record: CheckEvent) -> Finding:
        if record.kind == "warning":
            return Finding("warning", record.text)
        if record.kind == "given_up":
            return Finding("undecided", record.text)
        if record.kind == "deferred":
            return Finding("remark", f"a new worker had to wait for the next epoch: {record.text}")
        if record.kind == "turned_away":
            return Finding("failure", f"a new worker was turned away: {record.text}")
        return Finding("failure", f"a worker failed: {record.text}")

    # Each further try of a new worker gives nearly the same reason.
    rejections = run.select("turned_away") or run.select("deferred")
    records = rejections[:1] + run.select("failed", "given_up", "warning")
    findings = [describe(record) for record in records if record.text not in (run.error or "")]
    if run.restarts:
        findings.append(Finding("remark", "the run had to restart from its last checkpoint"))
    return list(dict.fromkeys(findings))


def _unfinished(
    scenario: Scenario, run: Observation, suspects: Sequence[str] = ()
) -> ScenarioResult:
    if run.select("out_of_memory"):
        return _out_of_memory(scenario, run)
    findings = [Finding("failure", str(run.error)), *_incidents(run)]
    summary = f"the run ended after {pluralize(run.steps, 'step')}"
    return _conclude(scenario, summary, findings, suspects)


def _out_of_memory(scenario: Scenario, run: Observation) -> ScenarioResult:
    """Return the result of a scenario that has run out of memory, which leaves it undecided.

    Later incidents are ignored, because the lack of memory may have caused them.
    """
    first = run.select("out_of_memory")[0]
    earlier = Observation(run.records[: run.records.index(first)])
    remedy = "give the script a smaller model or batch for the check"
    if scenario.workers == "1":
        text = f"a check never shrinks a microbatch: raise --microbatches, or {remedy}"
    else:
        text = (
            f"two copies of the model do not fit: {remedy}, use a machine with two equal GPUs, or "
            "check on the CPU, with CUDA_VISIBLE_DEVICES set to nothing"
        )
    findings = [Finding("undecided", text), Finding("remark", first.text), *_incidents(earlier)]
    return _conclude(scenario, "out of memory", findings)


def _conclude(
    scenario: Scenario,
    summary: str,
    findings: Sequence[Finding],
    suspects: Sequence[str] = (),
) -> ScenarioResult:
    order = ("failure", "undecided", "warning", "remark")
    findings = sorted(findings, key=lambda finding: order.index(finding.severity))
    severities = {finding.severity for finding in findings}
    if "failure" in severities:
        return ScenarioResult(scenario.name, "failed", summary, findings, suspects)
    if "undecided" in severities:
        return ScenarioResult(scenario.name, "inconclusive", summary, findings, suspects)
    return ScenarioResult(scenario.name, "passed", summary, findings)
