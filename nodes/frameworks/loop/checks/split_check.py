"""Measures whether a step's gradient depends on how its batch is split into microbatches.

The gradient of some examples is compared with that of their two halves, weighted as the script has
declared. Random numbers and batch statistics would differ between the two, so the body runs without
noise. If the gradients differ, further probes tell whether rounding or other noise explains that.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Collection, Generator, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple

from nodes.frameworks.data import Part, children, split_batch, summarize
from nodes.frameworks.loop.checks.measurements import (
    FAILED,
    INCONCLUSIVE,
    PASSED,
    ProbeSummary,
    combine,
    gradient_difference,
    tolerance,
)
from nodes.frameworks.loop.checks.rounding import (
    PERTURBATIONS,
    Distances,
    distances,
    is_settled,
    judge,
    largest,
    perturb,
)
from nodes.frameworks.loop.step.body import Body
from paramserver.errors import UserError

log = logging.getLogger(__name__)

BATCH_STATISTICS = "batch statistics"
"""How a finding names batch normalization that a probe could not turn off."""
MAX_EXAMPLES = 32
"""The most examples that are compared. A wrong weight shows best in a few."""
MARGIN = 3.0
"""A difference fails the check if it is this many times the tolerance. Below, it is inconclusive."""
OTHER_SEEDS = 3
"""The number of further seeds with which the check looks for noise."""
SUM_TOLERANCE = 0.1
"""A loss counts as a sum if it is within this fraction of the sum of its halves' losses."""


class Verdict(NamedTuple):
    """The result of a split check, with the finding and the advice for the message to the user."""

    outcome: int = PASSED
    finding: str = ""
    remedy: str = ""


