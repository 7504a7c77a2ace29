"""Sends the deltas and notes of local steps, and applies what the workers' sums and notes say.

All workers get the same sums and the same notes, and decide only on those. So the survivors of a
failure either all apply a sum, or all drop it.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

from nodes.frameworks.group import LocalStepsReport, Total
from nodes.frameworks.loop.checks.admission import compare_examples
from nodes.frameworks.loop.local_steps.agreement import ModelReplica
from nodes.frameworks.loop.local_steps.clipping import GradientClipper
from nodes.frameworks.loop.local_steps.contributors import Contributors
from nodes.frameworks.loop.local_steps.loss_weights import LossWeights
from nodes.frameworks.loop.local_steps.metrics import SharedMetrics
from nodes.frameworks.loop.local_steps.notes import Note, common_timing, read_notes
from nodes.frameworks.loop.local_steps.rates import SharedRate
from nodes.frameworks.loop.local_steps.schedule import FragmentSchedule, Timing
from nodes.frameworks.loop.local_steps.stream import WeightedSum, WeightStream
from nodes.frameworks.loop.step.context import StepContext
from nodes.frameworks.loop.workers import advise_on_divergence
from nodes.frameworks.state import decode, encode
from paramserver.base import Span
from paramserver.client import MAX_OVERHEAD, Distances
from paramserver.scheduler import most_steps
from paramserver.shard import Elements, padded_size
from paramserver_kernels.codec import CodecName

MERGE_CODEC: CodecName = "int8"
"""The compression of a merge. It is finer than that of an exchange, because nothing corrects it."""
IDLE_WEIGHT = 1e-6
"""The weight of a worker without a share. It matters only if no other worker survives."""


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


@dataclass
class Stretch:
    """The local steps from the opening of a stream to its merge.

    Attributes:
        stream: The stream.
        opened_at: The step in which it was opened.
        due_at: The step at which the next exchange starts.
        exchange: The exchange in flight, if any.
        own_examples: The examples that this worker has contributed.
        all_examples: Those of all workers.
        path: See `Note`.
        timing: See `Note`.
        compared: The result of `note_examples` for the next note, if that check is due.
        has_non_finite_gradient: True if the script has got such a gradient.
    """

    stream: WeightStream
    opened_at: int
    due_at: int
    exchange: _Exchange | None = None
    own_examples: int = 0
    all_examples: int = 0
    path: int = 0
    timing: Timing | None = None
    compared: Any = None
    has_non_finite_gradient: bool = False

    @property
    def weight(self) -> float:
        """This worker's weight in the mean: its part of the examples."""
        return max(self.own_examples / max(self.all_examples, 1), IDLE_WEIGHT)


