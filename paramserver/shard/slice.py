"""A slice of the weights: its numbered versions, its optimizer state, and the step it is at."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from paramserver.base.arrays import Doubles, Floats
from paramserver.shard.jobs import Copy, Sum
from paramserver.shard.memory import BufferPool, allocate, copy_array
from paramserver.shard.vectors import Vectors


class Weights:
    """One published version of a slice: immutable, with ``n`` updates in it.

    In bsp it is as of the beginning of ``step``. Pulls pin it while they send it.
    """

    __slots__ = ("array", "n", "pins", "retired", "step")

    def __init__(self, array: Floats, n: int, step: int) -> None:
        self.array = array
        self.n = n
        self.step = step
        self.pins = 0
        self.retired = False

    def __repr__(self) -> str:
        return f"<Weights n={self.n} step={self.step} of {self.array.size}, {self.pins} pins>"


@dataclass(slots=True)
class SliceSnapshot:
    """A copy of a slice for a checkpoint, complete if ``done``: weights, then each optimizer state.

    In bsp it is as of the beginning of ``step``. ``n`` counts the updates that it holds.
    """

    step: int
    arrays: tuple[Floats, ...]
    n: int = 0
    done: bool = False


class MicrobatchSum:
    """The sum of the microbatches of a slice's step in bsp; there are ``count``, or 0 without steps.

    ``summed`` counts the microbatches that are in the sum, or in a job that adds them. Others wait for an
    earlier one. So a microbatch is known from one number and the few that wait. ``norm`` is no less than the
    Euclidean norm of the sum. A sum that is ``owns_total`` has its memory for itself.
    """

    def __init__(self, size: int, count: int, *, weighted: bool, owns_total: bool = False) -> None:
        self.size = size
        self.count = count
        self.weighted = weighted
        self.owns_total = owns_total
        self.total: Floats | Doubles | None = None
        self.summed = 0
        self.examples = 0
        self.norm = 0.0
        self._pending: dict[int, tuple[Floats, int]] = {}

    def __repr__(self) -> str:
        return f"<MicrobatchSum: {self.summed} of {self.count}, {len(self._pending)} wait>"

    def contains(self, microbatch: int) -> bool:
        """Return True if a microbatch is here."""
        return microbatch < self.summed or microbatch in self._pending

    @property
    def is_complete(self) -> bool:
        """True if all microbatches are here."""
        return 0 < self.count == self.summed

    def prepare(self, microbatch: int, values: Floats, examples: int) -> Sum | Floats:
        """Return the sum that a microbatch makes possible, or else a copy of it; nothing is changed.

        A microbatch that must wait is copied, so that it never holds the memory that an earlier one needs.

        Raises:
            OutOfMemory
        """
        if microbatch != self.summed:
            copy = allocate(self.size)
            copy[:] = values
            return copy
        microbatches = [(values, examples)]
        if self._aliases_request:
            return Sum(values, microbatches, first=True)  # it is its own sum
        while (pending := self._pending.get(microbatch + len(microbatches))) is not None:
            microbatches.append(pending)
        total = self.total
        if total is None and self.weighted:
            total = allocate(2 * self.size).view(np.float64)
        elif total is None:
            total = allocate(self.size)
        return Sum(total, microbatches, first=microbatch == 0)

    @property
    def _aliases_request(self) -> bool:
        """True if the only microbatch is the sum, in the memory of its request."""
        return self.count == 1 and not self.weighted and not self.owns_total

    def completes(self, prepared: Sum | Floats) -> bool:
        """Return True if a microbatch, as it was prepared, is the last one that was missing."""
        return isinstance(prepared, Sum) and self.summed + len(prepared.microbatches) == self.count

    def add(self, microbatch: int, prepared: Sum | Floats, examples: int, norm: float) -> None:
        """Take a microbatch as it was prepared."""
        self.examples += examples
        self.norm += norm
        if not isinstance(prepared, Sum):
            self._pending[microbatch] = (prepared, examples)
            return
        self.total = prepared.total
        self.summed += len(prepared.microbatches)
        for index in range(microbatch + 1, self.summed):
            del self._pending[index]

    def reset(self) -> None:
        """Begin the next step, with the memory of this one's sum."""
        if self._aliases_request or self.owns_total:
            self.total = None  # it was the request's, or it is a vector
        self.summed = self.examples = 0
        self.norm = 0.0


