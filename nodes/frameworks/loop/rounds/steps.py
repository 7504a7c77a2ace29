"""Begins and ends the rounds of a script's local steps, and keeps their metrics.

In a local step, a worker computes its own microbatches, and its optimizer gets their mean gradient. A
*round* ends when its steps are done, with a loop over steps, or at ``run.evaluate``. The workers then
take the mean of their models, weighted by examples, and each applies the same outer optimizer.

The invariant is that all workers have the same parameters and buffers between two rounds, and that
boundaries lie only there. Within a round, all workers must still take the same path through the script.
So `Batch.metrics` are the means of the last round, which all workers know.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Sequence
from typing import Any, NamedTuple

from nodes.frameworks.data import StepExamples
from nodes.frameworks.loop.checks.admission import compare_examples, note_examples
from nodes.frameworks.loop.rounds.length import RoundLength
from nodes.frameworks.loop.rounds.merging import ModelNote, RoundModel, refuse_copies
from nodes.frameworks.loop.rounds.outer_optimizer import OuterOptimizer
from nodes.frameworks.loop.rounds.outliers import NormsNote, OutlierCheck
from nodes.frameworks.loop.step.context import StepContext
from nodes.frameworks.loop.step.sums import add_metrics, means_of
from paramserver.errors import ParamserverError, UserError

log = logging.getLogger(__name__)

_Sums = dict[str, tuple[float, float]]

SAME_PATH = (
    "with local steps, leave a loop only on batch.loss or batch.metrics, which workers share"
)


class _Note(NamedTuple):
    """What a worker tells the others at the end of a round.

    Attributes:
        step: The step that it has reached.
        path: A hash of the loops and batches of its steps.
        model: Its `ModelNote`, as a plain tuple.
        norms: Its `NormsNote`, likewise.
        examples: The examples on which it has trained.
        sums: The sums of the metrics of each loop over microbatches.
        compared: What `compare_examples` needs.
    """

    step: int
    path: int
    model: tuple[Any, ...]
    norms: tuple[Any, ...]
    examples: int
    sums: dict[str, _Sums]
    compared: Any


class LocalRounds:
    """Trains a script with DiLoCo: workers take local steps, and merge their changes once a round.

    Args:
        context: The current step.
        outer: The outer optimizer, which is part of the script's state.
    """

    def __init__(self, context: StepContext, outer: OuterOptimizer) -> None:
        self._context = context
        self._script = context.script
        self._length = RoundLength(context)
        self._outer = outer
        self._outlier_check = OutlierCheck(context)
        self._error: BaseException | None = None
        self._work = 0, 0.0
        self._model: RoundModel | None = None  # while a round is open
        self._last_boundary = 0
        self._is_reopened = False
        self._first = 0
        self._path = 0
        self._examples = 0
        self._due = 0
        self._sums: dict[str, _Sums] = {}
        self._probe: Any = None
        self._has_share = True
        self._began = 0.0

    @property
    def is_due(self) -> bool:
        """True if the step that has just ended must be followed by a boundary.

        A round that ends within a step, as for a validation, is followed by no boundary. So the steps
        count from the last one, or else frequent validations would prevent all checkpoints. If no
        microbatch has followed such an end, a boundary costs no exchange, and is due at once.
        """
        if self._is_reopened and self._model is not None and not self._model.has_trained:
            return True
        return self._context.step - self._last_boundary >= self._context.phase.local_steps

    def begin_step(self) -> None:
        """Begin a round with this step, unless one is in progress."""
        if self._model is None:
            self._last_boundary = self._context.step
            self._is_reopened = False
            self._open()
        elif self._context.step == 1:  # some copies move away from the weights later
            refuse_copies(self._context, self._context.backend.tensors())
        self._length.begin_step()

    def reopen(self) -> None:
        """Begin a round within a step in which `synchronize` has ended one."""
        self._is_reopened = True
        self._open()

    def _open(self) -> None:
        with self._length.exchanging():
            self._model = RoundModel(self._context, self._outer, self._length)
        self._first = self._context.step
        self._path = 0
        self._examples = 0
        self._due = 0
        self._sums = {}
        self._probe = None

    def apply_momentum(self) -> None:
        """See `RoundModel.apply_momentum`. Call this before each loop over microbatches."""
        if self._model is not None:
            with self._length.exchanging():
                self._model.apply_momentum()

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

        The result has the metrics that the script sees. They are the workers' means over the last
        round, or over the first step before that, so that all workers take the same branches.
        """
        context = self._context
        script = self._script
        self._path = context.phase.derive_seed(
            self._path, script.loops[-1].position, place, examples.checksum
        )
        self._work = self._work[0] + own, self._work[1] + time.monotonic() - self._began
        if self._has_share:  # otherwise another worker has the same examples
            self._examples += own
        self._due += examples.count
        if probes:
            self._probe = note_examples(context, examples)
        sums = self._sums.setdefault(place, {})
        for name, mean in metrics.items():
            add_metrics(sums, {name: mean}, weights[name])
        history = context.phase.loops[place]
        if history.metrics is None:  # no round has had this loop yet
            label = f"the first step at {place}"
            history.metrics = _means([*script.exchange(label, self._sums[place]).values()])
        return dict(history.metrics)

    def synchronize(self) -> None:
        """End the current round, if any, by merging all workers' changes into the model.

        All workers must call this method at the same place.

        Raises:
            UserError: The workers have taken different paths, or began the round with different values.
            ParamserverError: Training has diverged, or this worker is quarantined.
        """
        if self._error is not None:
            raise self._error
        model = self._model
        if model is None:
            return
        context = self._context
        self._model = None
        with self._length.exchanging():
            model.read()
        notes = self._meet(model)
        if model.resynchronize([ModelNote(*note.model) for note in notes.values()]):
            notes = self._meet(model)
        compare_examples(context, {name: note.compared for name, note in notes.items()})
        examples = {name: note.examples for name, note in notes.items()}
        norms = {name: NormsNote(*note.norms) for name, note in notes.items()}
        outliers = self._outlier_check.find(norms, examples, self._steps)
        models = {name: ModelNote(*note.model) for name, note in notes.items()}
        merged = model.merge(models, examples, outliers)
        for place in self._sums if merged else ():
            context.phase.loops[place].metrics = _means(
                [notes[name].sums[place] for name in merged]
            )
        lost = self._due - sum(examples[name] for name in merged)
        if lost > 0 and self._script.main.is_main:
            causes = [f"{name}, because {reason}" for name, reason in outliers.items()]
            log.warning(
                f"{lost:,} of the {self._due:,} examples of steps {self._first} to {context.step - 1} "
                f"were lost with {', and '.join(causes) or 'a worker'}, and are not trained again"
            )

    @property
    def _steps(self) -> int:
        """The length of the round that is ending. It counts as 1 if it lies within a single step."""
        return max(self._context.step - self._first, 1)

    def synchronize_quietly(self) -> None:
        """Like `synchronize`, but keep an error for its next call, instead of raising it.

        Use this in a generator's finalizer, where Python would ignore the error.
        """
        try:
            self.synchronize()
        except (ParamserverError, SystemExit) as error:
            self._error = error

    def _meet(self, model: RoundModel) -> dict[str, _Note]:
        """Return every worker's note, once it is certain that all have taken the same steps."""
        step = self._context.step
        with self._length.exchanging():
            tensors = tuple(model.note())
            norms = tuple(self._outlier_check.note(model.norms(), self._steps))
        own = _Note(step, self._path, tensors, norms, self._examples, self._sums, self._probe)
        label = "the end of a round's steps"
        while True:
            notes = {k: _Note(*v) for k, v in self._script.exchange(label, tuple(own)).items()}
            first = min(notes, key=lambda name: notes[name].step)
            if all(note.step == notes[first].step for note in notes.values()):
                break
            early = f"{first} has ended its round at step {notes[first].step}, before the others"
            if own.step == notes[first].step:
                raise UserError(f"{early}: {SAME_PATH}")
            # An exception may have ended that worker's loop. The others then go on without it.
            label = f"a round's end, where {early} ({SAME_PATH})"
        for name, note in notes.items():
            if note.path != notes[first].path:
                raise UserError(
                    f"{name} and {first} have had different batches or loops before step {own.step}: "
                    f"all workers must load the same data, and {SAME_PATH}"
                )
        return notes


def _means(workers: Sequence[_Sums]) -> dict[str, float]:
    sums: _Sums = {}
    for name, (total, weight) in (item for own in workers for item in own.items()):
        add_metrics(sums, {name: total / weight}, weight)
    return means_of(sums)
