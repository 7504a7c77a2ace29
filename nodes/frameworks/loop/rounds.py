"""DiLoCo (Douillard et al. 2023), in which a script's workers synchronize only once per round.

In a local step, a worker computes its own microbatches, and its optimizer gets their mean gradient. A
*round* ends after ``train.local_steps`` steps, with a loop over steps, or at ``run.evaluate``. The
workers then average their changes, weighted by examples, and each applies the same outer optimizer.

The invariant is that all workers have the same parameters and buffers between two rounds, and that
boundaries lie only there. Within a round, all workers must still take the same path through the script.
So `Batch.metrics` are the means of the last round, which all workers know.
"""

from __future__ import annotations

import heapq
import logging
import math
import time
from collections.abc import Sequence
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import xxhash
from numpy.linalg import norm

from nodes.frameworks.data import StepExamples
from nodes.frameworks.group import Total
from nodes.frameworks.loop.backend import ModelTensors
from nodes.frameworks.loop.checks.admission import compare_examples, note_examples
from nodes.frameworks.loop.checks.distance import distance_between
from nodes.frameworks.loop.checks.drift import OVERRIDE, differing
from nodes.frameworks.loop.step.context import StepContext
from nodes.frameworks.loop.step.sums import add_metrics, means_of
from nodes.frameworks.state import NUMPY, decode, encode
from nodes.frameworks.state.frozen import MAX_COPIED_BYTES
from paramserver.base import Floats
from paramserver.config import Optimizer
from paramserver.errors import Diverged, ParamserverError, UserError
from paramserver_kernels.engine.magnitude import is_finite

log = logging.getLogger(__name__)

_Sums = dict[str, tuple[float, float]]

SAME_PATH = "in DiLoCo, leave a loop only on batch.loss or batch.metrics, which all workers share"
MAX_COPY_DISTANCE = 0.2
"""An optimizer's state is a copy of a parameter if they differ by less than this part of its norm."""


