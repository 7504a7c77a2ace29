"""The gradient check: a gradient of unusual size counts only if its device proves to be sound.

A gradient is *suspicious* if its norm exceeds its worker's `NormLimit`. That says nothing about the
cause, which may be a rare example as well as a faulty device. The check finds the cause in two ways:

1. The step is computed again. If the result differs, the device has made a mistake, and the sound
   result counts. A second such mistake quarantines the worker.
2. If the result repeats, the workers *test their devices*: all compute the suspicious examples with the
   same weights, and those that the others outvote are quarantined.

The two alternate `ROUNDS` times, because a device may be wrong in only some of its computations. If
nothing has differed, the data is the cause, and the gradient counts.

Between two merges of local steps, the other workers are elsewhere and have other weights, so the test
must wait; see `nodes.frameworks.loop.local_steps.clipping`.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Generator, Iterator, Mapping, Sequence
from statistics import median_low
from typing import Any, NamedTuple

from nodes.errors import DevicesDisagree, FaultyWorker
from nodes.frameworks.data import BatchSummary, Part, summarize
from nodes.frameworks.loop.checks.probes import Probes
from nodes.frameworks.loop.step.body import Body
from nodes.frameworks.loop.step.context import LoopKey, StepContext
from paramserver.base import Span
from paramserver.scheduler import OUTLIER_FACTOR, norms_agree, outvoted

log = logging.getLogger(__name__)

ROUNDS = 3
"""How often a suspicious gradient must be reproduced."""
NEGLIGIBLE = 1e-5
"""A gradient that is this much smaller than the limit may consist of rounding errors."""
_ADVICE = "check this worker's hardware"


class GradientNorm(NamedTuple):
    """The size of the gradient that one worker has computed for some consecutive microbatches.

    Attributes:
        worker: The worker's name.
        start: The first of the examples, by its position in the step.
        stop: The position after the last one.
        norm: The L2 norm that the step's gradient would have if all examples were like these.
        limit: The value of that worker's `NormLimit`, or infinity if it cannot repeat a step.
    """

    worker: str
    start: int
    stop: int
    norm: float
    limit: float


class GradientCheck:
    """Judges the tries of one execution of a loop over microbatches.

    Args:
        body: The loop's body.
        key: The loop.

    Attributes:
        limit: This worker's limit for that loop.
        waits_for_test: True if the devices cannot be tested now, so that no norm can be confirmed.
    """

    def __init__(self, body: Body, key: LoopKey) -> None:
        self._body = body
        self._context = body.context
        self._script = body.context.script
        self.limit = self._context.norm_limits[key]
        self.waits_for_test = False
        self._suspicious: dict[tuple[str, int, int], list[float]] = {}  # with the norm of each try
        self._loaded: dict[tuple[str, int, int], Sequence[Any]] = {}

    def describe(self, examples: Span, loaded: Sequence[Any], norm: float) -> GradientNorm:
        """Return the entry for a gradient of this worker, which has used the microbatches ``loaded``.

        A dataset with a random generator of its own gives other examples in each try. A difference
        then says nothing about the device, so the check ends for this worker.
        """
        context = self._context
        key = self._script.group.name, examples.start, examples.stop
        if key in self._suspicious:
            first = summarize(self._loaded[key], self._script.framework)
            if not first.matches(summarize(loaded, self._script.framework)):
                context.can_repeat_steps = False
                log.warning(
                    f"step {context.step} had other examples when it was computed again, so wrong "
                    "gradients cannot be detected: let the dataset use the global random generators"
                )
        self._loaded[key] = loaded
        return GradientNorm(*key, norm, self.limit.value if context.can_repeat_steps else math.inf)

    def accepts(self, norms: Sequence[GradientNorm]) -> bool:
        """Return True if a try with these ``norms`` counts, and False if it must be repeated.

        In a synchronous step, all workers pass the same norms, and get the same result.

        Raises:
            FaultyWorker: This worker has contradicted itself for the second time.
        """
        earlier = self._suspicious
        self._suspicious = {}
        for one in norms:
            tries = earlier.get(one[:3], [])
            if tries and one.limit < math.inf and not norms_agree(tries[-1], one.norm):
                self._record_mistake(one, tries[-1])
                tries = []
            if self._is_suspicious(one, norms):
                self._suspicious[one[:3]] = [*tries, one.norm]
        if any(len(tries) <= ROUNDS for tries in self._suspicious.values()):
            return False
        if not (self._suspicious and self.waits_for_test):
            largest = max((one.norm for one in norms), default=0.0)
            self.limit.confirm(largest)
            self.limit.record(largest)
        return True

    def _is_suspicious(self, one: GradientNorm, norms: Sequence[GradientNorm]) -> bool:
        """Return True unless a norm is within its limit, or most other workers' are about as large.

        The first gradient of a worker that steps alone has nothing to be compared with. If there are
        other workers, the admission check has just tested its device.
        """
        if not one.limit and self._context.steps_alone and math.isfinite(one.norm):
            return False
        others = [other.norm for other in norms if other.worker != one.worker]
        return not one.norm <= max(one.limit, OUTLIER_FACTOR * median_low(others or [0.0]))

    def _record_mistake(self, one: GradientNorm, before: float) -> None:
        """Act on a worker whose gradient for the same examples had the norm ``before`` a moment ago."""
        context = self._context
        problem = (
            f"{one.worker} has computed its gradient of step {context.step} twice, with the norms "
            f"{before:.3g} and {one.norm:.3g}"
        )
        if one.worker == self._script.group.name:
            if context.has_made_mistake:
                raise FaultyWorker(f"quarantined: {problem}, and not for the first time: {_ADVICE}")
            context.has_made_mistake = True
        log.warning(f"{problem}. The wrong result was not used, but check that worker's hardware")

    def before_next_try(self) -> Iterator[Any]:
        """In a synchronous step, test the devices with the examples of each suspicious gradient."""
        if not self._context.steps_alone:
            for _, start, stop in self._suspicious:
                yield from compare_devices(self._body, Span(start, stop), self.limit.value)


def compare_devices(body: Body, examples: Span, limit: float) -> Generator[Any, None, bool]:
    """Let all workers, which must have the same weights, compute some examples of the step as probes.

    The probes have no noise, because different kinds of device draw different random numbers.

    Args:
        body: The loop's body.
        examples: Their positions in the step.
        limit: The value of this worker's `NormLimit`.

    Returns:
        False if the test has shown nothing, because the examples have no gradient to speak of.

    Raises:
        FaultyWorker, DevicesDisagree: See `vote`.
    """
    context = body.context
    script = context.script
    label = f"the test of the devices in step {context.step}"
    spans = [(one.start, one.stop) for one in body.pieces()]
    own = [span for span in spans if examples.start <= span[0] < examples.stop]
    plans, limits = zip(*script.exchange(label, (own, limit)).values(), strict=True)
    probes = Probes(body)
    norms = []
    contents = []
    for start, stop in max(plans, key=len):  # the smallest pieces, which fit all devices
        part = Part(start, stop, context.phase.derive_seed("probe", context.step, start))
        summary = yield from probes.first(part, without_noise=True)
        norms.append(summary.norm)
        contents.append(probes.content(part))
    results = script.exchange(label, (math.hypot(*norms), contents))
    if all(norm <= NEGLIGIBLE * max(limits) for norm, _ in results.values()):
        return False
    _, expected = next(iter(results.values()))
    if all(
        all(map(BatchSummary.matches, found, expected, strict=False))
        for _, found in results.values()
    ):
        vote(context, {name: norm for name, (norm, _) in results.items()})
    return True


def vote(context: StepContext, norms: Mapping[str, float]) -> list[str]:
    """Return the workers that must leave, given the norm of each one's gradient for the same probes.

    Raises:
        FaultyWorker: The other workers have outvoted this one.
        DevicesDisagree: The workers differ, and no group of them is the largest.
    """
    losers = outvoted({name: [norm] for name, norm in norms.items()})
    found = ", ".join(f"{name} has {norm:.3g}" for name, norm in norms.items())
    problem = f"for the same examples of step {context.step}, the gradients' norms differ: {found}"
    if losers is None:
        raise DevicesDisagree(
            f"{problem}. No further worker can tell which are right: check their hardware, and "
            "resume the run without the faulty one, or with one more"
        )
    if context.script.group.name in losers:
        raise FaultyWorker(f"quarantined: {problem}; {_ADVICE}")
    return losers