class StreamExchanges:
    """One worker's exchanges, and what the workers have agreed on in them.

    Attributes:
        rate: The factor on the learning rate.
        clipper: Has the suspicious gradients that wait for a test of the devices.
        loss_weights: Estimates the weight of a whole step's loss.
        schedule: Chooses the fragments.
        contributors: The workers whose deltas count.
        metrics: The metrics that the script sees.
        wants_boundary: True if a worker needs a merge and a boundary after this step.
        wants_test: True if a worker needs a test of the devices after that merge.
        merge_seconds: The duration of the last merge, if there was one.
    """

    def __init__(self, context: StepContext) -> None:
        self._context = context
        self._script = context.script
        self._settings = context.script.settings
        self.rate = SharedRate(context)
        self.clipper = GradientClipper(context)
        self.loss_weights = LossWeights()
        self.merge_seconds: float | None = None
        self._largest_delta = 0.0
        self._normalizes = False
        self._computing = 1.0
        self.forget()

    def forget(self) -> None:
        """Forget what the workers have agreed on, as a newcomer does not know it."""
        self.schedule = FragmentSchedule(self._settings.train.local_steps)
        self.contributors = Contributors(self._context, self.schedule)
        self.metrics = SharedMetrics(self._context)
        self.wants_boundary = False
        self.wants_test = False
        self._distances: Callable[[], Distances] | None = None  # until a note has them

    @property
    def _codec(self) -> CodecName | None:
        """The compression of the exchanges. Within one host, it would only cost time."""
        return self._settings.train.compression if self._script.group.spans_hosts else None

    def start(self, stretch: Stretch) -> None:
        """Start to average the next fragment, without waiting for the device or the network."""
        began = time.monotonic()
        schedule = self.schedule
        fragment = schedule.next_fragment(stretch.stream.size)
        fragments = schedule.fragments
        fetch = stretch.stream.encode(fragment, self._codec, stretch.weight)
        delay = schedule.advance()
        self._context.phase.boundary_interval = delay
        stretch.due_at = self._context.step + delay
        pack_note = self._pop_note(stretch, merges=False)
        own = Future[WeightedSum]()
        # Another unexplained delta would spoil the mean of all, so a held worker sends none.
        is_held = self._script.group.name in self.contributors.held

        def contribute() -> tuple[Elements | None, bytes]:
            term, norm = fetch()
            term = term._replace(payload=None) if is_held else term
            own.set_result(term)
            return term.payload, pack_note(norm)

        wait = self._start_sum(fragment, contribute)
        now = time.monotonic()
        stretch.exchange = _Exchange(
            fragment, fragments, own, wait, self._context.step, now - began, now
        )

    def _start_sum(
        self, fragment: Span, contribute: Callable[[], tuple[Elements | None, bytes]]
    ) -> Callable[[], Total]:
        size = padded_size(self._codec, len(fragment))
        wait = self._script.group.start_sum("local steps", size, self._codec, contribute)
        return partial(advise_on_divergence, wait)

    def finish(self, stretch: Stretch) -> None:
        """Wait for the exchange in flight, if any, and apply its mean unless a term is unsound."""
        exchange = stretch.exchange
        if exchange is None:
            return
        stretch.exchange = None
        trained_at = time.monotonic()
        total = exchange.wait()
        arrived_at = time.monotonic()
        contributors = self.contributors
        senders = [name for name in contributors.workers if name not in contributors.held]
        notes = self._receive(total)
        if senders and all(name in contributors.weights for name in senders):
            mean = WeightedSum(total.arrays[0], sum(contributors.weights[name] for name in senders))
            own = exchange.own.result()
            self._distances = stretch.stream.apply(exchange.fragment, self._codec, mean, own)
        if contributors.held.get(self._script.group.name) == self._context.step:
            stretch.stream.reset()
        self._review_schedule(notes)
        now = time.monotonic()
        training = trained_at - exchange.ready_at
        work = exchange.work + now - arrived_at
        step = training / max(self._context.step - exchange.started_at, 1)
        stretch.timing = Timing(step, max(total.seconds, work / MAX_OVERHEAD), exchange.fragments)
        computing = training / (now - exchange.ready_at + exchange.work)
        self._computing += (computing - self._computing) / 8

    def _review_schedule(self, notes: Mapping[str, Note]) -> None:
        """Pass the workers' measurements to the schedule, and report any change of it."""
        schedule = self.schedule
        timing = common_timing(notes.values())
        before = schedule.cycle, schedule.has_settled
        if timing is not None:
            schedule.record(timing, min(note.most_steps for note in notes.values()))
        if before != (schedule.cycle, schedule.has_settled):
            self.report()

    def report(self) -> None:
        """Report the cycle, and what it costs."""
        schedule = self.schedule
        computing = self._computing if schedule.has_settled else None
        seconds = self.merge_seconds or 0.0
        report = LocalStepsReport(schedule.cycle.steps, computing, seconds, self.rate.report)
        self._script.group.report_local_steps(report)

    def _pop_note(self, stretch: Stretch, *, merges: bool) -> Callable[[float], bytes]:
        """Take this worker's note, and begin to collect the next one.

        The result takes the norm of the worker's delta, waits for the device, and packs the note.
        """
        script = self._script
        distances = self._distances
        if merges or self.schedule.starts_cycle:
            self._normalizes = self._context.backend.normalizes_steps()
        steps = script.progress.steps
        # A step that has run out of memory gets a checkpoint before it is repeated.
        soon = range(steps, steps + 2 * self._context.phase.boundary_interval)
        note = Note(
            step=self._context.step,
            merges=merges,
            path=stretch.path,
            wants_boundary=script.group.wants_boundary(len(soon))
            or script.memory.has_run_out(soon),
            weight=stretch.weight,
            sums=self.metrics.sums,
            loss_weights=self.loss_weights.unsent,
            timing=stretch.timing,
            most_steps=most_steps(max(script.planned_steps or 0, steps)),
            examples=stretch.compared and encode(stretch.compared, script.framework),
            learning_rate=self._context.backend.learning_rate(),
            wants_test=self.clipper.wants_test,
            largest_gradient=math.inf
            if stretch.has_non_finite_gradient
            else self.clipper.largest_norm,
            largest_delta=self._largest_delta,
            factor=self.rate.control.factor,
            normalizes=self._normalizes,
        )
        self.metrics.sums = {}
        self.loss_weights.unsent = {}
        stretch.compared = None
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
        newly_held = self.contributors.judge(notes)
        trusted = {name: notes[name] for name in self.contributors.weights}
        if script.group.name in trusted:
            self._largest_delta = max(self._largest_delta, notes[script.group.name].delta)
        if self.rate.receive(trusted.values()):
            self.report()
        self.wants_test |= bool(newly_held) or any(note.wants_test for note in notes.values())
        have_other_rates = len({note.learning_rate for note in notes.values()}) > 1
        self.wants_boundary |= any(note.wants_boundary for note in notes.values())
        self.wants_boundary |= self.wants_test or have_other_rates
        for key in notes[script.group.name].sums:
            self.metrics.store(key, (note.sums[key] for note in trusted.values()))
        others = [note.loss_weights for name, note in trusted.items() if name != script.group.name]
        self.loss_weights.receive(notes[script.group.name].loss_weights, others)
        return notes

    def merge(self, stretch: Stretch) -> None:
        """Set the streamed tensors to the workers' mean."""
        script = self._script
        stream = stretch.stream
        self.finish(stretch)
        ModelReplica(self._context).refuse_copies()
        whole = Span(0, stream.size)
        codec = self._codec and MERGE_CODEC
        own, norm = stream.encode(whole, codec, stretch.weight)()
        note = self._pop_note(stretch, merges=True)(norm)
        # The notes go in what looks like the next exchange, because this worker may be the only one
        # that has left its loop. The others then learn that, and go on.
        fragment = self.schedule.next_fragment(stream.size)
        self._receive(self._start_sum(fragment, lambda: (None, note))())
        payload = own.payload if script.group.name in self.contributors.weights else None
        size = padded_size(codec, stream.size)
        # A worker that fails during the sum may be in only some chunks of it, so the others repeat it.
        while True:
            workers = self.contributors.workers
            total = script.group.start_sum("a merge", size, codec, lambda: (payload, b""))()
            alive = script.exchange("the end of a merge", None)
            self.contributors.keep_only([name for name in workers if name in alive])
            if self.contributors.workers == workers:
                break
        mean = WeightedSum(total.arrays[0], sum(self.contributors.weights.values()))
        self._distances = stream.apply(whole, codec, mean, None)
