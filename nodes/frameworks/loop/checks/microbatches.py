"""Checks that a loop over microbatches gives the same result for any number of workers.

The *split check* compares a sample of the batch with its two halves, weighted as the script has
declared. The *repeat check* computes that sample twice. If the results differ, or if state changes
meanwhile, the step would depend on which worker computes what. Together they take four probes: the
sample, its halves, and the sample again. With local steps, two more halves with mixed rows show whether
the loss depends on a row's neighbors, as with pairs or groups. The batches then keep their order.

A check either passes or fails. A split check that has passed runs once more, after at least
`SECOND_CHECK_AFTER` updates. Only ``paramserver check`` repeats the checks at further steps.

Every worker runs a check, whichever microbatches it gets, and the `LoopHistory` decides when. With
fixed microbatches, the verdict and its step are therefore the same for any workers, joins and resumes.
"""

from __future__ import annotations

import itertools
import logging
from collections import Counter
from collections.abc import Generator, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from nodes.errors import with_causes
from nodes.frameworks.data import MIN_MIXED_ROWS, Part
from nodes.frameworks.loop.checks.comparison import SAME_DEVICE, ProbeSummary, find_difference
from nodes.frameworks.loop.checks.drift import differing, is_due
from nodes.frameworks.loop.checks.probes import Probes
from nodes.frameworks.loop.phase import LoopHistory
from nodes.frameworks.state import suspects
from paramserver.base import echo
from paramserver.errors import UserError

log = logging.getLogger(__name__)

MAX_LOSSES = 4
"""The most executions of one loop within a step that are checked as separate losses."""
SECOND_CHECK_AFTER = 16
"""The fewest updates between the two split checks. A term of the loss may start at zero."""
_REPEAT_OVERRIDE = ". To train on regardless, pass --warn-only repeat to `paramserver run`"
_SPLIT_OVERRIDE = "\n`paramserver run --warn-only split` splits anyway, and computes what DDP does"


class _Findings(NamedTuple):
    """What one worker has found. The smallest tuple is the one that all workers adopt.

    That is the most exact measurement: a fault may not show in fewer examples or in a coarser
    precision. Among equals it is the mildest, since a fault of the script shows in each of them.

    Attributes:
        coarseness: The negated size of the sample, and its precision.
        repeat: The failures of the repeat check with their remedies, or "".
        split: The reason why the split check has failed, with its usual causes, or "".
        accumulators: The unregistered variables that each microbatch changes.
        assumption: See `LoopHistory`.
        needs_order: True if the loss differs when the rows of the halves are mixed.
        is_postponed: True if the second split check had a sample that is not finite.
    """

    coarseness: tuple[int, int]
    repeat: str
    split: str
    accumulators: list[str]
    assumption: str
    needs_order: bool = False
    is_postponed: bool = False


