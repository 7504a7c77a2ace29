"""Detects that the workers' copies of the script's state have drifted apart, and makes them equal.

All workers apply the same gradients to the same state, so their checksums are normally equal. If they
are not, one worker sends the values that differ. The others adopt them if rounding explains the
difference, which `drift_bounds` decides. Anything more is the script's mistake.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import msgpack
import numpy as np
import xxhash

from nodes.frameworks.loop.checks import drift_bounds
from nodes.frameworks.loop.checks.budget import Budget
from nodes.frameworks.loop.workers import WorkerExchange
from nodes.frameworks.state import ScriptState, contents, suspects
from nodes.frameworks.state.framework import RANDOM_STATE, Bytes

log = logging.getLogger(__name__)

CHECK_EVERY = 100
"""The workers are compared after steps 1, 2, 4, ..., 64, and then after this many steps."""
BUCKET_BYTES = 8 << 20
"""Tensors are sent in buckets of this size, or alone and in pieces if they are larger."""
OVERRIDE = "; to train on regardless, pass --warn-only drift"


def is_due(steps: int) -> bool:
    """Return True if the workers are to be compared after this many steps."""
    return steps % CHECK_EVERY == 0 or (steps < CHECK_EVERY and steps.bit_count() == 1)


class _Note(NamedTuple):
    """A worker's message before a comparison: its time budget, its age, and its kind of device."""

    has_time: bool
    joined_at: int
    kind: str
    was_mixed: bool
    compared_at: int | None


class _Offer(NamedTuple):
    """What a worker says about the values that differ.

    Attributes:
        numbers: Its scalars.
        layouts: The type, the shape and the bytes of each of its tensors.
        originals: See `ScriptState.originals`.
    """

    numbers: dict[str, Any]
    layouts: dict[str, tuple[str, Sequence[int], int]]
    originals: set[str]


class _Comparison(NamedTuple):
    """A comparison of some ``members``, of which the first is the oldest.

    Attributes:
        label: Names its collectives.
        notes: What all workers have said before it.
        steps: The number of finished steps.
        is_unlike: True if the members' values may come from different kinds of device.
    """

    label: str
    notes: dict[str, _Note]
    steps: int
    members: list[str]
    is_unlike: bool


class _WorkerLeft(Exception):
    """A comparison must begin again, because one of its workers is gone."""


