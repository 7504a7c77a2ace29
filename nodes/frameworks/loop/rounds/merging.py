"""Gives all workers the weighted mean of their models at the end of a round."""

from __future__ import annotations

import heapq
import math
from collections.abc import Collection, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import xxhash
from numpy.linalg import norm

from nodes.frameworks.group import Total
from nodes.frameworks.loop.backend import ModelTensors
from nodes.frameworks.loop.checks.distance import distance_between
from nodes.frameworks.loop.checks.drift import OVERRIDE, differing
from nodes.frameworks.loop.rounds.length import RoundLength, RoundTimes
from nodes.frameworks.loop.rounds.outer_optimizer import OuterOptimizer
from nodes.frameworks.loop.step.context import StepContext
from nodes.frameworks.state import NUMPY, decode, encode
from nodes.frameworks.state.frozen import MAX_COPIED_BYTES
from paramserver.base import Floats
from paramserver.errors import Diverged, UserError
from paramserver_kernels.engine.magnitude import euclidean_norm, is_finite

MAX_COPY_DISTANCE = 0.2
"""An optimizer's state is a copy of a parameter if they differ by less than this part of its norm."""


class ModelNote(NamedTuple):
    """What a worker tells the others about its model at the end of a round.

    Attributes:
        start: A hash of each tensor at the start of the round.
        changed: The names of the tensors that it has changed.
        stepped: The names of the tensors that `RoundModel.apply_momentum` has accepted.
    """

    start: dict[str, int]
    changed: list[str]
    stepped: list[str]