class LoopChecks:
    """The split and repeat checks of one execution of a loop. Call `plan`, and then `run_if_due`.

    Args:
        probes: Executes the loop's body.
        place: Names the loop.
        history: What earlier steps have shown about the loop. It is saved, and equal in all workers.
    """

    def __init__(self, probes: Probes, place: str, history: LoopHistory) -> None:
        self._probes = probes
        self._body = probes.body
        self._place = place
        self._history = history
        self._context = probes.body.context
        self._script = self._context.script
        self._label = f"the check of the loop at {place} in step {self._context.step}"
        self._number = min(self._context.passes, MAX_LOSSES - 1)
        self._is_first = self._number not in history.repeat_checks
        self._is_second = self._number in history.second_checks
        self._constants: dict[str, int | None] | None = None  # if the repeat check is due

    def plan(self, obstacle: str) -> None:
        """Decide which checks are due, before any probe. ``obstacle`` is that of the step's batch."""
        script = self._script
        phase = self._context.phase
        splitter = self._context.splitter
        history = self._history
        step = self._context.step
        if phase.has_failed_split_check and "split" in script.warn_only:  # which a resume has added
            phase.has_failed_split_check = False
            self._context.note_override("split")
        # This lasts, because the lengths in a later batch of this kind may be equal only by chance.
        if obstacle and not splitter.keeps_batches_whole:
            phase.whole_batches = True
            advice = "to split them, give every array one row per example"
            self.warn_once({"obstacle": f"the batches stay whole, because {obstacle}: {advice}"})
        # Only a worker's own limit splits a fixed microbatch, and the others do not know that limit.
        if splitter.is_fixed and not self._is_plain and (self._is_first or script.has_newcomers):
            has_limit = splitter.max_examples is not None
            phase.has_size_limits |= any(script.exchange(self._label, has_limit).values())
        is_repeated = script.rehearsal is not None and is_due(step)
        # With local steps, the workers' models differ, and they must not wait for each other.
        is_repeated &= not script.takes_local_steps
        is_second_due = self._is_second and step >= history.second_checks[self._number]
        is_new = self._number not in history.split_checks
        # A run that is resumed with local steps has not checked mixed rows yet.
        is_new |= self._may_mix and self._number not in history.order_checks
        if is_repeated or is_second_due or is_new:
            self._probes.halves_sample = self._may_split()
        is_first_split_check = self._probes.halves_sample and not self._is_second
        if is_first_split_check or is_repeated or (self._is_first and not self._is_plain):
            self._constants = self._read_constants()

    @property
    def _is_plain(self) -> bool:
        """True if no worker can join, and the run itself never splits a batch."""
        script = self._script
        return script.is_local and script.settings is None and script.group.microbatches == 1

    @property
    def _is_split(self) -> bool:
        """True if this worker would split a batch of the current step."""
        return len(self._body.pieces()) > len(self._body.sizes)

    @property
    def _may_mix(self) -> bool:
        """True if the workers take local steps, and no loop has needed the order of the rows."""
        return self._script.takes_local_steps and self._context.phase.mixes_rows is not False

    def _may_split(self) -> bool:
        """Return True if a batch like this step's may be split. The result is the same in all workers.

        A sole worker counts, so that the check is done before a join or a lack of memory needs it.
        """
        splitter = self._context.splitter
        sizes = self._body.sizes
        if splitter.keeps_batches_whole or max(sizes) < 2 * splitter.min_examples:
            return False
        if self._is_plain:
            return self._is_split
        has_parts = len(splitter.spans(sizes)) > len(sizes)
        return has_parts or not splitter.is_fixed or self._context.phase.has_size_limits

    def run_if_due(self) -> Iterator[Any]:
        """Yield the probes of the checks that are due, and act on the result.

        Raises:
            UserError: A check has failed, and the script cannot go on. Every worker raises this error.
        """
        if self._constants is not None:
            own = yield from self._measure(self._constants)
        elif self._probes.halves_sample:
            own = yield from self._measure_split_again()
        else:
            return
        findings = _Findings(*min(self._script.exchange(self._label, tuple(own)).values()))
        history = self._history
        if findings.is_postponed:  # by two steps, so that two tasks in turn are still both checked
            history.second_checks[self._number] = self._context.step + 2
            return
        phase = self._context.phase
        if self._probes.halves_sample and self._may_mix:
            phase.mixes_rows = not findings.needs_order
            history.order_checks = sorted({*history.order_checks, self._number})
        history.repeat_checks = sorted({*history.repeat_checks, self._number})
        if self._probes.halves_sample and self._number in history.split_checks:
            history.second_checks.pop(self._number, None)
        elif self._probes.halves_sample:
            history.split_checks = sorted({*history.split_checks, self._number})
            history.assumption = findings.assumption
            if not findings.split:
                # A prime is no multiple of the number of tasks, if a script's tasks take turns.
                delay = _next_prime(SECOND_CHECK_AFTER * self._context.options.steps_per_update)
                history.second_checks[self._number] = self._context.step + delay
        self._conclude(findings)

    def _measure_split_again(self) -> Generator[Any, None, _Findings]:
        """Run the split check alone. The repeat check would have to hash the whole state twice."""
        probes = self._probes
        size = probes.sample_size()
        sample = probes.sample(size)
        whole = yield from probes.first(sample, without_noise=True)
        split = ""
        needs_order = self._number not in self._history.order_checks
        if not whole.is_finite:  # a script may skip a rare bad batch
            return _Findings((-size, whole.precision), "", "", [], "", is_postponed=True)
        # If a lack of memory has since left too few examples to halve, the first verdict stands.
        if size >= 2 * self._context.splitter.min_examples:
            split, needs_order = yield from self._check_splits(sample, whole)
        return _Findings((-size, whole.precision), "", split, [], whole.assumption, needs_order)

    def _measure(self, constants: Mapping[str, int | None]) -> Generator[Any, None, _Findings]:
        probes = self._probes
        state = self._script.state
        size = probes.sample_size()
        sample = probes.sample(size)
        first = yield from probes.first(sample, without_noise=probes.halves_sample)
        snapshots = [self._read_variables()]
        split = ""
        needs_order = False
        if probes.halves_sample:
            split, needs_order = yield from self._check_splits(sample, first)
            snapshots.append(self._read_variables())
        second = yield from probes.measure(sample, without_noise=probes.halves_sample)
        attributes, variables = zip(*snapshots, self._read_variables(), strict=True)
        changed = differing(constants, self._read_constants()) + _accumulating(*attributes)
        # A quantized layer converts its bias in its first call, whatever the examples are.
        converted = state.frozen.converted(state.named_objects())
        changed = [name for name in dict.fromkeys(changed) if name not in converted]
        return _Findings(
            coarseness=(-size, first.precision),
            repeat=". Also, ".join(self._repeat_failures(first, second, changed)),
            split="" if second.error else split,
            accumulators=_accumulating(*variables),
            assumption=first.assumption,
            needs_order=needs_order,
        )

    def _read_constants(self) -> dict[str, int | None]:
        """Return the hashes of what no microbatch may change."""
        state = self._script.state
        variables = state.variable_checksums().items()
        return {k: v for k, v in variables if k.startswith("run.state.")} | state.checksums()

    def _read_variables(self) -> tuple[Mapping[str, int | None], Mapping[str, int]]:
        """Return the hashes of the saved attributes, and those of the unregistered variables."""
        state = self._script.state
        attributes = state.variable_checksums() | self._context.backend.attribute_checksums()
        return attributes, suspects.fingerprints(state)

    def _check_splits(
        self, sample: Part, whole: ProbeSummary
    ) -> Generator[Any, None, tuple[str, bool]]:
        """Return the result of `_check_split`, and True if the rows must not be mixed."""
        split = yield from self._check_split(sample, whole, is_mixed=False)
        if split or not self._may_mix or sample.stop - sample.start < MIN_MIXED_ROWS:
            return split, True
        return "", bool((yield from self._check_split(sample, whole, is_mixed=True)))

    def _check_split(
        self, sample: Part, whole: ProbeSummary, *, is_mixed: bool
    ) -> Generator[Any, None, str]:
        """Probe the sample's halves, and return why they do not agree with the ``whole``, or ""."""
        size = sample.stop - sample.start
        needed = 2 * self._context.splitter.min_examples
        if size < needed:
            return f"the check needs {needed} examples at a time, and no worker may compute as many"
        if not whole.is_finite:
            return f"the loss or the gradient of {size} examples is not finite, so check the data"
        halves = []
        try:
            for part, loaded in self._probes.halves(sample, is_mixed=is_mixed):
                halves.append((yield from self._probes.measure(part, loaded, without_noise=True)))
        except GeneratorExit:  # a generator does not learn which exception the body has raised
            log.warning(
                f"the script has left its loop while the run checked the loss on a part of {size} "
                "examples with constant random numbers; if it cannot compute that, pass microbatches=1"
            )
            raise
        difference = find_difference(whole, halves, SAME_DEVICE)
        if not difference:
            return ""
        options = self._context.options
        return with_causes(
            f"between {size} examples and their two halves, {difference}",
            f"a loss that is not {whole.assumption}: {options.declaration}",
            f"random numbers {options.noise}",
            "batches of varying size, as when a collate function drops examples",
            *options.split_causes,
        )

    def _repeat_failures(
        self, first: ProbeSummary, second: ProbeSummary, changed: list[str]
    ) -> Iterator[str]:
        difference = find_difference(first, [second], SAME_DEVICE)
        if first.draws != second.draws:
            difference = "it draws other random numbers"
        if second.error:
            yield (
                f"a worker's second backward pass in a step fails ({second.error}): compute all that "
                "needs a gradient inside the loop, or pass retain_graph=True"
            )
        elif difference:
            yield (
                f"the same microbatch gives another result when it is repeated ({difference}): "
                f"{self._context.options.repeat_remedy}"
            )
        if changed:
            yield (
                f"each microbatch changes {suspects.listing(changed)}, but a worker computes any "
                "number of them: change state once per step, outside the loop over the batch, "
                f"training_step and forward{self._context.backend.declaration_advice(changed)}"
            )

    def _conclude(self, findings: _Findings) -> None:
        """Stop the script, keep its batches whole, or warn, as the ``findings`` require."""
        context = self._context
        script = self._script
        options = context.options
        # A run that has trained with this loop is not ended, since hours of work may be at stake.
        may_stop = self._is_first or script.rehearsal is not None
        messages: dict[str, str] = {}
        is_fatal = False
        if findings.repeat:
            messages["repeat"] = findings.repeat
            if "repeat" in script.warn_only or not may_stop:
                context.note_override("repeat")
            else:
                is_fatal = True
                messages["repeat"] += _REPEAT_OVERRIDE
        if findings.split:
            is_split = any(script.exchange(self._label, self._is_split).values())
            effects = []
            override = _SPLIT_OVERRIDE
            first = self._history.first_split
            steps = script.progress.steps
            if not self._is_first and first is not None and first < steps:
                context.note_override("split")
                effects.append(f"steps {first} to {steps - 1} may have been wrong")
            if "split" in script.warn_only:
                context.note_override("split")
                effects.append("the result depends on the microbatches")
                override = ""
            elif may_stop and is_split and not options.falls_back_to_whole_batches:
                is_fatal = True
            else:
                context.phase.has_failed_split_check = True
                effects.append("each batch stays whole, which keeps only one worker busy")
            result = f", so {', and '.join(effects)}" if effects else ""
            messages["split"] = f"the split check has failed{result}: {findings.split}{override}"
        if findings.accumulators:
            messages["accumulators"] = (
                f"each microbatch changes {suspects.listing(findings.accumulators)}, which will have "
                "only one worker's microbatches, and those of the checks: unless that is harmless, "
                f"as for a timer, {options.metrics_remedy}"
            )
        if is_fatal:
            raise UserError(self._describe(messages.values()))
        self.warn_once(messages)

    def note_split(self, microbatches: int) -> None:
        """Record the first step that splits a batch, and tell the user what is assumed about the loss.

        ``microbatches`` is their number in the loop that has just ended. It reveals a split that only
        another worker's limit has caused.
        """
        history = self._history
        if history.first_split is None and (microbatches > len(self._body.sizes) or self._is_split):
            history.first_split = self._script.progress.steps
        if not (history.assumption and self._is_split):
            return
        sizes = Counter(part.stop - part.start for part in self._body.pieces())
        parts = " + ".join(f"{count} x {size}" for size, count in sizes.items())
        echo(
            f"paramserver: the loop at {self._place} splits {sum(self._body.sizes)} examples into "
            f"{parts}, and assumes that the loss is {history.assumption}; "
            f"if it is not, {self._context.options.declaration}"
        )
        history.assumption = ""

    def warn_once(self, messages: Mapping[str, str]) -> None:
        """Log the ``messages`` as warnings, but each key at most once for this loop."""
        for key, message in messages.items():
            if key not in self._history.warned:
                self._history.warned.append(key)
                log.warning(self._describe([message]))

    def _describe(self, messages: Iterable[str]) -> str:
        return f"in the loop at {self._place}, " + "\nAlso, ".join(messages)


def _next_prime(least: int) -> int:
    return next(n for n in itertools.count(least) if all(n % factor for factor in range(2, n)))


def _accumulating(*snapshots: Mapping[str, int | None]) -> list[str]:
    """Return the names that have a new value in the last of the snapshots that follow the probes.

    A value that depends only on the latest examples, such as ``self.loss``, is again as after the first
    probe. A cache is still as after the halves. Only a value such as a count is neither.
    """
    *earlier, last = snapshots
    return [name for name in last if all(one.get(name) != last[name] for one in earlier)]
