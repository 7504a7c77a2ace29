"""The loop over a step's microbatches, which is the only code that differs between the workers.

The loop yields the microbatches that this worker must compute, and then waits for the step's total. If
another worker fails meanwhile, it yields that worker's microbatches too. A microbatch's examples and
random numbers depend only on its place in the step, and its body leaves no trace in the model, so the
total does not depend on who computed what.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

from nodes.errors import FaultyWorker
from nodes.frameworks.data import Part, StepExamples
from nodes.frameworks.group import Collective, LocalGroup, Total
from nodes.frameworks.loop.checks.admission import compare_examples, compare_if_due, note_examples
from nodes.frameworks.loop.checks.gradients import GradientCheck, GradientNorm, compare_devices
from nodes.frameworks.loop.checks.microbatches import LoopChecks
from nodes.frameworks.loop.checks.probes import Probes
from nodes.frameworks.loop.local_steps import LocalSgd
from nodes.frameworks.loop.phase import LoopHistory
from nodes.frameworks.loop.step.body import Body
from nodes.frameworks.loop.step.context import StepContext
from nodes.frameworks.loop.step.counts import Count, add_up
from nodes.frameworks.loop.step.sums import (
    Gradients,
    Microbatch,
    SubtreeAccumulator,
    SubtreeSender,
    checked_weight,
    weighted_means,
)
from nodes.frameworks.loop.workers import next_work
from nodes.frameworks.state import decode, encode
from paramserver.base import Span, to_scalar
from paramserver.errors import NotReady, UserError
from paramserver.scheduler import OUTLIER_FACTOR
from paramserver.shard import all_finite, factor_of
from paramserver.shard.reducer.messages import Weighting

Accepts = Callable[[Sequence[Any]], bool]
"""Maps the outputs of a step's microbatches to False if the step must be computed again."""

MAX_TRIES = 4
"""How often a step is computed if its gradient is not finite, although each worker's own is."""
_PARTLY_NAN = (
    "only some microbatches of step {} have a loss of NaN: if they have no targets, pass the number of "
    "targets as weight=, or with a trainer, as loss_weight"
)


class _Note(NamedTuple):
    """What each worker adds to a step, so that the workers can compare it without a further exchange.

    Attributes:
        examples: The result of `note_examples`.
        statistics: Its `Gradients.statistics_checksum`.
    """

    examples: Any
    statistics: int


class _Record(NamedTuple):
    """The results of a `Microbatch` that all workers receive.

    ``tree`` is from `Gradients.stop`. The last record of each subtree has its `GradientNorm`.
    """

    weight: float
    means: float
    sums: float
    is_sum: bool
    metrics: dict[str, tuple[float, float]]
    calls: int
    is_invalid: bool
    normalizes: bool
    tree: Any
    output: bytes
    norm: tuple[Any, ...] | None = None