class Slice:
    """One slice as its primary holds it, under chain version ``chain_version``.

    Weights are never changed in place. An update reads the ``current`` version and writes the next into
    another array; `publish` makes that the current one, with the next number ``n``. Readers keep the
    version that they pinned. The optimizer's ``state`` belongs to the update in work, of which there is
    one at most; `writable_state` returns it. ``bounded`` is True if weights and state are known to be
    (`paramserver_kernels.engine.magnitude`).

    Readers get the version that is ``committed``: the current one. If the slice is ``replicated``, other peers
    have copies of it, and `commit` tells what they hold.

    In bsp, an update closes a step. ``microbatches`` are those of the present one.
    """

    def __init__(
        self,
        name: str,
        index: int,
        size: int,
        chain_version: int,
        pool: BufferPool,
        microbatches: MicrobatchSum,
    ) -> None:
        self.name = name
        self.index = index
        self.size = size
        self.chain_version = chain_version
        self.microbatches = microbatches
        self.n = 0
        self.step = 0
        self.current: Weights | None = None
        self.committed: Weights | None = None
        self.replicated = False
        self.state: tuple[Floats, ...] = ()
        self.vectors = Vectors()
        self.bounded = False
        self._state_pins = 0
        self._previous: Weights | None = None
        self._snapshot_request: SliceSnapshot | None = None
        self._spares = pool

    def __repr__(self) -> str:
        return f"<Slice {self.name} of {self.size}, chain_version {self.chain_version}, {self.current}>"

    @property
    def weights(self) -> Weights:
        """The current version, of a slice that has weights."""
        assert self.current is not None
        return self.current

    @property
    def closed_steps(self) -> int:
        """The steps of which all microbatches are here, or the gradient that a solver gets of them."""
        return max(self.step + self.microbatches.is_complete, self.vectors.closed_steps)

    # Versions

    def restore(
        self,
        weights: Floats,
        state: tuple[Floats, ...],
        n: int,
        step: int,
        *,
        previous: Floats | None = None,
        shared: bool = False,
    ) -> None:
        """Set the first version, with ``n`` updates in it, and that of bsp's step before.

        Arrays that are ``shared`` are never written to.
        """
        assert self.current is None
        self.n, self.step, self.state = n, step, state
        self.current = Weights(weights, n, step)
        if previous is not None:
            self._previous = Weights(previous, n - 1, step - 1)
        if shared:
            self.pin_newest(with_previous=True)
            self.pin_state()
        if not self.replicated:
            self.committed = self.current

    def publish(self, array: Floats, *, bounded: bool) -> None:
        """Make ``array`` the current version: the next number, and in bsp the next step."""
        old = self.weights
        self.n += 1
        self.step += self.microbatches.count > 0
        self.current = Weights(array, self.n, self.step)
        self.bounded = bounded
        if self.microbatches.count:
            self.microbatches.reset()
            self._previous = old
        elif old is not self.committed:
            self._retire(old)
        if not self.replicated:
            self.commit(self.current)

    def commit(self, version: Weights) -> None:
        """Give readers this version from now on."""
        old, self.committed = self.committed, version
        version.retired = False
        if old is not None and old is not version and not self.microbatches.count:
            self._retire(old)

    def free_previous(self) -> None:
        """Free the previous step's weights, once all microbatches of the present step are there.

        The microbatches prove that every slice has finished the previous step. Until then its weights are
        kept: a worker may die after its microbatch has reached this slice and before it has reached another.
        The worker that computes the microbatch again needs the same weights.
        """
        old, self._previous = self._previous, None
        if old is not None and old is not self.committed:  # other members may lack the newer one
            self._retire(old)

    def pin(self, step: int | None = None) -> Weights:
        """Pin the version that is shown, or the previous one if that is as of bsp's ``step``."""
        version, previous = self.committed, self._previous
        assert version is not None
        if previous is not None and previous.step == step:
            version = previous
        version.pins += 1
        return version

    def pin_newest(self, *, with_previous: bool) -> list[Weights]:
        """Pin the current version, shown or not, and perhaps that of bsp's step before."""
        pinned = [self.weights]
        if with_previous and self._previous is not None:
            pinned.append(self._previous)
        for version in pinned:
            version.pins += 1
        return pinned

    def unpin(self, version: Weights) -> None:
        """Let a pinned version go; the array of a retired one becomes a spare."""
        version.pins -= 1
        if version.retired:
            self._retire(version)

    # The optimizer's state

    def pin_state(self) -> tuple[Floats, ...]:
        """Return the state for a reader, unchanged until `unpin_state` is called with it."""
        self._state_pins += 1
        return self.state

    def unpin_state(self, state: tuple[Floats, ...]) -> None:
        """Let a lent state go."""
        self._state_pins -= state is self.state

    def writable_state(self) -> tuple[Floats, ...]:
        """Return the state for an update, which changes it in place: a copy, if it is lent.

        Raises:
            OutOfMemory
        """
        if self._state_pins:
            self.state, self._state_pins = tuple(map(copy_array, self.state)), 0
        return self.state

    def _retire(self, version: Weights) -> None:
        version.retired = True
        if not version.pins:
            self._spares.release(version.array)

    # Copies

    def request_snapshot(self, snapshot: SliceSnapshot) -> None:
        """Have the update that begins the copy's step make it; a later request replaces it."""
        self._snapshot_request = snapshot

    def cancel_snapshot(self, snapshot: SliceSnapshot) -> None:
        """Do not make a copy that nothing waits for any more."""
        if self._snapshot_request is snapshot:
            self._snapshot_request = None

    def requested_snapshot(self) -> SliceSnapshot | None:
        """Return the copy to make as of the next step, if one was asked for."""
        snapshot = self._snapshot_request
        return snapshot if snapshot is not None and snapshot.step == self.step + 1 else None

    def snapshot_ops(self, snapshot: SliceSnapshot, weights: Floats | None = None) -> list[Copy]:
        """Return the steps that copy ``weights``, by default the current ones, and the state."""
        source = self.weights.array if weights is None else weights
        return [*map(Copy, (source, *self.state), snapshot.arrays)]
