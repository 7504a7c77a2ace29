"""What a loop over microbatches does in both kinds of step. `Batch.microbatches` gives the order."""

from __future__ import annotations

import contextlib
import math
from abc import ABC, abstractmethod
from collections.abc import Generator, Iterable, Iterator, Sequence
from typing import Any

from nodes.frameworks.data import StepExamples
from nodes.frameworks.group import Collective, LocalGroup, Total
from nodes.frameworks.loop.checks.admission import compare_if_due
from nodes.frameworks.loop.checks.gradients import GradientCheck, GradientNorm
from nodes.frameworks.loop.checks.microbatches import LoopChecks
from nodes.frameworks.loop.checks.probes import Probes
from nodes.frameworks.loop.phase import LoopHistory
from nodes.frameworks.loop.step.body import Body
from nodes.frameworks.loop.step.records import Computed, record_of
from nodes.frameworks.loop.step.sums import SubtreeAccumulator, SubtreeSender, weighted_means
from nodes.frameworks.loop.workers import next_work
from nodes.frameworks.state import encode
from paramserver.base import Span
from paramserver.errors import NotReady
from paramserver.shard import all_finite, factor_of
from paramserver.shard.reducer.messages import Weighting

MAX_TRIES = 4
"""How often a step is computed if its gradient is not finite, although each worker's own is."""
_PARTLY_NAN = (
    "only some microbatches of step {} have a loss of NaN: if they have no targets, pass the number of "
    "targets as weight=, or with a trainer, as loss_weight"
)


