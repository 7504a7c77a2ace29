"""Checks by execution that a loop over microbatches gives the same result for any number of workers.

The *repeat check* computes one microbatch twice. If the results differ, or if state changes meanwhile,
the step would depend on which worker computes what. For the *split check*, see `split_check`.

Every worker measures, and all adopt the mildest findings: a fault of the script shows in each worker,
whereas that of one worker must not harm the others. A finding refuses the script in its first step.
Later it is a warning, because hours of training may be at stake, except under ``paramserver check``.
"""

from __future__ import annotations

import logging
import re
import time
from collections.abc import Generator, Iterator, Mapping
from functools import partial
from typing import Any, NamedTuple

from nodes.frameworks.loop.checks.measurements import (
    FAILED,
    INCONCLUSIVE,
    PASSED,
    ProbeSummary,
    difference,
)
from nodes.frameworks.loop.checks.rounding import judge_repeats
from nodes.frameworks.loop.checks.split_check import BATCH_STATISTICS, SplitCheck, Verdict
from nodes.frameworks.loop.phase import LoopHistory
from nodes.frameworks.loop.step.body import Body
from nodes.frameworks.settings import CheckName
from nodes.frameworks.state import suspects
from paramserver.base import pluralize
from paramserver.errors import UserError

log = logging.getLogger(__name__)

SMALL_MODEL = 100_000
"""The number of parameters up to which a model's early checks ignore the time budget."""
EARLY_VISITS = 16
"""The number of executions of a loop during which a `SMALL_MODEL` is checked without a time limit."""
MAX_LOSSES = 4
"""The most executions of one loop within a step that are checked as separate losses."""
_TIMER = re.compile(r"(\b|_)(timer?|start|end|elapsed|duration|seconds|dt|t\d|tic|toc)(\b|_)")
"""A variable with such a name is expected to differ between two repeats, so no warning names it."""
_INSTEAD = (
    "pass values to run.log() or run.output(), and use batch.metrics or batch.outputs afterward"
)


class _Findings(NamedTuple):
    """What one worker has found.

    Attributes:
        problems: The failures of the repeat check, each with its remedy.
        split: The `Verdict` of the split check, as a plain tuple.
        accumulators: The unregistered variables that each microbatch changes.
        unexplained: The difference between two repeats if the repeat check is inconclusive, or 0.
    """

    problems: list[str]
    split: tuple[Any, ...]
    accumulators: list[str]
    unexplained: float = 0.0


