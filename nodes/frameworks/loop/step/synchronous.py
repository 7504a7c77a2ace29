"""Synchronous steps, in which every worker gets the gradient of the whole batch.

The loop yields the microbatches that this worker must compute, and then waits for the step's total. If
another worker fails meanwhile, it yields that worker's microbatches too. A microbatch's examples and
random numbers depend only on its place in the step, and its body leaves no trace in the model, so the
total does not depend on who computed what.
"""

from __future__ import annotations

import math
from collections.abc import Generator, Iterable, Sequence
from typing import Any, NamedTuple

from nodes.errors import FaultyWorker
from nodes.frameworks.group import Collective, Total
from nodes.frameworks.loop.checks.admission import compare_examples, note_examples
from nodes.frameworks.loop.checks.drift import is_due
from nodes.frameworks.loop.step.context import StepContext
from nodes.frameworks.loop.step.kind import StepKind
from nodes.frameworks.loop.step.microbatch_loop import MicrobatchLoop
from nodes.frameworks.loop.step.records import Computed, MicrobatchRecord
from nodes.frameworks.state import decode, encode
from paramserver.base import Span
from paramserver.shard import all_finite
from paramserver.shard.reducer.messages import Weighting


class SynchronousSteps(StepKind):
    """Steps that keep the workers' models equal, so that it only remains to check that."""

    def __init__(self, context: StepContext) -> None:
        self._context = context
        self._script = context.script

    def check_step(self, *, admits: bool) -> None:
        """See `StepKind.check_step`."""
        if admits or is_due(self._context.step):
            self._script.compare(always=admits)
            self._script.main.share_state()
        else:
            self._script.main.step_barrier()

    def prepare_evaluation(self) -> None:
        """See `StepKind.prepare_evaluation`."""
        self._script.compare(always=len(self._script.loops) == 1)
        self._script.share_statistics()  # even if that check was skipped to save time

    def check_loop(self, *, is_last: bool) -> None:
        """See `StepKind.check_loop`."""
        self._script.compare(always=is_last)


class _Note(NamedTuple):
    """What each worker adds to a step, so that the workers can compare it without a further exchange.

    Attributes:
        examples: The result of `note_examples`.
        statistics: Its `Gradients.statistics_checksum`.
    """

    examples: Any
    statistics: int


