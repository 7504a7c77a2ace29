"""The admission check: a newcomer must reproduce a member's microbatch before it computes a step.

A joining worker gets only the state that the script has registered. Whether that suffices cannot be
read from the script, but it can be measured: all workers compute the same microbatch, and compare it
with the oldest worker's. One that differs leaves, and the others take over its share, as they do for a
worker that has died. After the step, `nodes.frameworks.loop.drift` compares their objects too.

A missing counter may matter only later, so the members repeat the comparison now and then.
"""

from __future__ import annotations

import time
from collections.abc import Generator, Iterator
from typing import Any, NamedTuple

from nodes.errors import NotAdmitted
from nodes.frameworks.data import Part, Probe, StepExamples
from nodes.frameworks.loop.body import Body
from nodes.frameworks.loop.context import StepContext
from nodes.frameworks.loop.drift import is_due
from nodes.frameworks.loop.measurements import Measurement, difference, tolerance
from nodes.frameworks.loop.workers import oldest
from nodes.frameworks.state import suspects


class _Offer(NamedTuple):
    """What a worker says before the comparison.

    Attributes:
        joined_at: See `Workers.joined_at`.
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
    content: Probe
    measurement: Measurement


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
    script.admission_seconds = time.monotonic() - started
    if not is_required:
        script.budget.spend("admission", script.admission_seconds)
    if not findings:
        return
    variables = script.exchange(label, suspects.fingerprints(script.state))
    if (name := script.group.name) in findings:
        advice = suspects.advice(variables.get(reference, {}), variables[name])
        raise NotAdmitted(
            f"{name} does not reproduce step {context.step} of {reference}: {findings[name]}{advice}"
        )
    for name in findings:
        script.workers.warn_of_earlier_steps(name, offers[name].joined_at)


def _compare(
    body: Body, examples: StepExamples, label: str, offers: dict[str, _Offer]
) -> Generator[Any, None, tuple[str, dict[str, str]]]:
    """Return the oldest worker, and what is wrong with each worker that differs from it."""
    context = body.context
    script = body.context.script
    seed = context.phase.derive_seed("admission", context.step)
    part = Part(0, min(offer.examples for offer in offers.values()), seed)
    # Different kinds of device draw different random numbers from one seed.
    is_mixed = len({offer.kind for offer in offers.values()}) > 1
    measurement = yield from body.measure(part, without_noise=is_mixed)
    lengths = [loop.length for loop in script.loops[1:]]
    own = _Result(lengths, examples.checksum, examples.probe(seed), measurement)
    results: dict[str, _Result] = script.exchange(label, own)
    reference = oldest({name: offers[name].joined_at for name in results})
    expected, noise = results[reference], 0.0
    if any(_find_difference(expected, result, noise) for result in results.values()):
        repeats = script.exchange(label, (yield from body.measure(part, without_noise=is_mixed)))
        noise = difference(expected.measurement, repeats.get(reference, expected.measurement))
    findings = {name: _find_difference(expected, result, noise) for name, result in results.items()}
    return reference, {name: finding for name, finding in findings.items() if finding}


def _find_difference(expected: _Result, found: _Result, noise: float) -> str:
    """Describe how a worker's result differs from the oldest one's, or return "".

    ``noise`` is the relative difference between two of the oldest worker's own measurements.
    """
    if found.lengths != expected.lengths:
        return (
            f"its loops have the lengths {found.lengths} instead of {expected.lengths}, so give all "
            "workers the same data and the same last epoch"
        )
    if found.checksum != expected.checksum or not found.content.matches(expected.content):
        return "it has loaded other examples, so give all workers the same files and the same seeds"
    pair = expected.measurement, found.measurement
    # The check is inconclusive for a dataset with a generator of its own, which has had a warning.
    # A gradient that is not finite is diagnosed by the step itself.
    if None in expected.content or not all(one.is_finite for one in pair):
        return ""
    if (distance := difference(*pair)) > tolerance(*pair, noise=noise):
        return f"the loss or gradient of the same microbatch differs by {distance:.1%}"
    return ""


def note_examples(context: StepContext, examples: StepExamples | None) -> Any:
    """Return what `compare_examples` needs from this worker, if ``examples`` are compared."""
    if examples is None:
        return None
    return context.script.workers.joined_at, examples.probe(context.phase.derive_seed("probe"))


def compare_examples(context: StepContext, notes: dict[str, Any]) -> bool:
    """Return False if a worker has loaded other examples, and leaves; see `Workers.settle`."""
    if not all(notes.values()):
        return True
    joined = {name: joined_at for name, (joined_at, _) in notes.items()}
    first = oldest(joined)
    others = [name for name, (_, probe) in notes.items() if not probe.matches(notes[first][1])]
    for name in others:
        reason = (
            f"{name} and {first} have loaded different examples for step {context.step}: give all "
            "workers the same files, draw from the global random generators, and call "
            "run.barrier() first if the main worker alone has drawn from them"
        )
        context.script.workers.settle(joined, first, name, reason)
    return not others