class LoopChecks:
    """Checks with probes that a loop over microbatches gives one result for any number of workers.

    Args:
        body: The loop's body.
        place: Names the loop.
        history: What earlier steps have shown about the loop. It is saved, and equal in all workers.
    """

    def __init__(self, body: Body, place: str, history: LoopHistory) -> None:
        self._body = body
        self._place = place
        self._history = history
        self._context = body.context
        self._script = body.context.script
        self._label = f"the check of the loop at {place} in step {body.context.step}"

    def run_if_due(self) -> Iterator[Any]:
        """Check the loop when it is first executed, and after 1, 2, 4, ... executions if there is time.

        An untrained model can hide a wrong weight, so once is not enough.

        Raises:
            UserError: A check has failed in the first step. Every worker raises the same error.
        """
        context = self._context
        script = self._script
        is_plain = script.is_local and script.settings is None and script.group.microbatches == 1
        if is_plain and not self._is_split():
            return  # and no worker can join
        visits = self._count_visit()
        # DiLoCo's workers must not wait for each other within a round.
        if visits.bit_count() > 1 or (visits and script.takes_local_steps):
            return
        is_cheap = context.backend.description.parameters <= SMALL_MODEL and visits <= EARLY_VISITS
        # A rehearsal ignores what varies with the clock, as an accumulator that sees the probes would.
        is_optional = visits > 0 and not is_cheap and script.rehearsal is None
        if is_optional:
            has_time = script.budget.allows("loops", script.loop_check_seconds)
            if not all(script.exchange(self._label, has_time).values()):
                return
        started = time.monotonic()
        own = yield from self._measure(is_first=not visits)
        script.loop_check_seconds = time.monotonic() - started
        if is_optional:
            script.budget.spend("loops", script.loop_check_seconds)
        self._conclude(self._agree(own, is_first=not visits))

    def _agree(self, own: _Findings, *, is_first: bool) -> _Findings:
        """Return the findings that all workers adopt, and record whether they verify the loop.

        Only the workers with the largest pieces count, because a fault may not show in fewer examples.
        A worker that has the memory for only one cannot run the split check at all.
        """
        body = self._body
        size = max(part.stop - part.start for part in body.pieces() if part.stop <= body.sizes[0])
        notes = self._script.exchange(self._label, (size, tuple(own))).values()
        largest = max(size for size, _ in notes)
        workers = [_Findings(*one) for size, one in notes if size == largest]
        findings = min(workers, key=lambda one: (len(one.problems), one.split[0]))
        was_halved = largest > 1 and "split" not in self._history.warned
        if (was_halved and findings.split[0] == PASSED) or "split" in self._script.warn_only:
            self._history.is_unverified = False
        elif is_first:
            self._history.is_unverified = True
        return findings

    def _count_visit(self) -> int:
        """Return how often the loop has been executed before.

        A helper function may run one loop for each of a step's losses, so they are counted apart.
        """
        counts = self._history.visits
        index = min(self._context.passes, MAX_LOSSES - 1)
        counts += [0] * (index + 1 - len(counts))
        counts[index] += 1
        return counts[index] - 1

    def _is_split(self) -> bool:
        return len(self._body.pieces()) > len(self._body.sizes)

    def _needs_split_check(self) -> bool:
        context = self._context
        if "split" in self._history.warned:
            return False
        return self._is_split() or not (
            context.splitter.is_fixed or context.splitter.keeps_batches_whole
        )

    def _measure(self, *, is_first: bool) -> Generator[Any, None, _Findings]:
        context = self._context
        body = self._body
        split = SplitCheck(body) if self._needs_split_check() else None
        if split and split.load_failure:
            yield from self._check_split(None, 0.0, is_first=is_first)
            return _Findings([], tuple(split.load_failure), [])
        pieces = body.pieces()
        seed = context.phase.derive_seed("repeat", context.step, context.passes)
        constants = self._constants()
        # This probe fills the script's caches. It also gives the two repeats different predecessors.
        yield from body.measure(pieces[-1]._replace(seed=seed + 1))
        part = pieces[0]._replace(seed=seed)
        loaded = body.load(part)
        repeats = []
        attributes = []
        variables = []
        for _ in range(2):
            repeats.append((yield from body.measure(part, loaded=loaded)))
            attributes.append(
                self._script.state.variable_checksums() | context.backend.attribute_checksums()
            )
            variables.append(suspects.fingerprints(self._script.state) if is_first else {})
        changed = _changed(constants, self._constants()) + _changed(*attributes)
        if changed:
            # A quantized layer converts its bias in its first call, whatever the examples are.
            converted = self._script.state.frozen.converted(self._script.state.named_objects())
            changed = [name for name in changed if name not in converted]
        first, second = repeats
        outcome = PASSED
        if not second.error:
            outcome = yield from judge_repeats(
                partial(body.measure, part, loaded=loaded), first, second
            )
        noise = difference(first, second) if outcome == FAILED else 0.0
        unexplained = difference(first, second) if outcome == INCONCLUSIVE else 0.0
        if second.error or self._is_trusted(first):
            split = None
        verdict = yield from self._check_split(split, noise, is_first=is_first)
        accumulators = [name for name in suspects.differing(*variables) if not _TIMER.search(name)]
        problems = list(self._problems(second.error, noise, changed))
        return _Findings(problems, tuple(verdict), accumulators, unexplained=unexplained)

    def _check_split(
        self, split: SplitCheck | None, noise: float, *, is_first: bool
    ) -> Generator[Any, None, Verdict]:
        """Run the split check, if this worker has one. Every worker must call this method.

        The workers share the trials of a first check. Each then runs those that none has passed, so a
        failure still needs all workers, and the share of a worker that has died is not lost.
        """
        script = self._script
        passed: list[str] = []
        # In a rehearsal, what a script prints in its probes must not depend on the workers.
        if is_first and not script.workers.is_alone and script.rehearsal is None:
            members = sorted(script.exchange(self._label, None))
            if split:
                rank = members.index(script.group.name)
                passed = yield from split.measure_share(noise, rank, len(members))
            passed = [
                one for share in script.exchange(self._label, passed).values() for one in share
            ]
        if split is None:
            return Verdict()
        return (yield from split.measure(noise, passed, is_first=is_first))

    def _constants(self) -> dict[str, int | None]:
        """Return the hashes of what no microbatch may change.

        An attribute is not among them, since ``self.loss = ...`` may be as harmless as a local
        variable. It counts only if a repeat changes it again.
        """
        state = self._script.state
        variables = state.variable_checksums().items()
        return {k: v for k, v in variables if k.startswith("run.state.")} | state.checksums()

    def _is_trusted(self, measurement: ProbeSummary) -> bool:
        """Return True if the user has fixed the microbatches and declared the loss's weight or sum."""
        context = self._context
        is_adapter = context.options.falls_back_to_whole_batches
        return context.splitter.is_fixed and measurement.is_declared and not is_adapter

    def _problems(self, error: str, noise: float, changed: list[str]) -> Iterator[str]:
        if error:
            yield (
                f"a worker's second backward pass in a step fails ({error}): compute all that "
                "needs a gradient inside the loop, or pass retain_graph=True"
            )
        elif noise:
            yield (
                f"the same microbatch gives a result that differs by {noise:.1%} when it is repeated: "
                f"{self._context.options.repeat_remedy}"
            )
        if changed:
            yield (
                f"each microbatch changes {suspects.listing([*dict.fromkeys(changed)])}, but a worker "
                "computes any number of them: change state once per step, outside the loop over the "
                "batch, training_step and forward"
                + self._context.backend.declaration_advice(changed)
            )

    def _conclude(self, findings: _Findings) -> None:
        """Raise `UserError` for fatal findings. Otherwise warn, and freeze the split if needed."""
        context = self._context
        verdict = Verdict(*findings.split)
        messages = {"repeat": ". Also, ".join(findings.problems)} if findings.problems else {}
        can_go_on = context.splitter.is_fixed or context.options.falls_back_to_whole_batches
        warn_only = self._script.warn_only
        failed: dict[CheckName, bool] = {
            "repeat": bool(findings.problems),
            "split": verdict.outcome == FAILED and (not can_go_on or "split" in warn_only),
        }
        fatal = [check for check in failed if failed[check] and check not in warn_only]
        refuses = bool(fatal) and (not context.step or self._script.rehearsal is not None)
        for check in warn_only:
            if failed.get(check):
                context.note_override(check)
        if findings.unexplained:
            messages["noise"] = (
                "the run cannot tell whether nondeterministic kernels explain why a microbatch differs "
                f"by {findings.unexplained:.1%} when it is repeated; if not, "
                f"{context.options.repeat_remedy}"
            )
            context.note_undecided(f"in the loop at {self._place}, {messages['noise']}")
        if verdict.outcome == FAILED:
            consequence = "" if refuses else self._fix_split(has_failed=True)
            remedy = "; otherwise ".join(
                filter(None, [verdict.remedy, context.options.split_remedy])
            )
            messages["split"] = (
                f"the loss depends on how the batch is split ({verdict.finding}){consequence}: {remedy}"
            )
        elif verdict.outcome != PASSED and not refuses:
            remedies = [verdict.remedy] if verdict.remedy else []
            consequence = ""
            # Such a model's result depends on the split anyway, so its microbatches follow the workers.
            normalizes = context.backend.description.uses_batch_statistics
            if normalizes and BATCH_STATISTICS in verdict.finding and not context.splitter.is_fixed:
                remedies.append("if it does, pass microbatches=N to split alike on any workers")
            else:
                consequence = self._fix_split(has_failed=False)
                if not context.splitter.is_fixed:
                    remedies.append(
                        "if the loss is right, pass microbatches=N to use up to N workers"
                    )
            if remedies:
                messages["split"] = (
                    "the run cannot tell whether the loss depends on how the batch is split "
                    f"({verdict.finding}){consequence}: {'; '.join(remedies)}"
                )
            if not context.splitter.is_fixed:
                context.note_undecided(f"in the loop at {self._place}, {messages['split']}")
        if findings.accumulators:
            messages["accumulators"] = (
                f"each microbatch changes {suspects.listing(findings.accumulators)}, which will have "
                f"only one worker's microbatches, and those of the checks: {_INSTEAD}"
            )
        if refuses:
            options = " ".join(f"--warn-only {check}" for check in fatal)
            override = f"; to train on regardless, pass {options}" if self._script.settings else ""
            raise UserError(
                f"in the loop at {self._place}, {'. Also, '.join(messages.values())}{override}"
            )
        self.warn_once(messages)

    def _fix_split(self, *, has_failed: bool) -> str:
        """Stop the microbatches from changing with the number of workers.

        The result is a clause for the warning, which tells the user how steps are split from now on.
        """
        context = self._context
        if "split" in self._script.warn_only:
            return ""
        # When a later check happens depends on the clock, which must not affect fixed microbatches.
        may_change = not (context.splitter.is_fixed and context.step)
        if has_failed and context.options.falls_back_to_whole_batches and may_change:
            context.phase.whole_batches = True
            return ", so each batch stays whole, and only accumulated batches keep several workers busy"
        if context.splitter.is_fixed:
            return ", so the result is that of gradient accumulation, not that of whole batches"
        count = context.splitter.freeze()
        return f", so each step keeps {pluralize(count, 'microbatch', 'microbatches')} from now on"

    def warn_once(self, messages: Mapping[str, str]) -> None:
        """Log the ``messages`` as one warning, but each key at most once for this loop."""
        if new := [key for key in messages if key not in self._history.warned]:
            self._history.warned += new
            log.warning(
                f"in the loop at {self._place}, {'. Also, '.join(messages[k] for k in new)}"
            )


def _changed(before: Mapping[str, object], after: Mapping[str, object]) -> list[str]:
    return [name for name in {**before, **after} if before.get(name) != after.get(name)]