class RoundModel:
    """The model during one round. Creating this object saves a copy of the model's tensors.

    To end the round, all workers call `read`, exchange their `note`, and call `resynchronize`. If that
    has changed anything, they exchange their notes again. Then they call `merge`.

    Args:
        context: The current step.
        outer: The outer optimizer.
        length: Times the merge, and gets all workers' times.
    """

    def __init__(self, context: StepContext, outer: OuterOptimizer, length: RoundLength) -> None:
        self._context = context
        self._script = context.script
        self._outer = outer
        self._length = length
        self._first = context.step
        self._first_trained: int | None = None  # the step of the first loop over microbatches
        self._stepped = set[str]()
        # Merging could only round the weights of a lone worker that has no outer step.
        self._is_idle = self._script.workers.is_alone and outer.is_idle_alone
        self._tensors = self._find_tensors()
        framework = self._script.framework
        self._base = self._originals()  # the checksums of the tensors that `_start` lacks
        sizes = (framework.layout(self._tensors[name][0]).size for name in self._base)
        if sum(sizes) <= MAX_COPIED_BYTES:
            self._base = {}
        self._start = {
            name: np.array(framework.to_numpy(one), order="C")
            for name, (one, _) in self._tensors.items()
            if name not in self._base
        }
        self._checksums = {name: _checksum(one) for name, one in self._start.items()}
        self._tensors = {}  # JAX replaces its arrays, and must be able to free the old ones
        self._now: dict[str, Any] = {}

    @property
    def has_trained(self) -> bool:
        """True once a loop over microbatches has begun in this round."""
        return self._first_trained is not None

    def _find_tensors(self) -> ModelTensors:
        return {} if self._is_idle else self._context.backend.tensors()

    def _originals(self) -> dict[str, int]:
        """Return the checksums of the frozen tensors that have never changed."""
        state = self._script.state
        originals = state.frozen.originals(state.named_objects())
        checksums = {name: originals.checksum(one) for name, (one, _) in self._tensors.items()}
        return {name: checksum for name, checksum in checksums.items() if checksum is not None}

    def apply_momentum(self) -> None:
        """Take the outer optimizer's pending steps, just before a loop over microbatches.

        Only a tensor that is as the last round has left it gets a step. If the script has changed it,
        as by loading its best weights, that jump is no progress to extrapolate, and the old direction
        no longer applies. It then loses its velocity, and this round only averages it. So does a tensor
        that is frozen in all loops of the round's first step; a GAN freezes each model in only one.
        """
        if self._first_trained is None:
            self._first_trained = self._context.step
        if self._context.step != self._first_trained:
            return
        for name, (tensor, role) in self._find_tensors().items():
            if role != "trained" or name not in self._start or name in self._stepped:
                continue
            now = _checksum(self._script.framework.to_numpy(tensor))
            if now == self._checksums[name] == self._outer.means.get(name, now):
                self._stepped.add(name)
                if name in self._outer.pending:
                    self._context.backend.assign(name, tensor, self._ahead(name))

    def _ahead(self, name: str) -> Any:
        """Return a tensor's value at the round's start, after its pending step."""
        mean = self._start[name]
        return np.asarray(mean - self._outer.pending[name].reshape(mean.shape), mean.dtype)

    def read(self) -> None:
        """Read the tensors at the round's end, or raise `UserError` if they cannot be merged."""
        self._tensors = self._find_tensors()
        refuse_copies(self._context, self._tensors)
        self._now = {
            name: self._script.framework.to_numpy(one)
            for name, (one, _) in self._tensors.items()
            if name not in self._base
        }
        for name, values in self._now.items():
            if name not in self._start or self._start[name].shape != values.shape:
                raise UserError(
                    f"with local steps, create or resize {name} outside a loop over steps"
                )

    def note(self) -> ModelNote:
        """Return what the other workers must know about this model."""
        changed = [
            name for name, now in self._now.items() if not np.array_equal(now, self._start[name])
        ]
        originals = self._originals() if self._base else {}
        thawed = [name for name in self._base if name in self._tensors and name not in originals]
        return ModelNote(self._checksums | self._base, changed + thawed, sorted(self._stepped))

    def norms(self) -> list[float]:
        """Return the L2 norms of this worker's changes to the parameters, and to running statistics.

        They are separate because either may be so much larger that it would hide the other.
        """
        address = self._script.framework.address
        statistics = set(map(address, self._script.state.running_statistics()))
        norms = [0.0, 0.0]
        for name, now in self._now.items():
            tensor, role = self._tensors[name]
            if role == "trained" or (statistics and address(tensor) in statistics):
                with np.errstate(all="ignore"):
                    change = np.subtract(self._start[name], now, dtype=np.float32)
                index = int(role != "trained")
                norms[index] = math.hypot(norms[index], euclidean_norm(change.ravel()))
        return norms

    def resynchronize(self, notes: Sequence[ModelNote]) -> bool:
        """Equalize the tensors that have begun the round unequal; return True if there were any.

        Raises:
            UserError: Rounding does not explain a difference.
        """
        unequal = differing(*(note.start for note in notes))
        for name in unequal:
            if not all(name in note.start for note in notes):
                raise UserError(f"only some workers have {name} at step {self._first}")
            self._equalize(name)
        return bool(unequal)

    def _equalize(self, name: str) -> None:
        """Give all workers the oldest one's start of a tensor, or the main one's of a statistic."""
        script = self._script
        start = self._start
        now = self._now
        tensor, _ = self._tensors[name]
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
        self._checksums[name] = _checksum(values)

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

    def merge(
        self, notes: Mapping[str, ModelNote], examples: Mapping[str, int], outliers: Collection[str]
    ) -> list[str]:
        """Give all workers the mean of their tensors, and return the workers that count in it.

        Args:
            notes: Each worker's note, by its name.
            examples: The examples on which each worker has trained, which are its weight in the mean.
            outliers: The workers that get the mean, but do not count in it.

        Raises:
            Diverged: The mean is not finite.
        """
        script = self._script
        tensors = self._tensors
        now = self._now
        self._advance_start(notes)
        own = notes[script.group.name]
        buffers = {n: now[n] for n in own.changed if n in now and tensors[n][1] == "buffer"}
        workers = list(notes)
        # A worker that fails during the sum may be in only some chunks of it, so the others repeat it.
        while True:
            changed = set[str]().union(*(notes[worker].changed for worker in workers))
            names = [name for name in now if name in changed]
            trusted = {worker: examples[worker] for worker in workers if worker not in outliers}
            weight = _weight(script.group.name, trusted)
            with self._length.exchanging():
                changes, parts = self._add_changes(names, weight, buffers)
            alive = script.exchange("the end of a round", tuple(self._length.pop_times()))
            if alive.keys() == set(workers):
                break
            workers = list(alive)
        self._length.review([RoundTimes(*times) for times in alive.values()])
        with self._length.exchanging():
            self._apply(names, changes, parts)
            for name in self._base:
                if name in changed:
                    self._average(name, tensors[name][0], weight)
            # The tensors are read again, because their type may have rounded the mean.
            for name, (tensor, _) in self._find_tensors().items():
                if name in self._stepped:
                    self._outer.means[name] = _checksum(script.framework.to_numpy(tensor))
        return list(trusted)

    def _advance_start(self, notes: Mapping[str, ModelNote]) -> None:
        """Agree on the tensors that get an outer step, and move their start to the first microbatch.

        That happens only now, because all workers must measure their changes from the same values,
        even if only some of them have taken a tensor's pending step.
        """
        if not self.has_trained:  # the steps are still pending
            return
        self._stepped.intersection_update(*(note.stepped for note in notes.values()))
        self._outer.keep_only(self._stepped)
        for name in self._outer.pending:
            self._start[name] = self._ahead(name)
        self._outer.pending = {}

    def _add_changes(
        self, names: Sequence[str], weight: float, buffers: dict[str, Any]
    ) -> tuple[dict[str, Floats | None], list[Any]]:
        """Return the weighted sum of each parameter's changes, and each worker's weight and buffers."""
        framework = self._script.framework
        summed = [name for name in names if self._tensors[name][1] != "buffer"]
        # Compression would blur values that the script has set, such as its best weights.
        edited = {name for name in summed if self._tensors[name][1] == "trained"} - self._stepped
        summed.sort(key=edited.__contains__)
        changes = [
            np.ravel(np.subtract(self._start[name], self._now[name], dtype=np.float32) * weight)
            if weight  # an outlier may be NaN, even when multiplied by zero
            else np.zeros(self._now[name].size, np.float32)
            for name in summed
        ]
        total = self._add(changes, len(edited), encode((weight, buffers), framework))
        arrays = [None if array is None else array.copy() for array in total.arrays]
        parts = [decode(part, framework) for part in total.parts if part]
        return dict(zip(summed, arrays, strict=True)), parts

    def _add(self, changes: Sequence[Floats], exact: int, data: bytes) -> Total:
        """Sum the workers' ``changes``, and gather their ``data``, in one collective.

        The last ``exact`` changes are never compressed. A worker may be assigned several ranges of
        parts. It contributes only to the first of them, so that it counts once.
        """
        group = self._script.group
        sizes = [change.size for change in changes]
        stream = f"{len(self._script.progress.phases)} rounds"
        collective = group.begin(
            "the sum of a round",
            group.microbatches,
            sizes,
            stream=stream,
            exact=exact,
            any_order=True,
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
        names: Sequence[str],
        changes: dict[str, Floats | None],
        parts: Sequence[tuple[float, dict[str, Any]]],
    ) -> None:
        """Set the tensors ``names`` to the workers' mean, and give the accepted ones an outer step.

        The mean follows from the values at the start and the summed ``changes``. ``parts`` has each
        worker's weight and changed buffers, from which the buffers are averaged.
        """
        weights = sum(weight for weight, _ in parts) or 1.0
        steps = self._context.step - self._first
        momentum = self._outer.momentum([weight / weights for weight, _ in parts], steps)
        for name in names:
            tensor, role = self._tensors[name]
            old = self._start[name]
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
                new = old - change.reshape(old.shape)
                if name in self._stepped:
                    self._outer.step(name, change, momentum)
            self._context.backend.assign(name, tensor, np.asarray(new, old.dtype))
        if not self._stepped.isdisjoint(changes):
            self._outer.rounds += 1

    def _average(self, name: str, tensor: Any, weight: float) -> None:
        """Set a frozen tensor that has changed to the weighted mean of the workers' values.

        Its changes cannot be averaged instead, because the round has kept no copy of its old value.
        """
        own = self._script.framework.to_numpy(tensor)
        mean = np.empty(own.size, own.dtype)
        start = 0
        for piece in self._script.framework.split(own.reshape(-1)):
            parts = self._script.exchange(f"the mean of {name}", (weight, piece)).values()
            weights, pieces = zip(*([one for one in parts if one[0]] or parts), strict=True)
            new = np.average(pieces, axis=0, weights=weights if any(weights) else None)
            mean[start : start + len(piece)] = np.rint(new) if own.dtype.kind in "biu" else new
            start += len(piece)
        self._context.backend.assign(name, tensor, mean.reshape(own.shape))


