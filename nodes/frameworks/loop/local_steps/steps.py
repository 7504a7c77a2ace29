"""Decides when workers with local steps exchange a fragment of their weights, and when they merge.

In a local step, a worker computes its own microbatches, and its optimizer gets their mean gradient.
The workers keep their models together in two ways:

- An *exchange* averages one fragment of the weights while the workers train on; see `stream`.
- A *merge* averages the whole model while they wait. It precedes whatever needs one common model: an
  evaluation, the end of a loop, and every boundary. So a boundary is passed only if a worker asks for
  one, as for a checkpoint, a join or a stop.

The stream opens with the first microbatch after a merge. Whatever the script changes until then, as by
loading its best weights, is therefore neither averaged nor compressed.

All workers get the same sums and the same notes, and decide only on those. So the survivors of a
failure either all apply a sum, or all drop it. They must also take the same path through the script,
which is why `Batch.metrics` are the means of the last exchange.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any, NamedTuple

from nodes.frameworks.data import StepExamples
from nodes.frameworks.group import LocalStepsReport, Total
from nodes.frameworks.loop.checks.admission import compare_examples, note_examples
from nodes.frameworks.loop.checks.drift import differing
from nodes.frameworks.loop.checks.microbatches import MAX_LOSSES
from nodes.frameworks.loop.local_steps.agreement import ModelReplica
from nodes.frameworks.loop.local_steps.clipping import GradientClipper
from nodes.frameworks.loop.local_steps.notes import (
    MetricSums,
    Note,
    common_timing,
    mean_metrics,
    read_notes,
    unexplained,
)
from nodes.frameworks.loop.local_steps.rates import SharedRate
from nodes.frameworks.loop.local_steps.schedule import FragmentSchedule, Timing
from nodes.frameworks.loop.local_steps.stream import WeightedSum, WeightStream
from nodes.frameworks.loop.step.context import StepContext
from nodes.frameworks.loop.step.sums import add_metrics
from nodes.frameworks.loop.workers import advise_on_divergence
from nodes.frameworks.memory import find_memory_error
from nodes.frameworks.state import decode, encode
from paramserver.base import Span
from paramserver.client import MAX_OVERHEAD, Distances
from paramserver.config import MIN_LOCAL_STEPS
from paramserver.errors import Diverged, ParamserverError
from paramserver.scheduler import most_steps
from paramserver.shard import Elements, padded_size
from paramserver_kernels.codec import CodecName

log = logging.getLogger(__name__)

MERGE_CODEC: CodecName = "int8"
"""The compression of a merge. It is finer than that of an exchange, because nothing corrects it."""
IDLE_WEIGHT = 1e-6
"""The weight of a worker without a share. It matters only if no other worker survives."""
UNEXPLAINED = "its weights have changed far more than its gradients explain"
WHILE_UNEXPLAINED = ". So are its later ones for as long as that recurs: check its hardware"
CYCLES_PER_BUFFER_MERGE = 8
"""The cycles between two merges, if the model trains buffers such as a codebook."""


class _Exchange(NamedTuple):
    """An exchange in flight.

    Attributes:
        fragment: Its elements.
        fragments: See `Timing`.
        own: This worker's term, which is known before the total.
        wait: Waits for the total, and returns it.
        started_at: The step at which it has started.
        work: The seconds for which starting it has kept the script's thread busy.
        ready_at: The time at which the script went on.
    """

    fragment: Span
    fragments: int
    own: Future[WeightedSum]
    wait: Callable[[], Total]
    started_at: int
    work: float
    ready_at: float


class LocalSgd:
    """Trains a script with local steps. All workers must call the methods at the same places.

    Args:
        context: The current step.

    Attributes:
        clipper: Has the suspicious gradients that wait for a test of the devices.
        is_test_due: True in the loop over microbatches that begins with such a test. That loop is
            synchronous in one more way: all workers get its own metrics, and not earlier ones.
        has_non_finite_gradient: True if the script has got such a gradient since the last merge.
    """

    def __init__(self, context: StepContext) -> None:
        self._context = context
        self._script = context.script
        self._settings = context.script.settings
        self._schedule = FragmentSchedule(self._settings.train.local_steps)
        self._members = set[str]()  # the workers that have the same schedule
        self._rate = SharedRate(context)
        self.clipper = GradientClipper(context)
        self.is_test_due = False
        self.has_non_finite_gradient = False
        self._work = 0, 0.0
        self._began = 0.0
        self._has_share = True
        self._largest_delta = 0.0
        self._normalizes = False
        self._distances: Callable[[], Distances] | None = None  # until a note has them

        # What the workers agree on
        self._weights: dict[str, float] = {}  # in the mean, of the workers that count in it
        self._held: dict[str, int] = {}  # the others, each with the step of its unexplained delta
        self._wants_boundary = False
        self._wanting_test = set[str]()
        # The metrics that are NaN or infinity, until the script has seen them.
        self._non_finite: dict[tuple[str, int], dict[str, float]] = {}
        self._may_differ = False  # although the stream is closed
        self._changing = set[str]()  # the parameters that change although they may be frozen now
        self._trains_buffers = False

        # The open stream
        self._stream: WeightStream | None = None
        self._exchange: _Exchange | None = None
        self._workers: list[str] = []
        self._opened_at = 0
        self._due_at = 0
        self._path = 0
        self._own_examples = 0
        self._all_examples = 0
        self._sums: dict[tuple[str, int], MetricSums] = {}
        self._compared: Any = None
        self._timing: Timing | None = None
        self._computing = 1.0
        self._merge_seconds: float | None = None  # of the last merge

    # A step

    def begin_step(self) -> None:
        """Note that a step begins, and set the factor on its learning rate."""
        script = self._script
        if not self._members.issuperset(script.group.members):
            # A newcomer lacks the others' measurements. An early merge shows if it can take part.
            self._members = set(script.group.members)
            self._schedule = FragmentSchedule(self._settings.train.local_steps)
            self._changing = set()
            self._trains_buffers = False
            self._weights = {}
            self._held = {}
            self._distances = None
            self._rate.control.restart()
            self._wanting_test = set()
            self._non_finite = {}
            self._wants_boundary = True
        self._rate.begin_step()

    def open_stream(self) -> None:
        """Make the workers' models equal, and begin to stream them, unless that has been done.

        Call this before each loop over microbatches.

        Raises:
            UserError: The script has changed a tensor differently in the workers.
        """
        is_alone = self._script.workers.is_alone
        self.is_test_due = is_alone and self.clipper.wants_test
        if self._stream is not None or is_alone:
            return
        self.merge(in_step=True)
        self.is_test_due = bool(self._wanting_test)
        self._wanting_test = set()
        model = ModelReplica(self._context)
        self._workers = model.equalize()
        roles = {name: role for name, (_, role) in model.tensors.items()}
        names = [name for name in roles if roles[name] == "trained" or name in self._changing]
        # A script may unfreeze its parameters only within the loop over microbatches.
        parameters = [name for name in roles if roles[name] == "parameter"]
        self.has_non_finite_gradient = False
        self._stream = self._new_stream(names or list(filter(model.is_float, parameters)))
        self._opened_at = self._context.step
        self._due_at = self._context.step + 1
        self._path = 0
        self._own_examples = 0
        self._all_examples = 0
        self._timing = None

    def warn_of_own_model(self, call: str) -> None:
        """Warn if a ``call`` with which the script begins a validation finds the worker's own model."""
        context = self._context
        if self._stream is not None and context.in_step and not context.in_microbatches:
            context.warn_once(
                "own model",
                f"the script has called {call} within step {context.step}, where each worker with "
                "local steps has its own weights, and so gets its own result: validate with "
                "run.evaluate() in all workers, which first averages their models",
            )

    def compare(self) -> None:
        """After a merge, check that all workers have one model; see `ModelReplica.equalize`."""
        if not self._script.workers.is_alone:
            ModelReplica(self._context).equalize()

    def _new_stream(self, names: list[str]) -> WeightStream:
        """Copy the tensors ``names`` to a base on their device, or on the host if memory is short.

        In the first step it may be short, because the optimizer has yet to allocate its state.
        """
        script = self._script
        backend = self._context.backend
        has_run_out = script.memory.limit_of(script.group.name, script.kind) is not None
        if self._merge_seconds is not None and not has_run_out:
            try:
                return WeightStream(backend, backend.arrays(on_host=False), names)
            except Exception as error:
                if find_memory_error(error) is None:
                    raise
        if self._merge_seconds is not None:
            self._context.warn_once(
                "base on the host",
                f"{script.group.name} lacks the memory for another float32 copy of the trained weights "
                "on its device, so it keeps that copy on the host, which slows local steps down",
            )
        return WeightStream(backend, backend.arrays(on_host=True), names)

    def begin_microbatches(self, parts: int) -> Sequence[int]:
        """Return the indices of the microbatches that this worker computes in a local step.

        A worker without a share repeats another's microbatch, because its optimizer needs a gradient.
        """
        own = self._script.group.share(parts)
        self._has_share = bool(own)
        self._began = time.monotonic()
        if own:
            return own
        merged = self._script.group.merged
        if len(merged) == parts:
            return [merged.index(min(merged))]  # the smallest part
        return [self._context.step % parts]

    def pop_work(self) -> tuple[int, float]:
        """Return the examples and seconds of this worker's microbatches since the last call."""
        work = self._work
        self._work = (0, 0.0)
        return work

    def end_microbatches(
        self,
        place: str,
        examples: StepExamples,
        own: int,
        metrics: dict[str, float],
        weights: dict[str, float],
        *,
        probes: bool,
    ) -> dict[str, float]:
        """Record a local step's loop, in which this worker has computed ``own`` of the ``examples``.

        The result has the metrics that the script sees. They are the workers' means in the last
        exchange, or in the first step before that, so that all workers take the same branches.
        """
        context = self._context
        script = self._script
        history = context.phase.loops[place]
        self._work = self._work[0] + own, self._work[1] + time.monotonic() - self._began
        number = min(context.passes, MAX_LOSSES)
        if self._stream is None:  # this worker is alone
            history.metrics[number] = metrics
            return dict(metrics)
        # A parameter may be frozen in most steps, as a GAN's generator is, or in the first ones.
        trained = {
            name for name, (_, role) in context.backend.tensors().items() if role == "trained"
        }
        if thawed := trained.difference(self._stream.names):
            self._changing |= thawed
            self._wants_boundary = True
        self._path = context.phase.derive_seed(
            self._path, script.loops[-1].position, place, examples.checksum
        )
        if self._has_share:  # otherwise another worker has the same examples
            self._own_examples += own
        self._all_examples += examples.count
        if probes:
            self._compared = note_examples(context, examples)
        sums = self._sums.setdefault((place, number), {})
        for name, mean in metrics.items():
            add_metrics(sums, {name: mean}, weights[name])
        if number not in history.metrics or self.is_test_due:
            label = f"the metrics of step {context.step} at {place}"
            self._store_metrics((place, number), script.exchange(label, sums).values())
            del self._sums[place, number]
        return history.metrics[number] | self._non_finite.pop((place, number), {})

    def shows_non_finite(self, place: str) -> bool:
        """Return True if a metric of a loop will be NaN or infinity, because of an earlier step."""
        return any(place == other for other, _ in self._non_finite)

    def _store_metrics(self, key: tuple[str, int], sums: Iterable[MetricSums]) -> None:
        """Keep the workers' means until the next exchange, but show NaN or infinity in only one step.

        A script that skips a step with such a loss then skips one for each bad batch.
        """
        place, number = key
        metrics = self._context.phase.loops[place].metrics.setdefault(number, {})
        for name, mean in mean_metrics(sums).items():
            if math.isfinite(mean) or name not in metrics:
                metrics[name] = mean
            else:
                self._non_finite.setdefault(key, {})[name] = mean

    def end_step(self) -> bool:
        """Go on to the next exchange if that is due, or return True if a boundary must follow instead.

        The caller must `merge` before it passes that boundary.
        """
        step = self._context.step
        if self._stream is None:  # the boundary costs no merge
            return True
        if step >= self._due_at:
            self._finish_exchange(self._stream)
        if self._trains_buffers:
            period = max(CYCLES_PER_BUFFER_MERGE * self._schedule.cycle.steps, MIN_LOCAL_STEPS)
            self._wants_boundary |= step - self._opened_at >= period
        if self._wants_boundary:
            return True
        if step >= self._due_at:
            self._start_exchange(self._stream)
        return False

    # An exchange

    @property
    def _codec(self) -> CodecName | None:
        """The compression of the exchanges. Within one host, it would only cost time."""
        return self._settings.train.compression if self._script.group.spans_hosts else None

    @property
    def _weight(self) -> float:
        """This worker's weight in the mean: its part of the examples since the stream was opened."""
        return max(self._own_examples / max(self._all_examples, 1), IDLE_WEIGHT)

    def _start_exchange(self, stream: WeightStream) -> None:
        """Start to average the next fragment, without waiting for the device or the network."""
        began = time.monotonic()
        schedule = self._schedule
        fragment = schedule.next_fragment(stream.size)
        fragments = schedule.fragments
        fetch = stream.encode(fragment, self._codec, self._weight)
        delay = schedule.advance()
        self._context.phase.boundary_interval = delay
        self._due_at = self._context.step + delay
        pack_note = self._pop_note(merges=False)
        own = Future[WeightedSum]()
        # Another unexplained delta would spoil the mean of all, so a held worker sends none.
        is_held = self._script.group.name in self._held

        def contribute() -> tuple[Elements | None, bytes]:
            term, norm = fetch()
            term = term._replace(payload=None) if is_held else term
            own.set_result(term)
            return term.payload, pack_note(norm)

        wait = self._start_sum(fragment, contribute)
        now = time.monotonic()
        self._exchange = _Exchange(
            fragment, fragments, own, wait, self._context.step, now - began, now
        )

    def _start_sum(
        self, fragment: Span, contribute: Callable[[], tuple[Elements | None, bytes]]
    ) -> Callable[[], Total]:
        size = padded_size(self._codec, len(fragment))
        wait = self._script.group.start_sum("local steps", size, self._codec, contribute)
        return partial(advise_on_divergence, wait)

    def _finish_exchange(self, stream: WeightStream) -> None:
        """Wait for the exchange in flight, if any, and apply its mean unless a term is unsound."""
        exchange = self._exchange
        if exchange is None:
            return
        self._exchange = None
        trained_at = time.monotonic()
        total = exchange.wait()
        arrived_at = time.monotonic()
        senders = [name for name in self._workers if name not in self._held]
        notes = self._receive(total)
        if senders and all(name in self._weights for name in senders):
            mean = WeightedSum(total.arrays[0], sum(self._weights[name] for name in senders))
            own = exchange.own.result()
            self._distances = stream.apply(exchange.fragment, self._codec, mean, own)
        if self._held.get(self._script.group.name) == self._context.step:
            stream.reset()
        self._review_schedule(notes)
        now = time.monotonic()
        training = trained_at - exchange.ready_at
        work = exchange.work + now - arrived_at
        step = training / max(self._context.step - exchange.started_at, 1)
        self._timing = Timing(step, max(total.seconds, work / MAX_OVERHEAD), exchange.fragments)
        computing = training / (now - exchange.ready_at + exchange.work)
        self._computing += (computing - self._computing) / 8

    def _review_schedule(self, notes: Mapping[str, Note]) -> None:
        """Pass the workers' measurements to the schedule, and report any change of it."""
        schedule = self._schedule
        timing = common_timing(notes.values())
        before = schedule.cycle, schedule.has_settled
        if timing is not None:
            schedule.record(timing, min(note.most_steps for note in notes.values()))
        if before != (schedule.cycle, schedule.has_settled):
            self._report()

    def _report(self) -> None:
        schedule = self._schedule
        computing = self._computing if schedule.has_settled else None
        seconds = self._merge_seconds or 0.0
        report = LocalStepsReport(schedule.cycle.steps, computing, seconds, self._rate.report)
        self._script.group.report_local_steps(report)

    def _pop_note(self, *, merges: bool) -> Callable[[float], bytes]:
        """Take this worker's note, and begin to collect the next one.

        The result takes the norm of the worker's delta, waits for the device, and packs the note.
        """
        script = self._script
        distances = self._distances
        if merges or self._schedule.starts_cycle:
            self._normalizes = self._context.backend.normalizes_steps()
        steps = script.progress.steps
        # A step that has run out of memory gets a checkpoint before it is repeated.
        soon = range(steps, steps + 2 * self._context.phase.boundary_interval)
        note = Note(
            step=self._context.step,
            merges=merges,
            path=self._path,
            wants_boundary=script.group.wants_boundary(len(soon))
            or script.memory.has_run_out(soon),
            weight=self._weight,
            sums=self._sums,
            timing=self._timing,
            most_steps=most_steps(max(script.planned_steps or 0, steps)),
            examples=self._compared and encode(self._compared, script.framework),
            learning_rate=self._context.backend.learning_rate(),
            wants_test=self.clipper.wants_test,
            largest_gradient=math.inf
            if self.has_non_finite_gradient
            else self.clipper.largest_norm,
            largest_delta=self._largest_delta,
            factor=self._rate.control.factor,
            normalizes=self._normalizes,
        )
        self._sums = {}
        self._compared = None
        self._distances = None
        return lambda delta: note._replace(delta=delta, distances=distances and distances()).pack()

    def _receive(self, total: Total) -> dict[str, Note]:
        """Act on the workers' notes, and return those notes.

        Raises:
            UserError: The workers have taken different paths, or have different data.
            Diverged: A delta is not finite, as its worker's gradients explain.
        """
        context = self._context
        script = self._script
        notes = read_notes(total.workers, script.group.name)
        compared = {name: note.examples for name, note in notes.items()}
        if all(compared.values()):
            framework = script.framework
            compare_examples(context, {k: decode(v or b"", framework) for k, v in compared.items()})
        suspects = unexplained(notes)
        # A fault may be in only one fragment, so a worker is held until all of them are explained.
        since = context.step - self._schedule.cycle.steps
        held = {name: at for name, at in self._held.items() if name in notes and at >= since}
        if notes.keys() <= suspects.union(held):  # all sound workers are gone
            held = {}
        held |= dict.fromkeys(suspects, context.step)
        trusted = {name: note for name, note in notes.items() if name not in held}
        if not all(math.isfinite(note.delta) for note in trusted.values()):
            context.check_finite()  # which names the tensor
            raise Diverged(
                f"training diverged: the local steps before step {context.step} have given the "
                "weights NaN or infinity; lower the learning rate"
            )
        newly_held = held.keys() - self._held.keys()
        for name in sorted(newly_held):
            self._warn_of_loss(f"{name}, because {UNEXPLAINED}", WHILE_UNEXPLAINED)
        self._held = held
        if script.group.name in trusted:
            self._largest_delta = max(self._largest_delta, notes[script.group.name].delta)
        self._keep_only(list(notes))
        self._weights = {name: note.weight for name, note in trusted.items()}
        if self._rate.receive(trusted.values()):
            self._report()
        self._wanting_test |= newly_held | {name for name, note in notes.items() if note.wants_test}
        have_other_rates = len({note.learning_rate for note in notes.values()}) > 1
        self._wants_boundary |= any(note.wants_boundary for note in notes.values())
        self._wants_boundary |= bool(self._wanting_test) or have_other_rates
        for key in notes[script.group.name].sums:
            self._store_metrics(key, (note.sums[key] for note in trusted.values()))
        return notes

    def _keep_only(self, workers: list[str]) -> None:
        """Go on with these ``workers``, and warn of the examples of those that are gone."""
        for name in self._workers:
            if name not in workers:
                self._warn_of_loss(name)
                self._weights.pop(name, None)
        self._workers = workers

    def _warn_of_loss(self, cause: str, sequel: str = "") -> None:
        """Say that a worker's delta is lost. It has at most one cycle, and the exchange in flight."""
        step = self._context.step
        longest = self._schedule.cycle.steps + self._context.phase.boundary_interval
        first = max(step - longest, self._opened_at)
        if self._script.main.is_main and first < step:
            log.warning(
                f"some of one worker's examples of steps {first} to {step - 1} were lost with {cause}, "
                f"and are not trained again{sequel}"
            )

    # A merge

    def merge(self, *, in_step: bool) -> None:
        """Give all workers the mean of their models, unless they have not trained since the last one.

        Args:
            in_step: True if the rest of a step follows, and False if a boundary precedes the next step.

        Raises:
            UserError: The workers have taken different paths, or have different data.
            Diverged: The weights are not finite.
        """
        self._script.raise_deferred_error()
        context = self._context
        stream = self._stream
        self._stream = None
        began = time.monotonic()
        if stream is not None:
            self._merge_stream(stream)
            self._average_unequal(stream.names)
            self._merge_seconds = time.monotonic() - began
            self._report()
        elif self._may_differ:
            self._average_unequal(())
        # The rest of the step may apply each worker's own gradient, as in optimizer.step().
        self._may_differ = in_step and context.passes > 0 and not context.in_microbatches
        self._may_differ &= not self._script.workers.is_alone
        self._wants_boundary &= in_step

    def merge_quietly(self) -> None:
        """Like `merge`, but keep an error for the next merge or saved state, instead of raising it.

        Use this in a generator's finalizer, where Python would ignore the error.
        """
        try:
            self.merge(in_step=False)
        except (ParamserverError, SystemExit) as error:
            self._script.deferred_error = error

    def _merge_stream(self, stream: WeightStream) -> None:
        """Set the streamed tensors to the workers' mean."""
        script = self._script
        self._finish_exchange(stream)
        ModelReplica(self._context).refuse_copies()
        whole = Span(0, stream.size)
        codec = self._codec and MERGE_CODEC
        own, norm = stream.encode(whole, codec, self._weight)()
        note = self._pop_note(merges=True)(norm)
        # The notes go in what looks like the next exchange, because this worker may be the only one
        # that has left its loop. The others then learn that, and go on.
        fragment = self._schedule.next_fragment(stream.size)
        self._receive(self._start_sum(fragment, lambda: (None, note))())
        payload = own.payload if script.group.name in self._weights else None
        size = padded_size(codec, stream.size)
        # A worker that fails during the sum may be in only some chunks of it, so the others repeat it.
        while True:
            workers = self._workers
            total = script.group.start_sum("a merge", size, codec, lambda: (payload, b""))()
            alive = script.exchange("the end of a merge", None)
            self._keep_only([name for name in workers if name in alive])
            if self._workers == workers:
                break
        mean = WeightedSum(total.arrays[0], sum(self._weights.values()))
        self._distances = stream.apply(whole, codec, mean, None)

    def _average_unequal(self, streamed: Sequence[str]) -> None:
        """Average the other tensors that differ, and remember those that training may depend on."""
        model = ModelReplica(self._context)
        unequal = differing(*model.gather_checksums(set(streamed)).values())
        model.average(unequal, model.without_spoiled_statistics(unequal, self._weights))
        for name in filter(model.is_float, unequal):
            if model.tensors[name][1] != "buffer":
                self._changing.add(name)
            elif name not in model.statistics:
                self._trains_buffers = True
