"""The admission check: a newcomer must reproduce a member's microbatch before it computes a step.

A joining worker gets only the state that the script has registered. Whether that suffices cannot be
read from the script, but it can be measured: all workers compute the same microbatch, and compare it
with the oldest worker's. One that differs leaves, and the others take over its share, as they do for a
worker that has died. After the step, `nodes.frameworks.loop.checks.drift` compares their objects too.

A missing counter may matter only later, so the members repeat the comparison now and then.
"""

from __future__ import annotations

import time
from collections.abc import Generator, Iterator
from functools import partial
from typing import Any, NamedTuple

from nodes.errors import NotAdmitted
from nodes.frameworks.data import BatchSummary, Part, StepExamples
from nodes.frameworks.loop.checks.drift import is_due
from nodes.frameworks.loop.checks.measurements import (
    FAILED,
    INCONCLUSIVE,
    PASSED,
    ProbeSummary,
    difference,
    tolerance,
)
from nodes.frameworks.loop.checks.rounding import (
    FAIL_FACTOR,
    PERTURBATIONS,
    Distances,
    Measure,
    distances,
    is_settled,
    judge,
    largest,
    may_be_rounding,
    perturb,
)
from nodes.frameworks.loop.script import Script
from nodes.frameworks.loop.step.body import Body
from nodes.frameworks.loop.step.context import StepContext
from nodes.frameworks.loop.workers import oldest
from nodes.frameworks.state import suspects

_TF32_NOISE = Distances(gradient=0.2, norm=0.02, head=0.05, loss=0.02)
"""A bound on the noise that a precise probe removes."""
_OVERRIDE = "; to train on regardless, pass --warn-only admission"
_OTHER_EXAMPLES = (
    "it has loaded other examples, so give all workers the same files and the same seeds"
)


class _Offer(NamedTuple):
    """What a worker says before the comparison.

    Attributes:
        joined_at: See `WorkerExchange.joined_at`.
        has_time: False if its checks have used up their share of the time.
        kind: See `Description.kind`.
        examples: The most examples that it has the memory for.
    """

    joined_at: int
    has_time: bool
    kind: str
    examples: int


class _Result(NamedTuple):
    """What a worker has found: its open loops' lengths, the step's batch, and one microbatch."""

    lengths: list[int | None]
    checksum: int
    content: BatchSummary
    measurement: ProbeSummary


class _Finding(NamedTuple):
    """The outcome of comparing a worker with the oldest one, and a description of the difference.

    ``can_go_on`` is False if the two differ so much that they cannot take a step together.
    """

    outcome: int = PASSED
    text: str = ""
    can_go_on: bool = True


def compare_if_due(body: Body, examples: StepExamples, place: str) -> Iterator[Any]:
    """Run the admission check if there is a newcomer, or if its periodic repetition is due.

    All workers iterate over this generator before a loop over microbatches. It yields the probes that
    the script's loop must compute, and then compares the results with the oldest worker's.

    Raises:
        NotAdmitted: This worker does not reproduce the oldest one.
    """
    context = body.context
    script = body.context.script
    # Within a round of DiLoCo, the workers have different models.
    is_repeated = not script.takes_local_steps and (
        is_due(context.step) or not script.loops[-1].index
    )
    is_required = script.has_newcomers and not (script.takes_local_steps and context.passes)
    if script.workers.is_alone or not (is_required or is_repeated):
        return
    label = f"the admission check at {place} in step {context.step}"
    has_time = is_required or script.budget.allows("admission", script.admission_seconds)
    own = _Offer(script.workers.joined_at, has_time, script.kind, body.pieces()[0].stop)
    offers: dict[str, _Offer] = script.exchange(label, own)
    if len(offers) == 1 or not all(offer.has_time for offer in offers.values()):
        return
    started = time.monotonic()
    reference, findings = yield from _compare(body, examples, label, offers)
    has_failed = any(finding.outcome == FAILED for finding in findings.values())
    # The weights may have drifted within rounding since the last comparison for which there was time.
    if has_failed and not script.takes_local_steps and script.compare(always=True):
        reference, findings = yield from _compare(body, examples, label, offers)
    script.admission_seconds = time.monotonic() - started
    if not is_required:
        script.budget.spend("admission", script.admission_seconds)
    findings = _warn_or_refuse(context, reference, findings)
    if not findings:
        return
    variables = script.exchange(label, suspects.fingerprints(script.state))
    if (name := script.group.name) in findings:
        advice = suspects.advice(variables.get(reference, {}), variables[name])
        finding = findings[name]
        override = _OVERRIDE if finding.can_go_on else ""
        raise NotAdmitted(f"{_describe(context, name, reference, finding)}{advice}{override}")
    for name in findings:
        script.workers.warn_of_earlier_steps(name, offers[name].joined_at)