def refuse_copies(context: StepContext, tensors: ModelTensors) -> None:
    """Raise `UserError` if an optimizer keeps the largest parameter in its state too."""
    read = context.script.framework.to_numpy
    trained = [one for one, role in tensors.values() if role == "trained"]
    for parameter in heapq.nlargest(1, trained, key=lambda one: math.prod(one.shape)):
        for name, state in context.backend.optimizer_state(parameter):
            weights = read(parameter)
            is_alike = state.shape == parameter.shape and weights.size > 1
            if is_alike and norm(read(state) - weights) < MAX_COPY_DISTANCE * norm(weights):
                raise UserError(
                    f"{name} is a copy of the weights, which would undo each round of local steps: "
                    "use float32 parameters, and an optimizer that updates them directly"
                )


def _weight(worker: str, examples: Mapping[str, int]) -> float:
    """Return a worker's weight in the mean, given the ``examples`` of the workers that count in it."""
    if worker not in examples:
        return 0.0
    total = sum(examples.values())
    return examples[worker] / total if total else 1 / len(examples)


def _checksum(values: Any) -> int:
    """Return a hash of an array's shape and content."""
    digest = xxhash.xxh3_64(repr(values.shape).encode())
    digest.update(np.ascontiguousarray(values).view(np.uint8).data)
    return digest.intdigest() >> 1