class Drift:
    """Compares this worker's registered objects with the others'.

    Args:
        state: The script's state.
        workers: The other workers.
        budget: Limits the time for the comparisons.
        only_warns: True to resynchronize the workers however much they differ.

    Attributes:
        promises_identity: True if the run's settings promise a bit-identical result on equal devices.
    """

    def __init__(
        self, state: ScriptState, workers: WorkerExchange, budget: Budget, *, only_warns: bool
    ) -> None:
        self._state = state
        self._workers = workers
        self._budget = budget
        self._only_warns = only_warns
        self.promises_identity = False
        self._compared_at: int | None = None
        self._was_mixed = False
        self._sketches: dict[str, bytes] = {}  # of the tensors at the last check, if that was mixed
        self._samples: dict[str, Bytes] = {}  # of the trained 16-bit tensors at the last check
        self._told: set[str] = set()

    def check(self, kind: str, steps: int, *, always: bool = False) -> bool:
        """Compare the workers after ``steps`` steps. All of them must call this method at one place.

        Args:
            kind: This worker's `Description.kind`.
            steps: The number of finished steps.
            always: Compare even if the checks have used up their share of the time.

        Returns:
            True if they have differed, and are equal now.

        Raises:
            UserError: Two workers differ by more than rounding; see `WorkerExchange.settle`.
        """
        workers = self._workers
        label = f"the comparison of the workers after {steps} steps"
        has_time = always or self._budget.allows("drift")
        own = _Note(has_time, workers.joined_at, kind, self._was_mixed, self._compared_at)
        notes: dict[str, _Note] = workers.exchange(label, own)
        if len(notes) == 1 or not all(note.has_time for note in notes.values()):
            return False
        started = time.monotonic()
        checksums = self._state.checksums()
        digest = xxhash.xxh3_64_intdigest(repr(sorted(checksums.items())).encode())
        differs = len(set(workers.exchange(label, digest).values())) > 1
        while differs:  # each further round has fewer workers
            try:
                self._resynchronize(label, notes, steps, workers.exchange(label, checksums))
                break
            except _WorkerLeft:
                checksums = self._state.checksums()
        self._compared_at = steps
        self._was_mixed = len({note.kind for note in notes.values()}) > 1
        self._sketches = dict(self._sketch(checksums)) if self._was_mixed else {}
        self._samples = dict(self._sample())
        self._budget.spend("drift", time.monotonic() - started)
        return differs

    def note_rounding(self, name: str, *, is_unlike: bool | None = None) -> None:
        """Report that the workers were resynchronized, because ``name`` differed by rounding.

        ``is_unlike`` says whether they have different kinds of device. It defaults to what the last
        comparison has found.
        """
        if is_unlike is None:
            is_unlike = self._was_mixed
        if is_unlike:  # the result says so already
            if self._is_first("unlike"):
                log.warning(
                    f"the workers' devices or libraries round differently, for example in {name}: the "
                    "run resynchronizes them from time to time, which needs no action"
                )
        elif self._is_first("rounding"):
            reason = f"its workers were resynchronized, because {name} differed by rounding"
            self._workers.group.report_inexact(reason)
            if self.promises_identity:
                log.warning(
                    f"this run will not be bit-identical to others despite its fixed microbatches: "
                    f"{reason}. Use deterministic algorithms, and change it in all workers or in none"
                )

    def tolerates(self, name: str, reason: str) -> bool:
        """Return True, and warn once, if ``--warn-only drift`` allows a real difference in ``name``."""
        if self._only_warns and self._is_first("tolerated"):
            log.warning(f"{reason}. They are resynchronized, because of --warn-only drift")
            self._workers.group.report_inexact(
                f"its workers were resynchronized, although {name} differed by more than rounding"
            )
        return self._only_warns

    def _is_first(self, message: str) -> bool:
        is_first = message not in self._told
        self._told.add(message)
        return is_first

    def _sketch(self, checksums: Mapping[str, int]) -> Iterator[tuple[str, bytes]]:
        """Yield the sketches from which the next check learns how far each tensor has moved."""
        framework = self._state.framework
        skipped = self._state.originals(checksums) | _optimizer_state(checksums)
        for name, value in self._state.leaves().items():
            if name not in skipped and framework.is_tensor(value):
                dtype = framework.layout(value).dtype
                if dtype in drift_bounds.EPSILON:
                    yield name, drift_bounds.sketch(framework.to_bytes(value), dtype).tobytes()

    def _sample(self) -> Iterator[tuple[str, Bytes]]:
        """Yield the first bytes of each trained 16-bit tensor, for `drift_bounds.have_moved_alike`."""
        framework = self._state.framework
        for name, value in self._state.leaves().items():
            layout = framework.layout(value) if framework.is_tensor(value) else None
            if layout and layout.trainable and layout.dtype.endswith("float16"):
                data = framework.to_bytes(next(framework.split(value)))
                yield name, data[: drift_bounds.SAMPLE_BYTES].copy()

    def _have_moved_alike(self, name: str, tensor: Any, other: Bytes) -> bool:
        framework = self._state.framework
        dtype = framework.layout(tensor).dtype
        start = self._samples.get(name)
        if start is None or start.size > other.size or not dtype.endswith("float16"):
            return True
        return drift_bounds.have_moved_alike(start, framework.to_bytes(tensor), other, dtype)

    def _resynchronize(
        self, label: str, notes: dict[str, _Note], steps: int, checksums: dict[str, dict[str, int]]
    ) -> None:
        """Make all workers' values equal.

        Workers with the same kind of device are compared first, because a tighter tolerance applies.
        """
        members = sorted(checksums, key=lambda name: notes[name].joined_at)
        kinds = dict.fromkeys(note.kind for note in notes.values())
        is_mixed = len(kinds) > 1 or any(note.was_mixed for note in notes.values())
        # A new worker has the state of another worker, which may be of another kind.
        compared = [name for name in members if notes[name].compared_at is not None]
        for kind in kinds if is_mixed else ():
            alike = [name for name in compared if notes[name].kind == kind]
            self._compare(_Comparison(label, notes, steps, alike, is_unlike=False), checksums)
        self._compare(_Comparison(label, notes, steps, members, is_mixed), checksums)

    def _compare(self, comparison: _Comparison, checksums: dict[str, dict[str, int]]) -> None:
        """Make a comparison's members equal, and update their ``checksums`` accordingly."""
        members = comparison.members
        names = differing(*(checksums[name] for name in members))
        if comparison.is_unlike:  # each kind of device has generators of its own
            shared = set(names).intersection(*(checksums[name] for name in members))
            names = [name for name in names if name in shared or RANDOM_STATE not in name]
        if not names:
            return
        first = members[0]
        own = self._offer(names, checksums[self._workers.group.name])
        offers: dict[str, _Offer] = self._workers.exchange(comparison.label, own)
        if not offers.keys() >= set(members):
            raise _WorkerLeft
        # Healthy devices may disagree entirely about an optimizer's state, as about 8-bit codes or the
        # signs of eigenvectors. What matters of it shows in the weights.
        exempt: set[str] = set()
        if comparison.is_unlike:
            exempt = _optimizer_state(checksums[first]) | {n for n in names if RANDOM_STATE in n}
        if self._compare_offers(comparison, offers, names, exempt):
            exempt = set(names)
        layouts = offers[first].layouts
        tensors = [
            n for n in layouts if all(offers[m].layouts.get(n) == layouts[n] for m in members)
        ]
        # The oldest worker's values count even against a frozen tensor's original. In 16 bits, its
        # update of a teacher may be as small as rounding, and must not be undone.
        originals = {name for one in members for name in offers[one].originals}
        sizes = {name: layouts[name][2] for name in tensors}
        self._adopt_tensors(comparison, first, sizes, exempt, originals)
        self._adopt_objects(comparison, first, set(names).difference(tensors))
        checksums.update(dict.fromkeys(members, checksums[first]))
        if "tolerated" not in self._told:
            self.note_rounding(names[0], is_unlike=comparison.is_unlike)

    def _offer(self, names: Sequence[str], checksums: Mapping[str, int]) -> _Offer:
        framework = self._state.framework
        offer = _Offer({}, {}, self._state.originals(checksums).intersection(names))
        leaves = self._state.leaves()
        for name in filter(leaves.__contains__, names):
            value = leaves[name]
            if not framework.is_tensor(value):
                offer.numbers[name] = value.item() if isinstance(value, np.generic) else value
            elif drift_bounds.is_score(name) and math.prod(value.shape) == 1:
                offer.numbers[name] = framework.to_numpy(value).item()
            else:
                layout = framework.layout(value)
                offer.layouts[name] = layout.dtype, layout.shape, layout.size
        return offer

    def _compare_offers(
        self, comparison: _Comparison, offers: dict[str, _Offer], names: list[str], exempt: set[str]
    ) -> bool:
        """Compare the members' scalars and tensor shapes, and pass real differences to `_settle`.

        The result is True if a near tie has given them different learning rates. That also explains
        the differences in their tensors.
        """
        first, *others = comparison.members
        expected = offers[first]
        has_forked = False
        for member in others:
            found = offers[member]
            wrong = [
                name
                for name in names
                if found.layouts.get(name) != expected.layouts.get(name)
                or (name in found.numbers) != (name in expected.numbers)
            ]
            if not wrong:
                verdict = drift_bounds.compare_numbers(
                    found.numbers, expected.numbers, is_unlike=comparison.is_unlike
                )
                wrong = [name for name in verdict.wrong if name not in exempt]
                has_forked |= verdict.has_forked
            self._settle(comparison, first, member, wrong)
        if has_forked:
            log.warning(
                f"before step {comparison.steps}, a near tie of two scores has changed the learning "
                f"rate in only some workers, so all continue from the state of {first}. To give them "
                "the same score, compute it with run.evaluate()"
            )
        return has_forked

    def _adopt_tensors(
        self,
        comparison: _Comparison,
        source: str,
        sizes: Mapping[str, int],
        exempt: Collection[str],
        originals: Collection[str],
    ) -> None:
        """Replace this worker's tensors by those of ``source``, where they differ only by rounding.

        A tensor that differs by more is kept, so that a repeated comparison still detects it.
        """
        state = self._state
        framework = state.framework
        steps = comparison.steps - (comparison.notes[source].compared_at or 0)
        elementwise = {
            framework.address(parameter)
            for one in contents(state.registered())
            for parameter in framework.elementwise_parameters(one)
        }
        leaves = state.leaves()
        copies = state.copied_leaves(leaves).intersection(sizes)
        moments = _optimizer_state(leaves)
        wrong = []
        for bucket in _buckets(sizes):
            tensors = {name: leaves.pop(name, None) for name in bucket}
            adopted = []
            for name, data, sketch in self._transfer(comparison, source, tensors, sizes):
                tensor = tensors[name]
                updates = None
                if comparison.is_unlike and name not in originals:
                    start = np.frombuffer(sketch) if sketch else 0.0
                    updates = drift_bounds.UpdateHistory(
                        start, framework.address(tensor) in elementwise
                    )
                is_right = name in exempt or drift_bounds.is_rounding(
                    framework.to_bytes(tensor),
                    data,
                    framework.layout(tensor),
                    steps,
                    updates,
                    is_moment=name in moments,
                )
                if is_right and steps and not (comparison.is_unlike or name in exempt):
                    is_right = self._have_moved_alike(name, tensor, data)
                if not is_right:
                    wrong.append(name)
                if is_right or self._only_warns:
                    adopted.append((tensor, data))
            state.overwrite(adopted)
        findings = self._workers.exchange(comparison.label, (wrong, copies))
        for member, (names, _) in findings.items():
            self._settle(comparison, source, member, names)
        copies = set().union(*(names for _, names in findings.values()))
        for bucket in _buckets({name: sizes[name] for name in sorted(copies)}):
            self._adopt_objects(comparison, source, bucket)

    def _transfer(
        self,
        comparison: _Comparison,
        source: str,
        tensors: dict[str, Any],
        sizes: Mapping[str, int],
    ) -> list[tuple[str, Bytes, bytes | None]]:
        """Send a bucket. The receivers get the name, the bytes and the last sketch of each tensor."""
        if source == self._workers.group.name:
            data = {name: self._state.framework.to_bytes(one) for name, one in tensors.items()}
        else:
            data = {name: np.empty(sizes[name], np.uint8) for name in tensors}

        def pack(piece: slice) -> bytes:
            entries = [(name, data[name][piece].data, self._sketches.get(name)) for name in data]
            return bytes(msgpack.packb(entries))

        sketches = {}
        for start in range(0, max(sizes[name] for name in tensors), BUCKET_BYTES):
            piece = slice(start, start + BUCKET_BYTES)
            packed = self._receive(comparison, source, partial(pack, piece))
            for name, content, sketch in msgpack.unpackb(packed) if packed else ():
                data[name][piece] = np.frombuffer(content, np.uint8)
                sketches[name] = sketch
        return [(name, data[name], sketch) for name, sketch in sketches.items()]

    def _adopt_objects(self, comparison: _Comparison, source: str, names: Collection[str]) -> None:
        """Adopt values that cannot be overwritten in place, by loading the objects that have them."""
        if names:
            packed = self._receive(comparison, source, partial(self._state.pack_leaves, names))
            if packed is not None:
                self._state.load_values(packed)

    def _receive(
        self, comparison: _Comparison, source: str, produce: Callable[[], bytes]
    ) -> bytes | None:
        """Call ``produce`` in the worker ``source``, and send the bytes to the compared members.

        The result is None in ``source`` itself, and in workers that are not being compared.
        """
        me = self._workers.group.name
        data = self._workers.send(comparison.label, produce() if me == source else None)
        if data is None:
            raise _WorkerLeft
        return data if me != source and me in comparison.members else None

    def _settle(self, comparison: _Comparison, one: str, other: str, wrong: Sequence[str]) -> None:
        """Handle two members whose values ``wrong`` differ by more than rounding, if there are any.

        Unless the user has asked for only a warning, `WorkerExchange.settle` decides who must leave.
        """
        if not wrong:
            return
        older, younger = sorted((one, other), key=comparison.members.index)
        more = f" and {len(wrong) - 1} more values" if len(wrong) > 1 else ""
        variables = self._workers.exchange(comparison.label, suspects.fingerprints(self._state))
        reason = (
            f"{older} and {younger} differ in {wrong[0]}{more} after {comparison.steps} steps, by more "
            "than rounding. Each worker must change it alike: not in the loop over microbatches, not "
            "only if run.is_main, and not from the clock or a microbatch's loss (use batch.loss)"
            + suspects.advice(variables.get(older, {}), variables.get(younger, {}))
        )
        if self.tolerates(wrong[0], reason):
            return
        joined = {name: note.joined_at for name, note in comparison.notes.items()}
        self._workers.settle(joined, older, younger, reason + OVERRIDE)
        self._workers.warn_of_earlier_steps(younger, joined[younger])
        raise _WorkerLeft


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


def differing(*workers: Mapping[str, int]) -> list[str]:
    """Return the names whose checksums are not the same in all workers."""
    names = dict.fromkeys(name for checksums in workers for name in checksums)
    return [name for name in names if len({checksums.get(name) for checksums in workers}) > 1]