class MicrobatchLoop(ABC):
    """One execution of a script's loop over microbatches. Each kind of step has a subclass.

    The script's body runs whenever a method yields; see `Body`.

    Args:
        body: The loop's body.
        examples: The step's examples.
        place: Names the loop.
        compares_content: True if the workers compare the content of these examples.

    Attributes:
        own_size: See `Batch.own_size`.
    """

    def __init__(
        self, body: Body, examples: StepExamples, place: str, compares_content: bool
    ) -> None:
        context = body.context
        self._body = body
        self._context = context
        self._script = context.script
        self._step = context.step
        self._examples = examples
        self._size = examples.count
        self.own_size = examples.count
        self._place = place
        self._key = place, context.passes
        self._compares_content = compares_content
        self._history = context.phase.loops.setdefault(place, LoopHistory())
        self._probes = Probes(body)
        self._checks = LoopChecks(self._probes, place, self._history)
        self._check = GradientCheck(body, self._key)

    @abstractmethod
    def begin(self) -> Iterable[Any]:
        """Make the workers agree on what their microbatches start from."""

    def check(self) -> Iterator[Any]:
        """Yield the probes of the checks that are due."""
        self._checks.plan(self._examples.obstacle)
        yield from self._context.backend.rehearse(self._key, self._probes.of_each_piece())
        yield from compare_if_due(self._probes, self._examples, self._place)
        yield from self._checks.run_if_due()

    def begin_try(self) -> Generator[Any, None, list[Span]]:
        """Divide the step into parts, and return those whose gradients this worker's script gets."""
        yield from self._check.before_next_try()
        self._spans = self._context.splitter.spans(self._body.sizes)
        self._own = self._choose_parts(len(self._spans))
        spans = [self._spans[index] for index in self._own]
        self.own_size = sum(map(len, spans))
        # This factor scales a local step's sums up to the step's.
        self._sum_factor = self._size / self.own_size if self.own_size < self._size else 1.0
        return spans

    @abstractmethod
    def _choose_parts(self, parts: int) -> Sequence[int]:
        """Return the indices of the result of `begin_try`, among the step's ``parts``."""

    @contextlib.contextmanager
    def collecting(self) -> Iterator[None]:
        """Let the block `add_up` and `apply` gradients, and free their partial sums afterward."""
        context = self._context
        scaling = context.backend.scaling
        scaling.agree(self._script.workers, self._step, steps_alone=context.steps_alone)
        self._gradients = context.new_gradients()
        self._gradient_arrays = len(self._gradients.sizes) - self._gradients.statistics
        try:
            yield
        finally:
            self._gradients.close()

    def add_up(self) -> Generator[Any, None, Computed]:
        """Compute the parts of this try, until their sum is valid."""
        for _ in range(MAX_TRIES):
            computed = yield from self._add_up_once()
            if computed is not None:
                return computed
        raise NotReady(f"the gradient of step {self._step} is not finite in {MAX_TRIES} tries")

    @abstractmethod
    def _add_up_once(self) -> Generator[Any, None, Computed | None]:
        """Compute the parts of this try, and return their sum, or None if that is not valid."""

    def _drops_shortcut(self, computed: Computed) -> bool:
        """Return True if a sum is invalid because of a shortcut, which the loop then stops taking."""
        if not self._gradients.can_apply([record.tree for record in computed.records]):
            self._history.sums_statistics = False
        elif any(record.is_invalid for record in computed.records):
            self._history.sends_early = False
        else:
            return False
        return True

    def _compute(
        self,
        indices: Sequence[int],
        collective: Collective | None = None,
        *,
        sends_early: bool = True,
    ) -> Generator[Any, None, Computed]:
        """Compute this worker's share of the parts ``indices``, and return the total and its records.

        Without a ``collective`` of those parts, it computes them all. No other worker then needs the
        records, so they stay out of the total, and on their device.
        """
        context = self._context
        framework = self._script.framework
        history = self._history
        gradients = self._gradients
        sizes = self._body.sizes
        expected_calls = history.calls if sends_early and history.sends_early else 0
        # One process that was started with plain Python trains as it would without this package.
        arrays = None if self._script.is_local else context.backend.arrays(on_host=False)
        scaling = context.backend.scaling
        is_shared = collective is not None
        if collective is None:
            collective = LocalGroup().begin(
                "this worker's microbatches", len(indices), gradients.sizes
            )
        computed = []
        work = next_work(collective)
        while not isinstance(work, Total):
            pieces = [
                context.splitter.pieces_to_compute(self._step, self._spans[i], sizes)
                for i in indices[work.start : work.stop]
            ]
            sender = SubtreeSender(
                collective,
                gradients,
                arrays,
                loss_scale=scaling.own * scaling.factor or 1.0,
                is_only=len(work) == len(indices),
                sum_factor=self._sum_factor,
                may_round=context.splitter.follows_workers,
            )
            count = sum(map(len, pieces))
            sums = SubtreeAccumulator(
                count,
                gradients,
                sender.send,
                has_fixed_order=context.splitter.has_fixed_order,
                offloads=context.splitter.decide_offloading(count),
            )
            following = None
            if gradients.statistics and history.sums_statistics and len(indices) > 1:
                later = [self._spans[i] for i in indices[work.stop :]]
                following = count + sum(
                    len(context.splitter.pieces(self._step, one, sizes)) for one in later
                )
            notes = []
            loaded = []
            for own in pieces:
                records = []
                for part in own:
                    done = self._body.microbatch(
                        part, unit=self._size * history.unit, expected_calls=expected_calls
                    )
                    if following is not None:
                        following -= 1
                        done.following = following
                    sender.microbatches.append(done)
                    loaded.append(self._body.load(part))
                    tree = yield from self._body.execute(loaded[-1], done, sums, gradients)
                    with context.splitter.allocating(done.examples):  # JAX fails only on reading
                        records.append(record_of(done, tree, framework))
                if arrays and own is pieces[-1]:
                    examples = Span(pieces[0][0].start, own[-1].stop)
                    norm = self._check.describe(examples, loaded, sender.read_norm(self._size))
                    records[-1] = records[-1]._replace(norm=tuple(norm))
                computed += records
                notes.append(encode([*map(tuple, records)], framework) if is_shared else b"")
            collective.finish(notes, pieces[-1][-1].stop - pieces[0][0].start)
            work = next_work(collective)
        return Computed(work, computed)

    def is_sound(self, computed: Computed) -> bool:
        """Return False if a try must be repeated, with larger microbatches or for the gradient check.

        The microbatches grow when a script turns batch statistics on.
        """
        splitter = self._context.splitter
        normalizes = any(record.normalizes for record in computed.records)
        splitter.note_statistics(are_used=normalizes)
        if normalizes and splitter.spans(self._body.sizes) != self._spans:
            return False
        self._norms = self._norms_to_check(computed)
        return self._check.accepts(self._norms)

    def _norms_to_check(self, computed: Computed) -> list[GradientNorm]:
        """Return the norms of a try, or none if the script gets NaN or infinity as one process would.

        In a synchronous step, a diagnosis has already shown that no device is the cause of that.
        """
        norms = computed.norms
        if all(math.isfinite(one.norm) for one in norms) or self._is_finite(computed.total):
            return norms
        is_handled = (
            self._context.backend.scaling.handles_overflow or not self._check.waits_for_test
        )
        return [] if is_handled else norms

    def _is_finite(self, total: Total) -> bool:
        arrays = total.arrays[: self._gradient_arrays]
        if self._context.steps_alone:  # the arrays are on the device
            isfinite = self._context.backend.arrays(on_host=False).xp.isfinite
            return all(array is None or isfinite(array).all() for array in arrays)
        return all(array is None or all_finite(array) for array in arrays)

    @abstractmethod
    def apply(self, computed: Computed) -> Iterable[Any]:
        """Give the script the gradient of a sound try."""

    def _scale(self, computed: Computed) -> float:
        """Return the factor that makes the step's gradient of a try's float32 totals."""
        unit = 0.0 if computed.is_sum else self._size * self._history.unit
        weights = [record.weight for record in computed.with_losses]
        return factor_of([Weighting(unit, weights)], self._sum_factor)

    def _set_gradients(self, computed: Computed) -> None:
        trees = [record.tree for record in computed.records]
        loss_scale = self._context.backend.scaling.factor
        self._gradients.apply(computed.total, self._scale(computed), loss_scale, trees)

    def end(self, computed: Computed) -> dict[str, float]:
        """Update the loop's history after the try that has counted, and return `Batch.metrics`."""
        history = self._history
        records = computed.records
        whole = self._sum_factor
        self._checks.note_split(len(records))
        counted = computed.with_losses
        weight = sum(record.weight for record in counted)
        loss = weighted_means(({"loss": r.means}, r.weight) for r in counted).get("loss", 0.0)
        if math.isnan(loss) and any(math.isfinite(record.means) for record in counted):
            self._checks.warn_once({"nan": _PARTLY_NAN.format(self._step)})
        logged = [item for record in records for item in record.metrics.items()]
        metrics = weighted_means(({name: mean}, terms) for name, (mean, terms) in logged)
        metrics["loss"] = loss + whole * sum(r.sums for r in records)
        if weight:  # a power of two, so that scaling by it is exact
            history.unit = 2.0 ** max(round(math.log2(weight / self.own_size)), 0)
        history.calls = max(history.calls, *(record.calls for record in records))
        weights = {}
        metrics["loss"], weights["loss"] = self._weigh_loss(computed, metrics["loss"])
        for name, (_, terms) in logged:
            weights[name] = weights.get(name, 0.0) + terms
        step_weights = {name: whole * terms for name, terms in weights.items()}
        self._context.end_microbatches(self._body.sizes, metrics, step_weights)
        metrics = self._share_metrics(computed, metrics, weights)
        for name, _ in logged:  # all its weights were zero, or no exchange has had it yet
            metrics.setdefault(name, math.nan)
        return metrics

    def _weigh_loss(self, computed: Computed, loss: float) -> tuple[float, float]:
        """Return the loss to report, and its weight among those of other workers and steps."""
        return loss, float(self.own_size)

    def _share_metrics(
        self, computed: Computed, metrics: dict[str, float], weights: dict[str, float]
    ) -> dict[str, float]:
        """Return metrics that are equal in all workers, given those of a try and their weights."""
        return metrics