class OuterOptimizer:
    """SGD with Nesterov momentum on the workers' mean change. It is saved with the script's objects."""

    def __init__(self, settings: Optimizer) -> None:
        self._settings = settings
        self.rounds = 0
        self._velocities = dict[str, Floats]()

    def update(self, name: str, change: Floats) -> Floats:
        """Advance a parameter's momentum, and return the amount to subtract from the parameter.

        ``change`` is its value at the start of the round minus the workers' mean value at the end.
        """
        rate, momentum, _ = self._settings.hyperparameters_at(self.rounds)
        velocity = self._velocities.get(name)
        if velocity is None or velocity.shape != change.shape:
            velocity = np.zeros_like(change)
        velocity = np.float32(momentum) * velocity + change
        self._velocities[name] = velocity
        return np.float32(rate) * (change + np.float32(momentum) * velocity)

    def state_dict(self) -> dict[str, Any]:
        """Return the state."""
        return {"rounds": self.rounds, "velocities": self._velocities}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue from the result of `state_dict`."""
        self.rounds = state["rounds"]
        self._velocities = state["velocities"]


class _Note(NamedTuple):
    """What a worker tells the others at the end of a round.

    Attributes:
        step: The step that it has reached.
        path: A hash of the loops and batches of its steps.
        start: A hash of each tensor at the start of the round.
        changed: The names of the tensors that it has changed.
        examples: The examples on which it has trained.
        sums: The sums of the metrics of each loop over microbatches.
        compared: What `compare_examples` needs.
    """

    step: int
    path: int
    start: dict[str, int]
    changed: list[str]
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
        self._length = context.script.settings.train.local_steps
        self._outer = outer
        self._error: BaseException | None = None
        self._work = 0, 0.0
        self._start: dict[str, Any] | None = None  # the tensors' values, while a round is open
        self._base: dict[str, int] = {}  # the checksums of those that `_start` lacks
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
        """True if the round has had all its steps."""
        return bool(self._context.step - self._first >= self._length)

    def open(self) -> None:
        """Begin a round by saving a copy of the model's tensors, unless a round is in progress."""
        if self._start is None:
            tensors = self._context.backend.tensors()
            read = self._script.framework.to_numpy
            self._base = self._originals(tensors)
            sizes = (self._script.framework.layout(tensors[name][0]).size for name in self._base)
            if sum(sizes) <= MAX_COPIED_BYTES:
                self._base = {}
            self._start = {
                name: np.array(read(one), order="C")
                for name, (one, _) in tensors.items()
                if name not in self._base
            }
            self._first = self._context.step
            self._path = 0
            self._examples = 0
            self._due = 0
            self._sums = {}
            self._probe = None
        elif self._context.step == 1:  # some copies move away from the weights later
            self._refuse_copies(self._context.backend.tensors())

    def _originals(self, tensors: ModelTensors) -> dict[str, int]:
        """Return the checksums of the frozen tensors that have never changed."""
        state = self._script.state
        originals = state.frozen.originals(state.named_objects())
        checksums = {name: originals.checksum(one) for name, (one, _) in tensors.items()}
        return {name: checksum for name, checksum in checksums.items() if checksum is not None}

    def _average(self, name: str, tensor: Any, weight: float) -> None:
        """Set a frozen tensor that has changed to the weighted mean of the workers' values.

        Its changes cannot be averaged instead, because the round has kept no copy of its old value.
        """
        own = self._script.framework.to_numpy(tensor)
        mean = np.empty(own.size, own.dtype)
        start = 0
        for piece in self._script.framework.split(own.reshape(-1)):
            parts = self._script.exchange(f"the mean of {name}", (weight, piece)).values()
            weights, pieces = zip(*parts, strict=True)
            new = np.average(pieces, axis=0, weights=weights if any(weights) else None)
            mean[start : start + len(piece)] = np.rint(new) if own.dtype.kind in "biu" else new
            start += len(piece)
        self._context.backend.assign(name, tensor, mean.reshape(own.shape))

    def _refuse_copies(self, tensors: ModelTensors) -> None:
        """Raise `UserError` if an optimizer keeps the largest parameter in its state too."""
        read = self._script.framework.to_numpy
        trained = [one for one, role in tensors.values() if role == "trained"]
        for parameter in heapq.nlargest(1, trained, key=lambda one: math.prod(one.shape)):
            for name, state in self._context.backend.optimizer_state(parameter):
                weights = read(parameter)
                is_alike = state.shape == parameter.shape and weights.size > 1
                if is_alike and norm(read(state) - weights) < MAX_COPY_DISTANCE * norm(weights):
                    raise UserError(
                        f"{name} is a copy of the weights, which would undo each round of DiLoCo: "
                        "use float32 parameters, and an optimizer that updates them directly"
                    )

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
            ParamserverError: Training has diverged.
        """
        if self._error is not None:
            raise self._error
        start = self._start
        if start is None:
            return
        context = self._context
        script = self._script
        self._start = None
        tensors = context.backend.tensors()
        self._refuse_copies(tensors)
        now = {
            name: script.framework.to_numpy(one)
            for name, (one, _) in tensors.items()
            if name not in self._base
        }
        for name, values in now.items():
            if name not in start or start[name].shape != values.shape:
                raise UserError(f"in DiLoCo, create or resize {name} between two loops over steps")
        notes = self._agree_on_start(tensors, start, now)
        own = notes[script.group.name]
        changed = [name for name in own.changed if name in now]
        compare_examples(context, {name: note.compared for name, note in notes.items()})
        # A worker that fails during the sum may be in only some chunks of it, so the others repeat it.
        while True:
            names = [name for name in now if any(name in note.changed for note in notes.values())]
            buffers = {name: now[name] for name in changed if tensors[name][1] == "buffer"}
            summed = [name for name in names if tensors[name][1] != "buffer"]
            counted = sum(note.examples for note in notes.values())
            weight = own.examples / counted if counted else 1 / len(notes)
            changes = [
                np.ravel(np.subtract(start[n], now[n], dtype=np.float32) * weight) for n in summed
            ]
            total = self._add(changes, encode((weight, buffers), script.framework))
            arrays = [None if array is None else array.copy() for array in total.arrays]
            alive = script.exchange("the end of a round", None)
            if alive.keys() == notes.keys():
                break
            notes = {name: notes[name] for name in alive}
        parts = [decode(part, script.framework) for part in total.parts if part]
        self._apply(tensors, start, names, dict(zip(summed, arrays, strict=True)), parts)
        for name in self._base:
            if any(name in note.changed for note in notes.values()):
                self._average(name, tensors[name][0], weight)
        for place in self._sums:
            context.phase.loops[place].metrics = _means([n.sums[place] for n in notes.values()])
        if counted < self._due and script.main.is_main:
            log.warning(
                f"{self._due - counted:,} of the {self._due:,} examples of steps {self._first} to "
                f"{context.step - 1} were lost with a worker, and are not trained again"
            )

    def synchronize_quietly(self) -> None:
        """Like `synchronize`, but keep an error for its next call, instead of raising it.

        Use this in a generator's finalizer, where Python would ignore the error.
        """
        try:
            self.synchronize()
        except (ParamserverError, SystemExit) as error:
            self._error = error

    def _agree_on_start(
        self, tensors: ModelTensors, start: dict[str, Any], now: dict[str, Any]
    ) -> dict[str, _Note]:
        """Return all workers' notes, after resynchronizing tensors that began the round unequal."""
        notes = self._meet(self._note(tensors, start, now))
        unequal = differing(*(note.start for note in notes.values()))
        if not unequal:
            return notes
        for name in unequal:
            if not all(name in note.start for note in notes.values()):
                raise UserError(f"only some workers have {name} at step {self._first}")
            self._resynchronize(name, tensors[name][0], start, now)
        return self._meet(self._note(tensors, start, now))

    def _note(self, tensors: ModelTensors, start: dict[str, Any], now: dict[str, Any]) -> _Note:
        changed = [name for name in now if not np.array_equal(now[name], start[name])]
        hashes = {name: xxhash.xxh32_intdigest(one.tobytes()) for name, one in start.items()}
        originals = self._originals(tensors) if self._base else {}
        thawed = [name for name in self._base if name in tensors and name not in originals]
        return _Note(
            self._context.step,
            self._path,
            hashes | self._base,
            changed + thawed,
            self._examples,
            self._sums,
            self._probe,
        )

    def _meet(self, own: _Note) -> dict[str, _Note]:
        """Return every worker's note, once it is certain that all have taken the same steps."""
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

    def _resynchronize(
        self, name: str, tensor: Any, start: dict[str, Any], now: dict[str, Any]
    ) -> None:
        """Give all workers the oldest one's ``start`` of a tensor, or the main one's of a statistic.

        Raises:
            UserError: Rounding does not explain the difference.
        """
        script = self._script
        label = f"the start of {name} in a round"
        if self._base.pop(name, None) is not None:
            now[name] = script.framework.to_numpy(tensor)
            start[name] = now[name]
        address = script.framework.address
        if address(tensor) in map(address, script.state.running_statistics()):
            values = decode(
                script.main.from_main(label, partial(encode, start[name], NUMPY)), NUMPY
            )
        else:
            packed = script.workers.from_oldest(label, partial(encode, start[name], NUMPY))
            assert packed is not None
            values = decode(packed, NUMPY)
            self._judge(name, tensor, distance_between([(start[name], values)]).relative)
        if np.array_equal(now[name], start[name]):
            self._context.backend.assign(name, tensor, values)
            now[name] = values
        start[name] = values

    def _judge(self, name: str, tensor: Any, distance: float) -> None:
        """Raise `UserError` unless rounding explains each worker's ``distance`` in a tensor."""
        script = self._script
        distances = script.exchange(f"the distances in {name}", distance)
        wrong = max(distances, key=distances.__getitem__)
        right = min(distances, key=distances.__getitem__)
        if distances[wrong] <= script.drift.tolerance(script.framework.layout(tensor).dtype):
            script.drift.note_rounding(name, distances[wrong])
        else:
            reason = (
                f"{wrong} and {right} differ in {name} at step {self._first}. Between loops over "
                "steps, each worker must change it alike, and not only if run.is_main"
            )
            if not script.drift.tolerates(name, reason):
                raise UserError(reason + OVERRIDE)

    def _add(self, changes: Sequence[Floats], data: bytes) -> Total:
        """Sum the workers' ``changes``, and gather their ``data``, in one collective.

        A worker may be assigned several ranges of parts. It contributes only to the first of them, so
        that it counts once.
        """
        group = self._script.group
        sizes = [change.size for change in changes]
        collective = group.begin(
            "the sum of a round", group.microbatches, sizes, stream="rounds", any_order=True
        )
        work = collective.next()
        while not isinstance(work, Total):
            for index, change in enumerate(changes):
                collective.send(index, change)
            collective.finish([data] + [b""] * (len(work) - 1), 0)
            changes = ()
            data = b""
            work = collective.next()
        return work

    def _apply(
        self,
        tensors: ModelTensors,
        start: dict[str, Any],
        names: Sequence[str],
        changes: dict[str, Floats | None],
        parts: Sequence[tuple[float, dict[str, Any]]],
    ) -> None:
        """Update the tensors ``names`` from their values at the ``start`` and the summed ``changes``.

        ``parts`` has each worker's weight and changed buffers, from which the buffers are averaged.
        """
        weights = sum(weight for weight, _ in parts) or 1.0
        for name in names:
            tensor, role = tensors[name]
            old = start[name]
            if role == "buffer":
                terms = [w / weights * own.get(name, old).astype(float) for w, own in parts if w]
                new = sum(terms) if terms else old
                if old.dtype.kind in "biu":
                    new = np.rint(new)
            else:
                change = changes[name]
                if change is None or not is_finite(change):
                    raise Diverged(
                        f"training diverged: the local steps before step {self._context.step} have "
                        f"given {name} NaN or infinity; lower the learning rate"
                    )
                change = change / np.float32(weights)
                update = self._outer.update(name, change) if role == "trained" else change
                new = old - update.reshape(old.shape)
            self._context.backend.assign(name, tensor, np.asarray(new, old.dtype))
        if changes:
            self._outer.rounds += 1


def _means(workers: Sequence[_Sums]) -> dict[str, float]:
    sums: _Sums = {}
    for name, (total, weight) in (item for own in workers for item in own.items()):
        add_metrics(sums, {name: total / weight}, weight)
    return means_of(sums)
