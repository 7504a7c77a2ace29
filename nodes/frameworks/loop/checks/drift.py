"""Detects that the workers' copies of the script's state have drifted apart, and makes them equal.

All workers apply the same gradients to the same state, so their checksums are normally equal. If they
are not, one of the oldest workers becomes the *source*, from their largest group with equal checksums.
The others take its values if they are within the `TOLERANCES`. A worker that is further away leaves the
run if most workers are not. Without such a majority, `WorkerExchange.settle` decides.

The running statistics of normalization layers are not judged; see `MainWorker.share_statistics`.
"""

from __future__ import annotations

import contextlib
import logging
import math
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import msgpack
import numpy as np
import xxhash

from nodes.errors import FaultyWorker
from nodes.frameworks.loop.budget import Budget
from nodes.frameworks.loop.checks.comparison import Precision
from nodes.frameworks.loop.checks.distance import TensorDistance, distance_between, distance_from
from nodes.frameworks.loop.main_worker import MainWorker
from nodes.frameworks.loop.workers import NEWCOMER, WorkerExchange
from nodes.frameworks.state import ScriptState, suspects
from nodes.frameworks.state.framework import RANDOM_STATE, Bytes

log = logging.getLogger(__name__)

CHECK_EVERY = 100
"""The workers are compared after steps 1, 2, 4, ..., 64, and then after this many steps."""
TOLERANCES = {Precision.FLOAT32: 1e-5, Precision.FLOAT16: 0.02, Precision.BFLOAT16: 0.1}
"""The `TensorDistance.relative` up to which two tensors differ only by rounding.

Unlike devices always get that of bfloat16, since an optimizer such as Muon computes its update in it.
"""
BUCKET_BYTES = 8 << 20
"""Tensors are sent in buckets of this size, or alone and in pieces if they are larger."""
OVERRIDE = "; to train on regardless, pass --warn-only drift"


def is_due(steps: int) -> bool:
    """Return True if the workers are to be compared after this many steps."""
    return steps % CHECK_EVERY == 0 or (steps < CHECK_EVERY and steps.bit_count() == 1)


class _Note(NamedTuple):
    """A worker's message before a comparison.

    Attributes:
        has_time: See `Budget.allows`.
        joined_at: See `WorkerExchange.joined_at`.
        kinds: The kinds of device from which its values may have come.
        is_main: True in the main worker.
        has_own_code: See `MainWorker.has_own_code`.
    """

    has_time: bool
    joined_at: int
    kinds: set[str]
    is_main: bool
    has_own_code: bool


class _Deviation(NamedTuple):
    """How far one of a worker's values is from the source's."""

    is_wrong: bool
    distance: TensorDistance
    name: str


class _WorkerLeft(Exception):
    """A comparison must begin again, because one of its workers is gone."""