class SynchronousLoop(MicrobatchLoop):
    """The loop over the microbatches of a synchronous step."""

    def begin(self) -> Iterable[Any]:
        """See `MicrobatchLoop.begin`."""
        if self._context.phase.shares_statistics:
            # All workers add the same change to their statistics, so a difference would never decay.
            self._script.share_statistics()
        return ()

    def _choose_parts(self, parts: int) -> Sequence[int]:
        return range(parts)

    def add_up(self) -> Generator[Any, None, Computed]:
        """Add up the step, and halve the loss scale for as long as that may cure a mixed overflow."""
        computed = yield from super().add_up()
        while (
            self._has_mixed_overflow(computed)
            and all(math.isfinite(record.means + record.sums) for record in computed.records)
            and self._context.backend.scaling.back_off()
        ):
            self._gradients.close()
            self._gradients = self._context.new_gradients()
            computed = yield from super().add_up()
        return computed

    def _add_up_once(self) -> Generator[Any, None, Computed | None]:
        context = self._context
        batch = self._examples.checksum % 16**8
        label = f"step {self._step} at {self._place}, on the batch {batch:08x}"
        total, _ = yield from self._compute(self._own, self._begin_sum(label))
        examples = {name: note.examples for name, note in self._notes(total).items()}
        if examples and not compare_examples(context, examples):
            return None  # a worker with other data has left, and its gradient must not count
        parts = (decode(part, self._script.framework) for part in total.parts)
        computed = Computed(total, [MicrobatchRecord(*one) for part in parts for one in part])
        if self._drops_shortcut(computed):
            return None
        if context.steps_alone or self._gradients.expects_overflow or self._is_finite(total):
            return computed
        alone = yield from self._diagnose(label)
        return None if alone is None else computed._replace(total=alone)

    def _begin_sum(self, label: str) -> Collective:
        """Begin the collective that adds up the gradients."""
        context = self._context
        script = self._script
        gradients = self._gradients
        parts = len(self._spans)
        if context.steps_alone:
            return _OnDevice(script.group.begin(label, parts, ()), len(gradients.sizes))
        compared = self._examples if self._compares_content else None
        note = _Note(note_examples(context, compared), gradients.statistics_checksum)
        return script.group.begin(
            label,
            parts,
            gradients.sizes,
            encode(tuple(note), script.framework),
            f"{len(script.progress.phases)} {self._place} {context.passes}",
            gradients.dtypes,
            gradients.statistics,
            any_order=context.splitter.follows_workers,
        )

    def _notes(self, total: Total) -> dict[str, _Note]:
        """Return each worker's note for a step; none if they are all equal."""
        if len(set(total.workers.values())) <= 1:
            return {}
        framework = self._script.framework
        return {name: _Note(*decode(one, framework)) for name, one in total.workers.items()}

    def _diagnose(self, label: str) -> Generator[Any, None, Total | None]:
        """Find out whether the script or a device has made a gradient NaN or infinite.

        Each worker computes the whole step alone. If all get NaN or infinity, so would one process, and
        that total is returned. Otherwise the workers that do get it leave the run.
        """
        total, _ = yield from self._compute(self._own, sends_early=False)
        is_finite_here = self._is_finite(total)
        healthy = self._script.exchange(f"the check of {label}", is_finite_here)
        if not is_finite_here and any(healthy.values()):
            raise FaultyWorker(
                f"quarantined: this worker's gradient of step {self._step} is not finite, but that "
                f"of {max(healthy, key=healthy.__getitem__)} is: check this worker's hardware"
            )
        return None if is_finite_here else total

    def _has_mixed_overflow(self, computed: Computed) -> bool:
        """Return True if the gradient is not finite, and only some of the workers would skip it."""
        backend = self._context.backend
        if not backend.scaling.is_mixed:
            return False
        total, records = computed
        tables = [one for record in records for one in backend.row_gradients(record.tree).values()]
        return not (self._is_finite(total) and all(all_finite(rows.ravel()) for _, rows in tables))

    def is_sound(self, computed: Computed) -> bool:
        """Also repeat the first try that the workers have begun with unequal running statistics."""
        phase = self._context.phase
        if not phase.shares_statistics:
            statistics = {note.statistics for note in self._notes(computed.total).values()}
            if len(statistics) > 1:
                phase.shares_statistics = True
                self._script.share_statistics()
                return False
        return super().is_sound(computed)

    def apply(self, computed: Computed) -> Iterable[Any]:
        """See `MicrobatchLoop.apply`."""
        has_overflow = self._has_mixed_overflow(computed)
        self._set_gradients(computed)
        if has_overflow:
            self._context.backend.scaling.discard(self._step)
        return ()


class _OnDevice:
    """A `Collective` for a worker that trains alone, which keeps the gradients on their device.

    The wrapped collective still assigns the work and learns of its completion, but gets no arrays.
    """

    def __init__(self, collective: Collective, arrays: int) -> None:
        self._collective = collective
        self._arrays: list[Any] = [None] * arrays

    def next(self) -> Span | Total:
        work = self._collective.next()
        if isinstance(work, Total):
            return work._replace(arrays=self._arrays, is_borrowed=False)
        return work

    def weigh(self, weighting: Weighting) -> None:
        self._collective.weigh(weighting)

    def send(self, index: int, array: Any) -> None:
        self._arrays[index] = array

    def finish(self, parts: Sequence[bytes], examples: int) -> None:
        self._collective.finish(parts, examples)
