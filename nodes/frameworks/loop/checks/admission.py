"""The admission check: a newcomer must reproduce a member's microbatch before it computes a step.

A joining worker gets only the state that the script has registered. Whether that suffices cannot be
read from the script, but it can be measured: the newcomer and the oldest worker each compute one probe
of the same examples. A newcomer that differs leaves, and the others take over its share, as they do for
a worker that has died. After the step, `nodes.frameworks.loop.checks.drift` compares their objects too.
"""

from __future__ import annotations

import math
from collections.abc import Generator, Iterator, Sequence
from itertools import pairwise
from typing import Any, NamedTuple

from nodes.errors import NotAdmitted, with_causes
from nodes.frameworks.data import OTHER_EXAMPLES_CAUSES, BatchSummary, StepExamples
from nodes.frameworks.loop.checks.comparison import (
    MIN_NORM,
    OTHER_DEVICE,
    ProbeSummary,
    find_difference,
)
from nodes.frameworks.loop.checks.gradients import vote
from nodes.frameworks.loop.checks.probes import Probes
from nodes.frameworks.loop.step.context import StepContext
from nodes.frameworks.loop.workers import NEWCOMER, oldest
from nodes.frameworks.state import suspects
from paramserver.scheduler import norms_agree

MAX_LOSS_DIFFERENCE = max(tolerance.loss for tolerance in OTHER_DEVICE.values())
_OVERRIDE = "\nTo train on regardless, pass --warn-only admission"
_OTHER_EXAMPLES = with_causes("it has loaded other examples", *OTHER_EXAMPLES_CAUSES)


class _Offer(NamedTuple):
    """What a worker says before the comparison.

    Attributes:
        joined_at: See `WorkerExchange.joined_at`.
        kind: See `Description.kind`.
        examples: Its `Probes.sample_size`.
    """

    joined_at: int
    kind: str
    examples: int


class _Result(NamedTuple):
    """What a worker has found: its open loops' lengths, the step's batch, and one microbatch."""

    lengths: list[int | None]
    checksum: int
    content: BatchSummary
    probe: ProbeSummary


class _Failure(NamedTuple):
    """How a newcomer differs.

    Attributes:
        text: The difference.
        can_go_on: False if the newcomer cannot take a step with the others.
        names_variables: False if a list of unregistered variables would mislead. With other examples,
            all those that the script has computed from its examples differ too.
    """

    text: str
    can_go_on: bool = True
    names_variables: bool = True


def compare_if_due(probes: Probes, examples: StepExamples, place: str) -> Iterator[Any]:
    """Run the admission check if there is a newcomer.

    All workers iterate over this generator before a loop over microbatches. In a newcomer and in the
    oldest worker, it yields the probe that the script's loop must compute.

    Raises:
        NotAdmitted: This worker does not reproduce the oldest one.
        FaultyWorker, DevicesDisagree: See `vote`.
    """
    context = probes.body.context
    script = context.script
    # After their first local loop, the workers may have different models.
    may_differ = script.takes_local_steps and context.passes > 0
    if script.workers.is_alone or not script.has_newcomers or may_differ:
        return
    script.share_statistics()  # with which the probes normalize
    label = f"the admission check at {place} in step {context.step}"
    reference, failures = yield from _compare(probes, examples, label)
    if not failures:
        return
    variables = script.exchange(label, suspects.fingerprints(script.state))
    for name, failure in failures.items():
        reason = f"{name} does not reproduce step {context.step} of {reference}: {failure.text}"
        if failure.can_go_on and "admission" in script.warn_only:
            _warn_of_override(context, name, reason)
        elif name == script.group.name:
            if failure.names_variables:
                reason += suspects.advice(variables.get(reference, {}), variables[name])
            raise NotAdmitted(reason + (_OVERRIDE if failure.can_go_on else ""))