class Drift:
    """Compares this worker's registered objects with the others'.

    Args:
        state: The script's state.
        workers: The other workers.
        main: The main worker's role.
        only_warns: True to resynchronize the workers however much they differ.
    """

    def __init__(
        self, state: ScriptState, workers: WorkerExchange, main: MainWorker, *, only_warns: bool
    ) -> None:
        self._state = state
        self._workers = workers
        self._main = main
        self._only_warns = only_warns
        self._budget = Budget()
        self._kinds: set[str] = set()
        self._compared_at = 0
        self._steps = 0
        self._has_told_of_rounding = False
        self._has_told_of_rates = False
        self._has_tolerated = False

    @property
    def _is_mixed(self) -> bool:
        return len(self._kinds) > 1

    @property
    def _label(self) -> str:
        return f"the comparison of the workers after {self._steps} steps"

    def tolerance(self, dtype: str) -> float:
        """Return the `TensorDistance.relative` that rounding explains in a value of this type."""
        return TOLERANCES[Precision.BFLOAT16 if self._is_mixed else Precision.of(dtype)]

    def check(self, kind: str, steps: int, *, always: bool = False) -> bool:
        """Compare the workers after ``steps`` steps. All of them must call this method at one place.

        Args:
            kind: This worker's `Description.kind`.
            steps: The number of finished steps.
            always: Compare even if the comparisons have used up their share of the time.

        Returns:
            False if the comparison was left out. The result is the same in all workers.

        Raises:
            FaultyWorker: A majority has outvoted this worker.
            NotAdmitted: This worker differs from an older one by more than rounding.
            UserError: The workers differ by more than rounding, and the run must fail.
        """
        workers = self._workers
        main = self._main
        self._steps = steps
        has_time = always or self._budget.allows()
        self._kinds.add(kind)
        own = _Note(has_time, workers.joined_at, self._kinds, main.is_main, main.has_own_code)
        notes: dict[str, _Note] = workers.exchange(self._label, own)
        if len(notes) == 1 or not all(note.has_time for note in notes.values()):
            return False
        started = time.monotonic()
        self._kinds.update(*(note.kinds for note in notes.values()))
        while True:  # each further round has fewer workers
            checksums = self._state.checksums(with_statistics=False)
            digest = xxhash.xxh3_64_intdigest(repr(sorted(checksums.items())).encode())
            digests = workers.exchange(self._label, digest)
            with contextlib.suppress(_WorkerLeft):
                if len(set(digests.values())) > 1:
                    self._resynchronize({name: notes[name] for name in digests}, digests, checksums)
                break
        self._compared_at = steps
        self._budget.spend(time.monotonic() - started)
        return True

    def share_hyperparameters(self, step: int) -> None:
        """With local steps, give all workers the main one's learning rates and schedulers, and warn.

        A difference is no error there, because a worker's scaler may have skipped a step of its own.
        """
        state = self._state
        leaves = state.leaves()
        own = {
            name: state.framework.checksum(value)
            if state.framework.is_tensor(value)
            else repr(value)
            for name, value in leaves.items()
            if ".param_groups." in name or not state.framework.is_tensor(value)
        }
        label = "the comparison of the hyperparameters"
        names = differing(*self._workers.exchange(label, own).values())
        groups = [name for name in names if ".param_groups." in name]
        if not groups:
            return
        names = sorted(set(names) - _optimizer_state(leaves))
        packed = self._main.from_main(label, partial(state.pack_leaves, names))
        if not self._main.is_main:
            state.load_values(packed)
        if not self._has_told_of_rates:
            self._has_told_of_rates = True
            log.warning(
                f"the workers differed in {groups[0]} at step {step}, so all take the main worker's "
                "value, now and whenever that recurs. Change a learning rate in all workers, and "
                "decide it only on batch.loss, batch.metrics, or a validation with run.evaluate()"
            )

    def agree(self, name: str, values: Sequence[Any]) -> bool:
        """Return True if the ``values`` that microbatches give a buffer differ by rounding at most.

        The tolerance is always that of float32, since a slow average of the examples differs so little.
        """
        framework = self._state.framework
        if all(map(framework.is_tensor, values)):
            first, *others = map(framework.to_numpy, values)
            distance = max(distance_between([(first, other)]).relative for other in others)
            if distance <= TOLERANCES[Precision.FLOAT32]:
                self.note_rounding(name, distance)
                return True
        return self.tolerates(name, f"the microbatches give {name} different values")

    def note_rounding(self, name: str, distance: float) -> None:
        """Say once that the workers were resynchronized, because ``name`` differed by ``distance``."""
        if self._has_told_of_rounding:
            return
        self._has_told_of_rounding = True
        reason = (
            f"its workers were resynchronized, because {name} differed by {100 * distance:.2g} %"
        )
        self._workers.group.report_inexact(reason)
        advice = "Use deterministic algorithms, and change it in all workers or in none"
        if self._is_mixed:
            advice = "Their devices or libraries round differently, which needs no action"
        log.warning(f"this run will not be bit-identical to others: {reason}. {advice}")

    def tolerates(self, name: str, reason: str) -> bool:
        """Return True, and warn once, if ``--warn-only drift`` allows a real difference in ``name``."""
        if self._only_warns and not self._has_tolerated:
            self._has_tolerated = True
            log.warning(f"{reason}. They are resynchronized, because of --warn-only drift")
            self._workers.group.report_inexact(
                f"its workers were resynchronized, although {name} differed by more than rounding"
            )
        return self._only_warns

    def _resynchronize(
        self, notes: dict[str, _Note], digests: dict[str, int], own: dict[str, int]
    ) -> None:
        """Make all workers' values equal, given the hash of each one's checksums, and its ``own``."""
        checksums = self._exchange(notes, own)
        names = differing(*checksums.values())
        if self._is_mixed:  # each kind of device has generators of its own
            shared = set(names).intersection(*checksums.values())
            names = [name for name in names if name in shared or RANDOM_STATE not in name]
        if not names:
            return
        forms = self._exchange(notes, self._describe(names))
        # The other values are plain numbers, unless some worker lacks a tensor or has another shape.
        tensors = [name for name in names if _is_tensor_in_all(name, forms.values())]
        others = sorted(set(names).difference(tensors))

        def compare_with(source: str) -> dict[str, list[_Deviation]]:
            own = forms[self._workers.group.name]
            found = [self._compare_plain(name, own, forms[source]) for name in others]
            found += self._adopt_tensors(source, tensors)
            return self._exchange(notes, found)

        votes = Counter(digests.values())
        ranking = sorted(notes, key=lambda name: (notes[name].joined_at, -votes[digests[name]]))
        source = ranking[0]
        deviations = compare_with(source)
        # The source itself may be faulty, if it is the only oldest worker or the only one of its kind.
        opponents = _outliers(deviations)
        if len(opponents) == len(notes) - 1 > 1 and _may_outvote(
            notes[ranking[1]], notes[source], opponents[ranking[1]]
        ):
            source = ranking[1]
            deviations = compare_with(source)
        outliers = _outliers(deviations)
        if outliers:
            self._settle(notes, source, outliers)
        else:
            worst = max(one for own in deviations.values() for one in own)
            self.note_rounding(worst.name, worst.distance.relative)
        self._adopt_copies(source, tensors)
        # Plain numbers, such as a scheduler's best score, are the main worker's, as variables are.
        self._adopt_objects(max(ranking, key=lambda name: notes[name].is_main), others)

    def _exchange(self, members: Collection[str], value: Any) -> dict[str, Any]:
        values = self._workers.exchange(self._label, value)
        if len(values) < len(members):
            raise _WorkerLeft
        return values

    def _describe(self, names: Sequence[str]) -> dict[str, Any]:
        """Return the plain values among ``names``, and each tensor's type and shape as a tuple."""
        framework = self._state.framework
        leaves = self._state.leaves()
        forms = {}
        for name in filter(leaves.__contains__, names):
            value = leaves[name]
            if framework.is_tensor(value):
                layout = framework.layout(value)
                value = (layout.dtype, *layout.shape)
            forms[name] = value.item() if isinstance(value, np.generic) else value
        return forms

    def _compare_plain(
        self, name: str, own: Mapping[str, Any], expected: Mapping[str, Any]
    ) -> _Deviation:
        """Compare an entry of two results of `_describe`.

        Of the plain numbers, only an optimizer's can be wrong, such as its learning rate.
        """
        pair = (own.get(name, ()), expected.get(name, ()))
        if pair[0] == pair[1]:
            return _Deviation(is_wrong=False, distance=TensorDistance(0.0), name=name)
        if any(isinstance(one, tuple) for one in pair):
            return _Deviation(is_wrong=True, distance=TensorDistance(math.inf), name=name)
        if not all(isinstance(one, float) for one in pair):
            return _Deviation(is_wrong=False, distance=TensorDistance(1.0), name=name)
        distance = distance_between([pair])
        is_wrong = ".param_groups." in name and distance.relative > self.tolerance("float32")
        return _Deviation(is_wrong, distance, name)

    def _adopt_tensors(self, source: str, names: Sequence[str]) -> list[_Deviation]:
        """Take the tensors of ``source`` that are within the tolerance, and return all deviations.

        A tensor that is further away is kept, so that a repeated comparison still detects it.
        """
        framework = self._state.framework
        leaves = self._state.leaves()
        sizes = {name: framework.layout(leaves[name]).size for name in names}
        # Healthy, unlike devices may disagree entirely about an optimizer's state, as about 8-bit codes
        # or the signs of eigenvectors. What matters of it shows in the weights.
        exempt = set()
        if self._is_mixed:
            exempt = _optimizer_state(leaves) | {name for name in names if RANDOM_STATE in name}
        deviations = []
        for bucket in _buckets(sizes):
            tensors = {name: leaves.pop(name) for name in bucket}
            adopted = []
            for name, data in self._transfer(source, tensors, sizes).items():
                tensor = tensors[name]
                distance = (
                    TensorDistance(0.0)
                    if name in exempt
                    else distance_from(tensor, data, framework)
                )
                is_wrong = distance.relative > self.tolerance(framework.layout(tensor).dtype)
                deviations.append(_Deviation(is_wrong, distance, name))
                if not is_wrong or self._only_warns:
                    adopted.append((tensor, data))
            self._state.overwrite(adopted)
        return deviations

    def _adopt_copies(self, source: str, names: Sequence[str]) -> None:
        """Adopt the tensors that `_adopt_tensors` could not overwrite; see `copied_leaves`."""
        leaves = self._state.leaves()
        own = self._state.copied_leaves(leaves).intersection(names)
        copies = set().union(*self._workers.exchange(self._label, own).values())
        sizes = {name: self._state.framework.layout(leaves[name]).size for name in sorted(copies)}
        for bucket in _buckets(sizes):
            self._adopt_objects(source, bucket)

    def _transfer(
        self, source: str, tensors: dict[str, Any], sizes: Mapping[str, int]
    ) -> dict[str, Bytes]:
        """Send a bucket from ``source``, and return each tensor's bytes in the other workers."""
        is_source = source == self._workers.group.name
        if is_source:
            data = {name: self._state.framework.to_bytes(one) for name, one in tensors.items()}
        else:
            data = {name: np.empty(sizes[name], np.uint8) for name in tensors}

        def pack(piece: slice) -> bytes:
            return bytes(msgpack.packb({name: data[name][piece].data for name in data}))

        for start in range(0, max(sizes[name] for name in tensors), BUCKET_BYTES):
            piece = slice(start, start + BUCKET_BYTES)
            packed = self._receive(source, partial(pack, piece))
            if packed is not None:
                for name, content in msgpack.unpackb(packed).items():
                    data[name][piece] = np.frombuffer(content, np.uint8)
        return {} if is_source else data

    def _adopt_objects(self, source: str, names: Collection[str]) -> None:
        """Adopt values that cannot be overwritten in place, by loading the objects that have them."""
        if names:
            packed = self._receive(source, partial(self._state.pack_leaves, names))
            if packed is not None:
                self._state.load_values(packed)

    def _receive(self, source: str, produce: Callable[[], bytes]) -> bytes | None:
        """Call ``produce`` in the worker ``source``, and return the bytes in all other workers."""
        is_source = source == self._workers.group.name
        data = self._workers.send(self._label, produce() if is_source else None)
        if data is None:
            raise _WorkerLeft
        return None if is_source else data

    def _settle(
        self, notes: dict[str, _Note], source: str, outliers: dict[str, list[_Deviation]]
    ) -> None:
        """Make a worker leave or the run fail, unless ``--warn-only drift`` is given."""
        workers = self._workers
        outlier = max(outliers, key=lambda name: notes[name].joined_at)
        wrong = outliers[outlier]
        variables = workers.exchange(self._label, suspects.fingerprints(self._state))
        more = f" and {len(wrong) - 1} more values" if len(wrong) > 1 else ""
        reason = (
            f"{source} and {outlier} differ in {wrong[0].name}{more} after {self._steps} steps, by "
            f"{100 * wrong[0].distance.relative:.2g} %, which is more than rounding. Unless the "
            "hardware is faulty, each worker must change it alike: not in a microbatch, not only in "
            "the main worker, and not from the clock or a microbatch's loss"
            + suspects.advice(variables.get(source, {}), variables.get(outlier, {}))
        )
        if self.tolerates(wrong[0].name, reason):
            return
        joined = {name: note.joined_at for name, note in notes.items()}
        winner, loser = sorted((source, outlier), key=joined.__getitem__)
        has_majority = 2 * len(outliers) < len(notes)
        # A worker that has joined later probably lacks some state, which a restart would not cure.
        may_be_faulty = has_majority and joined[outlier] <= joined[source]
        if may_be_faulty and _may_outvote(notes[source], notes[outlier], wrong):
            loser = outlier
            if workers.group.name == outlier:
                raise FaultyWorker(f"quarantined: {reason}")
        else:
            workers.settle(joined, winner, loser, reason + OVERRIDE)
        if notes[loser].joined_at != NEWCOMER:
            first = min(max(self._compared_at, notes[loser].joined_at), self._steps - 1)
            log.warning(
                f"{loser} differs from the other workers in {wrong[0].name}, and leaves the run. Its "
                f"part of the steps {first} to {self._steps - 1} may have been wrong: to undo them, "
                "resume from an earlier checkpoint"
            )
        raise _WorkerLeft