class SplitCheck:
    """Checks that some examples give the same gradient in one microbatch as in two halves.

    Creating the object chooses and loads the examples, and `measure` runs the check.

    Attributes:
        load_failure: The verdict if the batch cannot be split at all, or else None.
    """

    def __init__(self, body: Body) -> None:
        self._body = body
        self._context = body.context
        self._trials = self._choose_trials()
        self._parts = self._trials[0] if self._trials else []
        self.load_failure: Verdict | None = None
        self._measured: dict[Part, ProbeSummary] = {}  # the trials may have halves in common
        self._verdicts: dict[int, Verdict] = {}
        self._is_precise = False
        try:
            self._loaded = [body.load(part) for part in self._parts]
        except UserError as error:
            self.load_failure = Verdict(FAILED, str(error))

    def _choose_trials(self) -> list[list[Part]]:
        """Return the trials of the check. Each is a range of examples, followed by its two halves.

        The list is empty if a microbatch is too small to be halved.

        The first halves meet where the batch is really cut, since sorted data differs most there. Two
        halves may have the same weight by chance, so the other choices are tried in a first check.
        """
        context = self._context
        count = self._body.sizes[0]
        pieces = [part for part in self._body.pieces() if part.stop <= count]
        size = max(part.stop - part.start for part in pieces)
        least = 2 * context.splitter.min_examples
        if context.options.falls_back_to_whole_batches:  # so a whole batch must fit in memory
            size = min(max(size, least), count, context.splitter.max_examples or count)
        if not context.splitter.is_fixed:  # on whose size the script may rely
            size = min(size, MAX_EXAMPLES)
        if size < least:
            return []
        left = max(size // 4 * 2, 1)  # mixup, for one, needs an even number
        cut = pieces[len(pieces) // 2].start or count // 2
        middle = min(max(cut - left, 0), count - size)
        cuts = [(start, start + left) for start in dict.fromkeys([middle, 0, count - size])]
        if size == count and left >= 4:  # there are no other examples, but there is an uneven cut
            cuts.append((0, left // 4 * 2))
        seed = context.phase.derive_seed("split", context.step, context.passes)
        return [
            [Part(start, start + size, seed), Part(start, at, seed), Part(at, start + size, seed)]
            for start, at in cuts
        ]

    def measure_share(
        self, noise: float, rank: int, workers: int
    ) -> Generator[Any, None, list[str]]:
        """Run this worker's share of the trials in a loop's first check; return those that passed."""
        passed = []
        for number in range(rank, len(self._trials), workers):
            verdict = yield from self._run_trial(number, noise, is_first=True)
            if verdict.outcome != PASSED:
                break
            passed.append(str(self._trials[number]))
        return passed

    def measure(
        self, noise: float, passed: Collection[str], *, is_first: bool
    ) -> Generator[Any, None, Verdict]:
        """Execute the probes, and return the verdict.

        Args:
            noise: The difference between two repeats of a microbatch, if the repeat check has failed.
            passed: The results of all workers' `measure_share`. Those trials are left out.
            is_first: True in a loop's first check. A later check passes if it cannot measure
                anything.
        """
        if not self._parts:
            if is_first and self._body.pieces()[0].stop < self._body.sizes[0]:
                return Verdict(INCONCLUSIVE, "a microbatch has too few examples to be halved")
            return Verdict()
        for number, parts in enumerate(self._trials if is_first else self._trials[:1]):
            if str(parts) not in passed:
                verdict = yield from self._run_trial(number, noise, is_first=is_first)
                if verdict.outcome != PASSED:
                    return verdict
        return Verdict()

    def _run_trial(
        self, number: int, noise: float, *, is_first: bool
    ) -> Generator[Any, None, Verdict]:
        if number not in self._verdicts:
            if self._parts != self._trials[number]:
                self._parts = self._trials[number]
                self._loaded = [self._body.load(part) for part in self._parts]
            self._verdicts[number] = yield from self._try(
                noise, must_be_finite=is_first and not number
            )
        return self._verdicts[number]

    def _try(self, noise: float, *, must_be_finite: bool) -> Generator[Any, None, Verdict]:
        """Return the verdict on the examples that are loaded."""
        whole, *halves = yield from self._probe_all()
        if not whole.is_finite:
            outcome = INCONCLUSIVE if must_be_finite else PASSED
            return Verdict(outcome, "the gradient of the examples that it has tried is not finite")
        allowed = tolerance(whole, *halves, noise=noise)
        excuse = ""
        if _error(whole, halves) > allowed and self._is_data_random():
            if (cut := self._cut_whole()) is None:
                excuse = "random numbers in the dataset"
            else:
                self._loaded[1:] = cut
                self._measured.clear()
                whole, *halves = yield from self._probe_all()
        needs_noise = not (excuse or whole.has_batch_statistics)  # which are inconclusive anyway
        if _error(whole, halves) > allowed and needs_noise and not self._is_precise:
            self._is_precise = True
            self._measured.clear()
            whole, *halves = yield from self._probe_all()
        error = _error(whole, halves)
        if error <= allowed:
            return Verdict()
        if needs_noise:
            found = distances(whole, combine(halves, whole))
            spread = yield from self._measure_noise(whole, found, allowed)
            outcome = judge(found, spread, allowed)
            if outcome == PASSED:
                return Verdict()
            if outcome == INCONCLUSIVE:
                excuse = f"its noise of {spread.gradient:.1%}"
        return (yield from self._judge(whole, halves, error, allowed, excuse))

    def _measure_noise(
        self, whole: ProbeSummary, found: Distances, allowed: float
    ) -> Generator[Any, None, Distances]:
        measure = partial(self._probe, self._parts[0], self._loaded[0])
        noise = Distances()
        for seed in PERTURBATIONS:
            noise = largest(noise, (yield from perturb(measure, whole, seed)))
            if is_settled(found, noise, allowed, seed):
                break
        return noise

    def _judge(
        self,
        whole: ProbeSummary,
        halves: Sequence[ProbeSummary],
        error: float,
        allowed: float,
        excuse: str,
    ) -> Generator[Any, None, Verdict]:
        """Decide whether the ``error`` between the whole and its halves fails the check.

        That takes further probes. ``excuse`` describes a harmless cause of the error, if one is
        known.
        """
        part = self._parts[0]
        examples = f"{part.stop - part.start} examples"
        if math.isinf(error):
            finding = f"the gradient and the loss of {examples} are finite, but not those of a half"
            is_overflow = all(math.isfinite(half.loss) for half in halves)
            return Verdict(INCONCLUSIVE if is_overflow else FAILED, finding)
        finding = f"the gradient of {examples} differs by {error:.1%} from that of their two halves"
        others = []
        for seed in range(OTHER_SEEDS):
            other = yield from self._probe(part._replace(seed=seed), self._loaded[0])
            others.append(other)
        if not whole.is_declared and all(_is_sum(one, halves) for one in [whole, *others]):
            return Verdict(FAILED, finding, 'it seems to be a sum, so pass reduction="sum" with it')
        if any(gradient_difference(whole, other) > allowed / MARGIN for other in others):
            excuse = "random numbers"
        elif whole.has_batch_statistics:
            excuse = BATCH_STATISTICS
        elif error <= MARGIN * allowed and not excuse:
            remedy = "check that each mean over tokens or targets has their number as its weight"
            return Verdict(INCONCLUSIVE, f"{finding}, which is much for rounding", remedy)
        if excuse:
            return Verdict(INCONCLUSIVE, f"{finding}, which {excuse} may explain")
        return Verdict(FAILED, finding)

    def _probe_all(self) -> Generator[Any, None, list[ProbeSummary]]:
        for part, loaded in zip(self._parts, self._loaded, strict=True):
            if part not in self._measured:
                self._measured[part] = yield from self._probe(part, loaded)
        return [self._measured[part] for part in self._parts]

    def _probe(self, part: Part, loaded: Any, **fields: Any) -> Generator[Any, None, ProbeSummary]:
        fields.setdefault("is_precise", self._is_precise)
        try:
            return (
                yield from self._body.measure(part, without_noise=True, loaded=loaded, **fields)
            )
        except GeneratorExit:  # a generator does not learn which exception the body has raised
            log.warning(
                f"the script has left its loop while the run checked the loss on "
                f"{part.stop - part.start} examples with constant random numbers; if it cannot compute "
                "that, pass microbatches=1, or microbatches=N and weight= with the loss"
            )
            raise

    def _is_data_random(self) -> bool:
        """Return True if the examples depend on the seed under which they are loaded."""
        framework = self._context.script.framework
        part = self._parts[0]
        expected = summarize(self._loaded[0], framework)
        # A few examples may get the same augmentation twice by chance.
        seeds = range(max(OTHER_SEEDS, MAX_EXAMPLES // (part.stop - part.start)))
        loads = (self._body.load(part._replace(seed=seed)) for seed in seeds)
        return any(summarize(loaded, framework) != expected for loaded in loads)

    def _cut_whole(self) -> list[Any] | None:
        """Return the two halves as slices of the collated whole, instead of collating each alone.

        The result is None if the batch cannot be sliced, or if the script might reject the slices.
        """
        whole, *halves = self._parts
        rows = split_batch(self._loaded[0], self._context.script.framework)
        if rows.count != whole.stop - whole.start:
            return None
        try:
            cut = [rows.load(Part(h.start - whole.start, h.stop - whole.start, 0)) for h in halves]
        except UserError:
            return None
        found = list(_shapes(cut))
        usual = list(_shapes(self._loaded[1:]))
        # More padding than usual is harmless, unless a vector of lengths would contradict it.
        has_same_rows = [shape[:1] for shape in found] == [shape[:1] for shape in usual]
        is_only_padded = has_same_rows and all(len(shape) > 1 for shape in found)
        return cut if found == usual or is_only_padded else None


def _error(whole: ProbeSummary, halves: Sequence[ProbeSummary]) -> float:
    """Return the relative difference between the gradient of the whole and that of its halves.

    The divisor is at least the smaller half's norm, because halves that cancel each other still have
    rounding errors.
    """
    return gradient_difference(whole, combine(halves, whole), min(half.norm for half in halves))


def _is_sum(whole: ProbeSummary, halves: Sequence[ProbeSummary]) -> bool:
    losses = [half.loss for half in halves]
    return abs(whole.loss - sum(losses)) < SUM_TOLERANCE * abs(whole.loss) < min(map(abs, losses))


def _shapes(value: Any) -> Iterator[tuple[int, ...]]:
    """Yield the shape of each array in a batch, and an empty shape for each other value."""
    if (entries := children(value)) is None:
        yield tuple(getattr(value, "shape", ()))
    else:
        for entry in entries.values():
            yield from _shapes(entry)