def _compare(
    probes: Probes, examples: StepExamples, label: str
) -> Generator[Any, None, tuple[str, dict[str, _Failure]]]:
    """Return the oldest worker, and the newcomers that differ from it."""
    script = probes.body.context.script
    while True:  # each further round has fewer workers
        own = _Offer(script.workers.joined_at, script.kind, probes.sample_size())
        offers: dict[str, _Offer] = script.exchange(label, own)
        reference = oldest({name: offer.joined_at for name, offer in offers.items()})
        offers = {k: v for k, v in offers.items() if k == reference or v.joined_at == NEWCOMER}
        if len(offers) == 1:
            return reference, {}
        result = None
        if script.group.name in offers:
            sample = probes.sample(min(offer.examples for offer in offers.values()))
            # Different kinds of device draw different random numbers from one seed.
            is_mixed = len({offer.kind for offer in offers.values()}) > 1
            probe = yield from probes.first(sample, without_noise=is_mixed or probes.halves_sample)
            lengths = [loop.length for loop in script.loops[1:]]
            result = _Result(lengths, examples.checksum, examples.probe(sample.seed), probe)
        results = {k: v for k, v in script.exchange(label, result).items() if v is not None}
        is_untried = offers[reference].joined_at == script.progress.steps
        if is_untried and _only_gradients_differ(list(results.values())):
            losers = vote(probes.body.context, {k: v.probe.norm for k, v in results.items()})
            results = {name: one for name, one in results.items() if name not in losers}
        if reference in results:
            failures = {name: _judge(results[reference], one) for name, one in results.items()}
            return reference, {name: failure for name, failure in failures.items() if failure}


def _only_gradients_differ(results: Sequence[_Result]) -> bool:
    """Return True if probes of the same examples have one loss, but gradients of unlike sizes.

    Missing state would change the loss too, so this points to a device. If the oldest worker has not
    trained yet, its own is as likely to be the faulty one as any newcomer's.
    """
    pairs = list(pairwise(one.probe for one in results))
    return (
        len({one.checksum for one in results}) == 1
        and all(
            one.probe.is_finite for one in results
        )  # otherwise, the step itself finds the cause
        and all(math.isclose(a.loss, b.loss, rel_tol=MAX_LOSS_DIFFERENCE) for a, b in pairs)
        and max(one.probe.norm for one in results) > MIN_NORM
        and not all(norms_agree(a.norm, b.norm) for a, b in pairs)
    )


def _judge(expected: _Result, found: _Result) -> _Failure | None:
    """Return how a newcomer's result differs from the oldest worker's, or None if they agree."""
    if found.lengths != expected.lengths:
        text = (
            f"its loops have the lengths {found.lengths} instead of {expected.lengths}, so give all "
            "workers the same data and the same last epoch"
        )
        return _Failure(text, can_go_on=False)
    if found.checksum != expected.checksum:
        return _Failure(_OTHER_EXAMPLES, can_go_on=False, names_variables=False)
    if not found.content.matches(expected.content):
        return _Failure(_OTHER_EXAMPLES, names_variables=False)
    # A dataset with state of its own gives each worker other examples, and has had a warning.
    # A gradient that is not finite is diagnosed by the step itself.
    if None in expected.content or not (expected.probe.is_finite and found.probe.is_finite):
        return None
    difference = find_difference(expected.probe, [found.probe], OTHER_DEVICE)
    return _Failure(f"for the same microbatch, {difference}") if difference else None


def _warn_of_override(context: StepContext, name: str, reason: str) -> None:
    context.note_override("admission")
    context.warn_once(f"failed {name}", f"{reason}\n{name} stays because of --warn-only admission")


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
        step = context.script.progress.steps
        problem = f"{name} and {first} have loaded different examples for step {step}"
        reason = with_causes(problem, *OTHER_EXAMPLES_CAUSES)
        if is_overridden:
            _warn_of_override(context, name, reason)
        else:
            context.script.workers.settle(joined, first, name, reason + _OVERRIDE)
    return is_overridden or not others