class Batch:
    """The examples of one step. Iterate over it to compute this worker's microbatches.

    A worker may get any number of microbatches, also none. Once the loop has ended, every worker has
    the gradient, `loss` and `metrics` of the whole step. A script with several losses, such as a GAN,
    may iterate once for each.

    Attributes:
        index: The step's index in its loop, also in a worker that has joined in the middle of it.
        size: The number of examples in the whole step.
        sizes: The number of examples in each of the step's batches, of which there are several with
            ``run.steps(loader, accumulate=N)``.
        own_size: The number of examples that `outputs` covers. It is less only with local steps.
        outputs: After a loop, what each of the step's microbatches has passed to ``run.output``.
        counts: For each of the step's batches, the totals of the ``count`` function that was passed
            to `microbatches`. With local steps, they are estimates from this worker's examples.
    """

    def __init__(
        self,
        context: StepContext,
        examples: StepExamples,
        local_steps: LocalSgd | None,
        *,
        compares_content: bool,
    ) -> None:
        self.index = context.script.loops[-1].index
        self.size = examples.count
        self.own_size = self.size
        self._body = Body(context, examples)
        self.sizes = self._body.sizes
        self.outputs: list[Any] = []
        self.counts: list[list[float]] = []
        self._context = context
        self._script = context.script
        self._examples = examples
        self._compares_content = compares_content
        self._local_steps = local_steps
        self._step = context.step
        self._metrics: dict[str, float] | None = None

    @property
    def loss(self) -> Any:
        """The whole step's loss in the latest loop over this batch, as a scalar of the framework.

        With local steps, it and `metrics` are the means of all workers in the last exchange.
        """
        return self._context.backend.scalar(self.metrics["loss"])

    @property
    def metrics(self) -> Mapping[str, float]:
        """The step's "loss" and the values of ``run.log``, averaged over all workers' microbatches.

        They are available once a loop over this batch has ended, and describe the latest such loop.
        """
        if self._metrics is None:
            raise UserError("a batch has its loss and metrics only after the loop over it")
        return self._metrics

    def __iter__(self) -> Iterator[Any]:
        frame = sys._getframe(1)
        if frame.f_code.co_qualname == "tqdm.__iter__" and frame.f_back:
            frame = frame.f_back
        return self.microbatches(f"{Path(frame.f_code.co_filename).name}:{frame.f_lineno}")

    def map(self, function: Callable[[Any], Any]) -> None:
        """Pass each microbatch through a function, as an adapter does to move it to its device."""
        collate = self._body.collate
        self._body.collate = lambda part: function(collate(part))

    def microbatches(
        self, place: str, count: Count | None = None, accepts: Accepts = lambda _: True
    ) -> Generator[Any]:
        """Yield this worker's microbatches, and then add up the gradients of all workers.

        A ``for`` loop over the batch calls this method. An adapter calls it directly, to name the loop
        or to pass ``count``. If a check such as the split check is due, its probes are yielded first.
        They are extra microbatches whose results do not count toward the step.

        Args:
            place: Names the loop, such as "train.py:31".
            count: Counts something in a microbatch, such as its tokens. The totals over all workers
                are stored in `counts` after the probes, and before the first real microbatch.
            accepts: Judges the `outputs` before the step has any effect, alike in all workers.
        """
        context = self._context
        self._metrics = None
        context.begin_microbatches(self._step, place)
        self._key = place, context.passes
        self._check = GradientCheck(self._body, self._key)
        if self._local_steps:
            yield from self._begin_local_step(self._local_steps)
        elif context.phase.shares_statistics:
            # All workers add the same change to their statistics, so a difference would never decay.
            self._script.share_statistics()
        history = context.phase.loops.setdefault(place, LoopHistory())
        probes = Probes(self._body)
        checks = LoopChecks(probes, place, history)
        checks.plan(self._examples.obstacle)
        yield from context.backend.rehearse((place, context.passes), probes.of_each_piece())
        yield from compare_if_due(probes, self._examples, place)
        yield from checks.run_if_due()
        is_done = False
        while not is_done:
            yield from self._check.before_next_try()
            is_done = yield from self._try_loop(place, count, accepts, history, checks)

    def _begin_local_step(self, local_steps: LocalSgd) -> Iterator[Any]:
        """Open the stream, and test the devices if a worker has asked for that at the last merge."""
        local_steps.open_stream()
        is_tested = self._script.workers.is_alone
        if local_steps.is_test_due and not is_tested:
            limit = self._check.limit.value
            is_tested = yield from compare_devices(self._body, Span(0, self.size), limit)
        if local_steps.is_test_due and is_tested:
            local_steps.clipper.raise_limits()
        self._check.waits_for_test = not is_tested

    def _try_loop(
        self,
        place: str,
        count: Count | None,
        accepts: Accepts,
        history: LoopHistory,
        checks: LoopChecks,
    ) -> Generator[Any, None, bool]:
        """Execute the loop after its checks; return False if it must be executed again.

        It needs larger microbatches when a script turns batch statistics on, or if ``accepts`` says so.
        It is also repeated for the gradient check, and the first time that the workers have begun with
        unequal running statistics. Such a try leaves no trace in the model.
        """
        context = self._context
        self._spans = context.splitter.spans(self.sizes)
        parts = len(self._spans)
        local_steps = self._local_steps
        own = local_steps.begin_microbatches(parts) if local_steps else range(parts)
        if count is not None:  # only now, because the checks may change the parts and the workers
            self.counts = add_up(self._body, count, [self._spans[i] for i in own])
        scaling = context.backend.scaling
        scaling.agree(self._script.workers, self._step, steps_alone=context.steps_alone)
        gradients = context.new_gradients()
        self._gradient_arrays = len(gradients.sizes) - gradients.statistics
        examples = sum(len(self._spans[i]) for i in own)
        self.own_size = examples
        # This factor scales a local step's sums up to the step's.
        whole = self.size / examples if local_steps else 1.0
        self._sum_factor = whole
        try:
            total, records = yield from self._reduce(place, history, parts, own, gradients)
            while self._backs_off(total, records):
                gradients.close()
                gradients = context.new_gradients()
                total, records = yield from self._reduce(place, history, parts, own, gradients)
            if not context.phase.shares_statistics and self._had_unequal_statistics(total):
                context.phase.shares_statistics = True
                self._script.share_statistics()
                return False
            normalizes = any(record.normalizes for record in records)
            context.splitter.note_statistics(are_used=normalizes)
            if normalizes and context.splitter.spans(self.sizes) != self._spans:
                return False
            norms = self._norms_to_check(total, records)
            if not self._check.accepts(norms):
                return False
            self.outputs = [context.outputs.decode(record.output) for record in records]
            if not accepts(self.outputs):
                return False
            counted = _with_losses(records)
            unit = 0.0 if any(record.is_sum for record in records) else self.size * history.unit
            scale = factor_of([Weighting(unit, [record.weight for record in counted])], whole)
            has_overflow = self._has_mixed_overflow(total, records)
            if local_steps and norms:
                total = yield from self._clip(total, scale, norms[0].norm, history, own, gradients)
            elif local_steps and not scaling.handles_overflow:
                local_steps.has_non_finite_gradient = True
            gradients.apply(total, scale, scaling.factor, [one.tree for one in records])
            if has_overflow:
                scaling.discard(self._step)
        finally:
            gradients.close()
        checks.note_split(len(records))
        self._store_results(place, records, examples, history, checks)
        return True

    def _norms_to_check(self, total: Total, records: Sequence[_Record]) -> list[GradientNorm]:
        """Return the norms of a try, or none if the script gets NaN or infinity as one process would.

        In a synchronous step, `_diagnose` has already shown that no device is the cause of that.
        """
        norms = _norms_of(records)
        if all(math.isfinite(one.norm) for one in norms) or self._is_finite(total):
            return norms
        is_handled = (
            self._context.backend.scaling.handles_overflow or not self._check.waits_for_test
        )
        return [] if is_handled else norms

    def _clip(
        self,
        total: Total,
        scale: float,
        norm: float,
        history: LoopHistory,
        own: Sequence[int],
        gradients: Gradients,
    ) -> Generator[Any, None, Total]:
        """Return a local step's total as the script gets it; see `GradientClipper`."""
        assert self._local_steps is not None
        clipper = self._local_steps.clipper
        limit = self._check.limit.value
        count = self._gradient_arrays
        loss_scale = self._context.backend.scaling.own
        scales = [(scale if one == "float32" else 1) / loss_scale for one in gradients.dtypes]
        if norm <= limit or not self._check.waits_for_test:
            if self._local_steps.shows_non_finite(self._key[0]):  # the script may skip this step
                return total
            arrays = clipper.release(self._key, gradients, total.arrays[:count], scales, norm)
        else:
            parts = len(self._spans)
            other = [(own[-1] + 1) % parts]
            collective = LocalGroup().begin("another worker's microbatch", 1, gradients.sizes)
            _, records = yield from self._compute(collective, history, parts, other, gradients)
            usual = max(limit, norm / OUTLIER_FACTOR**2) if math.isfinite(norm) else limit
            is_explained = _norms_of(records)[0].norm <= usual
            arrays = clipper.clip(
                self._key, gradients, total.arrays[:count], scales, norm, is_explained=is_explained
            )
        return total._replace(arrays=[*arrays, *total.arrays[count:]])

    def _store_results(
        self,
        place: str,
        records: Sequence[_Record],
        examples: int,
        history: LoopHistory,
        checks: LoopChecks,
    ) -> None:
        """Set `metrics` from a finished loop's records, and update its history.

        ``examples`` is the number of examples in those records. A local step has only this worker's.
        """
        context = self._context
        local_steps = self._local_steps
        whole = self._sum_factor
        counted = _with_losses(records)
        weight = sum(record.weight for record in counted)
        loss = weighted_means(({"loss": r.means}, r.weight) for r in counted).get("loss", 0.0)
        if math.isnan(loss) and any(math.isfinite(record.means) for record in counted):
            checks.warn_once({"nan": _PARTLY_NAN.format(self._step)})
        logged = [item for record in records for item in record.metrics.items()]
        self._metrics = weighted_means(({name: mean}, terms) for name, (mean, terms) in logged)
        self._metrics["loss"] = loss + whole * sum(r.sums for r in records)
        if weight:  # a power of two, so that scaling by it is exact
            history.unit = 2.0 ** max(round(math.log2(weight / examples)), 0)
        history.calls = max(history.calls, *(record.calls for record in records))
        weights = {"loss": float(examples)}
        for name, (_, terms) in logged:
            weights[name] = weights.get(name, 0.0) + terms
        # In a local step, this worker's examples stand for those of the whole step.
        step_weights = {name: whole * terms for name, terms in weights.items()}
        context.end_microbatches(self.sizes, self._metrics, step_weights)
        if local_steps:
            # The script gets the loss of an earlier step, whose sum may have had other examples.
            is_sum = any(record.is_sum for record in records) and not self._script.workers.is_alone
            size = self.size if is_sum else 1
            self._metrics = local_steps.end_microbatches(
                place,
                self._examples,
                examples,
                self._metrics | {"loss": self._metrics["loss"] / size},
                weights,
                probes=self._compares_content,
            )
            self._metrics["loss"] *= size
        for name, _ in logged:  # all its weights were zero, or no exchange has had it yet
            self._metrics.setdefault(name, math.nan)

    def _notes(self, total: Total) -> dict[str, _Note]:
        """Return each worker's note for a step; none if they are all equal."""
        if len(set(total.workers.values())) <= 1:
            return {}
        framework = self._script.framework
        return {name: _Note(*decode(one, framework)) for name, one in total.workers.items()}

    def _had_unequal_statistics(self, total: Total) -> bool:
        """Return True if the workers have begun a step with different running statistics."""
        return len({note.statistics for note in self._notes(total).values()}) > 1

    def _is_finite(self, total: Total) -> bool:
        arrays = total.arrays[: self._gradient_arrays]
        if self._context.steps_alone:  # the arrays are on the device
            isfinite = self._context.backend.arrays(on_host=False).xp.isfinite
            return all(array is None or isfinite(array).all() for array in arrays)
        return all(array is None or all_finite(array) for array in arrays)

    def _has_mixed_overflow(self, total: Total, records: Sequence[_Record]) -> bool:
        """Return True if the gradient is not finite, and only some of the workers would skip it."""
        backend = self._context.backend
        if not backend.scaling.is_mixed:
            return False
        tables = [one for record in records for one in backend.row_gradients(record.tree).values()]
        return not (self._is_finite(total) and all(all_finite(rows.ravel()) for _, rows in tables))

    def _backs_off(self, total: Total, records: Sequence[_Record]) -> bool:
        """Halve the loss scale if that may cure an overflow, and return True if it was halved.

        This applies only if some workers have no loss scaler; see `_has_mixed_overflow`.
        """
        return (
            self._has_mixed_overflow(total, records)
            and all(math.isfinite(record.means + record.sums) for record in records)
            and self._context.backend.scaling.back_off()
        )

    def _reduce(
        self,
        place: str,
        history: LoopHistory,
        parts: int,
        own: Sequence[int],
        gradients: Gradients,
    ) -> Generator[Any, None, tuple[Total, list[_Record]]]:
        """Compute the step together with the other workers, until it is valid."""
        script = self._script
        context = self._context
        label = f"step {self._step} at {place}, on the batch {self._examples.checksum % 16**8:08x}"
        stream = f"{len(script.progress.phases)} {place} {context.passes}"
        for _ in range(MAX_TRIES):
            collective = self._begin_sum(label, stream, parts, own, gradients)
            total, records = yield from self._compute(collective, history, parts, own, gradients)
            examples = {name: note.examples for name, note in self._notes(total).items()}
            if examples and not compare_examples(context, examples):
                continue  # a worker with other data has left, and its gradient must not count
            if not self._local_steps:
                parts_records = (decode(part, script.framework) for part in total.parts)
                records = [_Record(*one) for part in parts_records for one in part]
            if not gradients.can_apply([record.tree for record in records]):
                history.sums_statistics = False
            elif any(record.is_invalid for record in records):
                history.sends_early = False
            elif context.steps_alone or gradients.expects_overflow or self._is_finite(total):
                return total, records
            else:
                alone = yield from self._diagnose(label, history, parts, gradients)
                if alone is not None:
                    return alone, records
        raise NotReady(f"the gradient of step {self._step} is not finite in {MAX_TRIES} tries")

    def _begin_sum(
        self, label: str, stream: str, parts: int, own: Sequence[int], gradients: Gradients
    ) -> Collective:
        """Begin the collective that adds up the gradients. In a local step, it has only this worker."""
        script = self._script
        if self._local_steps:
            return LocalGroup().begin(label, len(own), gradients.sizes)
        if self._context.steps_alone:
            return _OnDevice(script.group.begin(label, parts, ()), len(gradients.sizes))
        compared = self._examples if self._compares_content else None
        note = _Note(note_examples(self._context, compared), gradients.statistics_checksum)
        return script.group.begin(
            label,
            parts,
            gradients.sizes,
            encode(tuple(note), script.framework),
            stream,
            gradients.dtypes,
            gradients.statistics,
            any_order=self._context.splitter.follows_workers,
        )

    def _diagnose(
        self, label: str, history: LoopHistory, parts: int, gradients: Gradients
    ) -> Generator[Any, None, Total | None]:
        """Find out whether the script or a device has made a gradient NaN or infinite.

        Each worker computes the whole step alone. If all get NaN or infinity, so would one process, and
        that total is returned. Otherwise the workers that do get it leave the run.
        """
        collective = LocalGroup().begin(label, parts, gradients.sizes)
        total, _ = yield from self._compute(
            collective, replace(history, sends_early=False), parts, range(parts), gradients
        )
        is_finite_here = self._is_finite(total)
        healthy = self._script.exchange(f"the check of {label}", is_finite_here)
        if not is_finite_here and any(healthy.values()):
            raise FaultyWorker(
                f"quarantined: this worker's gradient of step {self._step} is not finite, but that "
                f"of {max(healthy, key=healthy.__getitem__)} is: check this worker's hardware"
            )
        return None if is_finite_here else total

    def _compute(
        self,
        collective: Collective,
        history: LoopHistory,
        parts: int,
        indices: Sequence[int],
        gradients: Gradients,
    ) -> Generator[Any, None, tuple[Total, list[_Record]]]:
        """Compute this worker's parts of a collective, and return the total and its own records.

        The collective's parts are the microbatches ``indices`` of the step's ``parts``. In a local
        step, no other worker needs the records, so they stay out of the total, and on their device.
        """
        context = self._context
        framework = self._script.framework
        expected_calls = history.calls if history.sends_early else 0
        # One process that was started with plain Python trains as it would without this package.
        arrays = None if self._script.is_local else context.backend.arrays(on_host=False)
        scaling = context.backend.scaling
        computed = []
        work = next_work(collective)
        while not isinstance(work, Total):
            pieces = [
                context.splitter.pieces_to_compute(self._step, self._spans[i], self.sizes)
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
                    len(context.splitter.pieces(self._step, one, self.sizes)) for one in later
                )
            notes = []
            loaded = []
            for own in pieces:
                records = []
                for part in own:
                    done = self._body.microbatch(
                        part, unit=self.size * history.unit, expected_calls=expected_calls
                    )
                    if following is not None:
                        following -= 1
                        done.following = following
                    sender.microbatches.append(done)
                    loaded.append(self._body.load(part))
                    tree = yield from self._body.execute(loaded[-1], done, sums, gradients)
                    with context.splitter.allocating(done.examples):  # JAX fails only on reading
                        output = encode(done.output, framework, "the value of run.output()")
                        records.append(_record(done, tree, output))
                if arrays and own is pieces[-1]:
                    examples = Span(pieces[0][0].start, own[-1].stop)
                    norm = self._check.describe(examples, loaded, sender.read_norm(self.size))
                    records[-1] = records[-1]._replace(norm=tuple(norm))
                computed += records
                notes.append(
                    b"" if self._local_steps else encode([*map(tuple, records)], framework)
                )
            collective.finish(notes, pieces[-1][-1].stop - pieces[0][0].start)
            work = next_work(collective)
        return work, computed

    def load(self, part: Part) -> Any:
        """Return some of the step's examples, collated. The script may change them in place."""
        return self._body.collate(part)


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


def _norms_of(records: Sequence[_Record]) -> list[GradientNorm]:
    return [GradientNorm(*record.norm) for record in records if record.norm]


def _with_losses(records: Sequence[_Record]) -> Sequence[_Record]:
    """Return the records of the microbatches that had a loss, or all records if none had one."""
    return [record for record in records if record.calls] or records


def _record(done: Microbatch, tree: Any, output: bytes) -> _Record:
    metrics = {
        name: (float(to_scalar(mean)), checked_weight(terms))
        for name, (mean, terms) in done.metrics.items()
    }
    weight = done.weight if done.weight is not None else done.examples
    # If this worker has taken over from one that died, that one may have sent an array too early.
    is_invalid = done.is_invalid or done.calls > done.expected_calls > 0
    # Reading the loss waits for the device, without which a worker's speed could not be measured.
    return _Record(
        weight,
        float(done.means),
        float(done.sums),
        done.is_sum,
        metrics,
        done.calls,
        is_invalid,
        done.normalizes,
        tree,
        output,
    )