def _compare(
    body: Body, examples: StepExamples, label: str, offers: dict[str, _Offer]
) -> Generator[Any, None, tuple[str, dict[str, _Finding]]]:
    """Return the oldest worker, and how each worker differs from it."""
    context = body.context
    script = body.context.script
    seed = context.phase.derive_seed("admission", context.step)
    part = Part(0, min(offer.examples for offer in offers.values()), seed)
    # Different kinds of device draw different random numbers from one seed.
    is_mixed = len({offer.kind for offer in offers.values()}) > 1
    measure = partial(body.measure, part, without_noise=is_mixed)
    measurement = yield from measure()
    lengths = [loop.length for loop in script.loops[1:]]
    own = _Result(lengths, examples.checksum, examples.probe(seed), measurement)
    results: dict[str, _Result] = script.exchange(label, own)
    reference = oldest({name: offers[name].joined_at for name in results})
    expected = results[reference]
    findings = {name: _compare_data(expected, result) for name, result in results.items()}
    disputed = [
        name
        for name, result in results.items()
        if findings[name].outcome == PASSED and _gradients_differ(expected, result)
    ]
    if disputed:
        first = {name: results[name].measurement for name in (reference, *disputed)}
        findings |= yield from _compare_gradients(script, label, measure, reference, first)
    return reference, findings


def _compare_data(expected: _Result, found: _Result) -> _Finding:
    if found.lengths != expected.lengths:
        text = (
            f"its loops have the lengths {found.lengths} instead of {expected.lengths}, so give all "
            "workers the same data and the same last epoch"
        )
        return _Finding(FAILED, text, can_go_on=False)
    if found.checksum != expected.checksum:
        return _Finding(FAILED, _OTHER_EXAMPLES, can_go_on=False)
    if not found.content.matches(expected.content):
        return _Finding(FAILED, _OTHER_EXAMPLES)
    return _Finding()


def _gradients_differ(expected: _Result, found: _Result) -> bool:
    pair = (expected.measurement, found.measurement)
    # The check is inconclusive for a dataset with a generator of its own, which has had a warning.
    # A gradient that is not finite is diagnosed by the step itself.
    if None in expected.content or not all(one.is_finite for one in pair):
        return False
    return difference(*pair) > tolerance(*pair)


def _compare_gradients(
    script: Script, label: str, measure: Measure, reference: str, first: dict[str, ProbeSummary]
) -> Generator[Any, None, dict[str, _Finding]]:
    """Decide whether noise explains why some workers' ``first`` probes differ from the oldest one's.

    Only those workers compute, but all take part in the exchanges, and come to the same findings.
    """
    own = None
    own_noise = Distances()
    is_trusted = False
    if script.group.name in first:
        own = yield from measure(is_precise=True)
        repeat = yield from measure(is_precise=True)
        # A faulty worker must not excuse itself with its own noise.
        is_trusted = script.group.name == reference or may_be_rounding(own, repeat, tolerance(own))
        if is_trusted:
            own_noise = distances(own, repeat)
    precise = first | script.exchange(label, own)  # the oldest worker counts even if it has died
    found = {
        name: distances(precise[reference], precise[name]) for name in first if name != reference
    }
    allowed = {name: tolerance(first[reference], first[name]) for name in found}
    noise = dict.fromkeys(found, Distances())
    for seed in PERTURBATIONS:
        if own is not None and is_trusted:
            own_noise = largest(own_noise, (yield from perturb(measure, own, seed)))
        spreads = script.exchange(label, own_noise)
        noise = {
            name: largest(noise[name], spreads[name], spreads.get(reference, Distances()))
            for name in noise
            if name in spreads
        }
        if all(is_settled(found[name], noise[name], allowed[name], seed) for name in noise):
            break
    return {
        name: _conclude((first[reference], first[name]), found[name], noise[name]) for name in noise
    }