def _may_outvote(voter: _Note, outlier: _Note, wrong: Sequence[_Deviation]) -> bool:
    """Return True if a majority, whose oldest worker is ``voter``, proves that an outlier is wrong.

    Workers that have all skipped some code agree with each other, and are wrong together. For example,
    the main worker alone loads the best weights, or two newcomers lack the counter from which an older
    worker computes its learning rate. Against such a worker, a majority counts only for what code does
    not do: a change to a single element.
    """
    has_run_more = (outlier.is_main and outlier.has_own_code) or outlier.joined_at < voter.joined_at
    return not has_run_more or all(one.distance.is_one_element for one in wrong)


def _is_tensor_in_all(name: str, forms: Iterable[Mapping[str, Any]]) -> bool:
    """Return True if all results of `Drift._describe` have a tensor of one type and shape."""
    first, *others = (one.get(name) for one in forms)
    return isinstance(first, tuple) and all(other == first for other in others)


def _outliers(deviations: Mapping[str, Sequence[_Deviation]]) -> dict[str, list[_Deviation]]:
    """Return the workers that differ by more than rounding, each with the values in which it does."""
    wrong = {name: [one for one in own if one.is_wrong] for name, own in deviations.items()}
    return {name: own for name, own in wrong.items() if own}


def _optimizer_state(names: Collection[str]) -> set[str]:
    """Return the ``names`` that refer to per-parameter state of a PyTorch or NNX optimizer."""
    optimizers = {name.partition(".param_groups.")[0] for name in names if ".param_groups." in name}
    prefixes = tuple(f"{optimizer}.state." for optimizer in optimizers)
    return {name for name in names if name.startswith(prefixes) or ".opt_state." in name}


def _buckets(sizes: Mapping[str, int]) -> list[list[str]]:
    """Divide the names of tensors into buckets of at most `BUCKET_BYTES`, given their bytes."""
    buckets: list[list[str]] = []
    room = -1
    for name, size in sizes.items():
        if size > room:
            buckets.append([])
            room = BUCKET_BYTES
        buckets[-1].append(name)
        room -= size
    return buckets


def differing(*checksums: Mapping[str, object]) -> list[str]:
    """Return the names that do not have the same value in all ``checksums``."""
    names = dict.fromkeys(name for one in checksums for name in one)
    return [name for name in names if len({one.get(name) for one in checksums}) > 1]