def _conclude(
    pair: tuple[ProbeSummary, ProbeSummary], found: Distances, noise: Distances
) -> _Finding:
    """Decide whether the difference between two workers' probes is more than noise.

    ``pair`` has their first probes, and ``found`` is the distance between their precise probes.
    """
    allowed = tolerance(*pair)
    outcome = judge(found, noise, allowed)
    # A difference may also vanish because the first probe has overwritten an unregistered variable.
    if judge(distances(*pair), largest(noise, _TF32_NOISE), allowed) == FAILED:
        outcome = FAILED
    text = (
        f"the loss or gradient of the same microbatch differs by {difference(*pair):.1%}, and the "
        f"gradient's noise is {noise.gradient:.1%}"
    )
    if outcome == FAILED and difference(*pair) <= FAIL_FACTOR * noise.gradient:
        text += ", but the loss, the norm or the last layer differs by more than its own noise"
    return _Finding(outcome, text)


def _warn_or_refuse(
    context: StepContext, reference: str, findings: dict[str, _Finding]
) -> dict[str, _Finding]:
    """Warn of the workers that stay in spite of a finding, and return those that must leave."""
    refused = {}
    for name, finding in findings.items():
        if finding.outcome == INCONCLUSIVE:
            message = (
                f"the run cannot tell whether {name} computes what {reference} does, and keeps it: "
                f"{finding.text}; to be sure, try a few steps in float32"
            )
            context.note_undecided(message)
            context.warn_once(f"inconclusive {name}", message)
        elif finding.outcome == FAILED:
            if finding.can_go_on and "admission" in context.script.warn_only:
                _warn_of_override(context, name, _describe(context, name, reference, finding))
            else:
                refused[name] = finding
    return refused


def _describe(context: StepContext, name: str, reference: str, finding: _Finding) -> str:
    return f"{name} does not reproduce step {context.step} of {reference}: {finding.text}"


def _warn_of_override(context: StepContext, name: str, reason: str) -> None:
    context.note_override("admission")
    context.warn_once(f"failed {name}", f"{reason}; {name} stays because of --warn-only admission")


def note_examples(context: StepContext, examples: StepExamples | None) -> Any:
    """Return this worker's input to `compare_examples`, or None if ``examples`` is None."""
    if examples is None:
        return None
    return context.script.workers.joined_at, examples.probe(context.phase.derive_seed("probe"))


def compare_examples(context: StepContext, notes: dict[str, Any]) -> bool:
    """Check that all workers have loaded the same examples, given their `note_examples`.

    The result is False if a worker differs and must leave the run; see `WorkerExchange.settle`.
    """
    if not all(notes.values()):
        return True
    joined = {name: joined_at for name, (joined_at, _) in notes.items()}
    first = oldest(joined)
    others = [name for name, (_, probe) in notes.items() if not probe.matches(notes[first][1])]
    is_overridden = "admission" in context.script.warn_only
    for name in others:
        reason = (
            f"{name} and {first} have loaded different examples for step {context.step}: give all "
            "workers the same files, draw from the global random generators, and call "
            "run.barrier() first if the main worker alone has drawn from them"
        )
        if is_overridden:
            _warn_of_override(context, name, reason)
        else:
            context.script.workers.settle(joined, first, name, reason + _OVERRIDE)
    return is_overridden or not others
