"""A slice of a table: its weight versions, optimizer state and BSP step."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from paramserver.base.arrays import Doubles, Floats
from paramserver.shard.jobs import Copy, Sum
from paramserver.shard.memory import BufferPool, allocate, copy_array
from paramserver.shard.vectors import Vectors


class Weights:
    """One immutable version of a slice's weights.

    Attributes:
        array: The weights.
        n: The number of updates applied.
        step: The BSP step that starts from these weights.
        pins: The number of readers; the array is not reused while it is pinned.
        retired: True if superseded; the array returns to the buffer pool once it is unpinned.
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
    """A copy of a slice for a checkpoint.

    Attributes:
        step: The BSP step at whose start the snapshot is taken.
        arrays: The weights, followed by the optimizer state.
        n: The number of updates applied.
        done: True once the arrays are filled.
    """

    step: int
    arrays: tuple[Floats, ...]
    n: int = 0
    done: bool = False


class MicrobatchSum:
    """Accumulates one slice's microbatches of a BSP step in index order, for reproducibility.

    Microbatches that arrive out of order are buffered until their predecessors arrive.

    Attributes:
        size: The number of elements in the slice.
        count: Microbatches per step; 0 in SSP and ASP.
        weighted: True to weight microbatches by their example counts, in float64.
        owns_total: True if each step's sum needs its own buffer, because a solver keeps it.
        total: The running sum.
        summed: The number of microbatches in the sum or in a queued job that adds them.
        examples: The number of examples received in this step.
        norm: An upper bound on the sum's Euclidean norm.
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
        return f"<MicrobatchSum: {self.summed} of {self.count}, {len(self._pending)} pending>"

    def contains(self, microbatch: int) -> bool:
        """Return True if this microbatch of the current step has arrived."""
        return microbatch < self.summed or microbatch in self._pending

    @property
    def is_complete(self) -> bool:
        """True if all microbatches of the current step have arrived."""
        return 0 < self.count == self.summed

    def prepare(self, microbatch: int, values: Floats, examples: int) -> Sum | Floats:
        """Allocate what `add` needs for a microbatch, without changing any state.

        Returns:
            The `Sum` operation that the microbatch unblocks or, if it is out of order, a copy of
            it. The copy frees the receive buffer, which an earlier microbatch may need.

        Raises:
            OutOfMemory: An allocation failed.
        """
        if microbatch != self.summed:
            copy = allocate(self.size)
            copy[:] = values
            return copy
        microbatches = [(values, examples)]
        if self._aliases_request:
            return Sum(values, microbatches, first=True)  # no copy needed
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
        """True if a step has one microbatch, whose request buffer serves as the sum."""
        return self.count == 1 and not self.weighted and not self.owns_total

    def completes(self, prepared: Sum | Floats) -> bool:
        """Return True if the microbatch that `prepare` returned completes the step."""
        return isinstance(prepared, Sum) and self.summed + len(prepared.microbatches) == self.count

    def add(self, microbatch: int, prepared: Sum | Floats, examples: int, norm: float) -> None:
        """Record a microbatch, given the result of `prepare`."""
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
        """Start the next step, reusing the sum's buffer where possible."""
        if self._aliases_request or self.owns_total:
            self.total = None  # the buffer belongs to the request or to the solver
        self.summed = self.examples = 0
        self.norm = 0.0


class Slice:
    """A contiguous range of a table, as stored on its primary.

    Weights are copy-on-write: an update reads ``current`` and writes a new array, which `publish`
    installs. Readers keep the version that they pinned. At most one update runs at a time, and it
    modifies the optimizer state in place. In BSP, each update closes a step.

    Attributes:
        chain_version: The version of the slice's chain.
        microbatches: The microbatches of the current BSP step.
        n: The number of updates applied.
        step: The current BSP step.
        current: The newest weights; None before initialization.
        committed: The weights that readers see. They lag ``current`` until replicated.
        replicated: True if the replication layer calls `commit`; otherwise `publish` does.
        state: The optimizer state arrays.
        vectors: The solver vectors.
        bounded: True if the weights and state are known to be below the overflow-safe bound of
            `paramserver_kernels.engine.magnitude`.
    """

    def __init__(
        self,
        name: str,
        index: int,
        size: int,
        chain_version: int,
        buffers: BufferPool,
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
        self._buffers = buffers

    def __repr__(self) -> str:
        return f"<Slice {self.name} of {self.size}, chain_version {self.chain_version}, {self.current}>"

    @property
    def weights(self) -> Weights:
        """The current weights. The slice must be initialized."""
        assert self.current is not None
        return self.current

    @property
    def closed_steps(self) -> int:
        """The number of BSP steps whose microbatches have all arrived, even if not yet applied."""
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
        """Initialize the slice from initial weights, a checkpoint or a backup.

        Args:
            weights: The weights.
            state: The optimizer state arrays.
            n: The number of updates applied to ``weights``.
            step: The BSP step that starts from ``weights``.
            previous: The previous BSP step's weights, if available.
            shared: True if the arrays must never be written to or reused.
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
        """Install ``array`` as the current weights, advancing the update count and the BSP step."""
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
        """Make ``version`` the weights that readers see."""
        old, self.committed = self.committed, version
        version.retired = False
        if old is not None and old is not version and not self.microbatches.count:
            self._retire(old)

    def free_previous(self) -> None:
        """Free the previous step's weights, once all microbatches of the current step have arrived.

        Their arrival proves that every slice finished the previous step. Until then, a worker may
        have died after pushing to only some slices, and its replacement needs the same weights.
        """
        old, self._previous = self._previous, None
        if old is not None and old is not self.committed:  # readers need it until the next commit
            self._retire(old)

    def pin(self, step: int | None = None) -> Weights:
        """Pin and return the committed weights, or the previous version if that is for ``step``."""
        version, previous = self.committed, self._previous
        assert version is not None
        if previous is not None and previous.step == step:
            version = previous
        version.pins += 1
        return version

    def pin_newest(self, *, with_previous: bool) -> list[Weights]:
        """Pin and return the current weights, committed or not, and optionally the previous step's."""
        pinned = [self.weights]
        if with_previous and self._previous is not None:
            pinned.append(self._previous)
        for version in pinned:
            version.pins += 1
        return pinned

    def unpin(self, version: Weights) -> None:
        """Unpin a version. A retired version's array returns to the buffer pool with the last pin."""
        version.pins -= 1
        if version.retired:
            self._retire(version)

    # Optimizer state

    def pin_state(self) -> tuple[Floats, ...]:
        """Return the optimizer state, which stays unchanged until `unpin_state` is called."""
        self._state_pins += 1
        return self.state

    def unpin_state(self, state: tuple[Floats, ...]) -> None:
        """Release optimizer state that `pin_state` returned."""
        self._state_pins -= state is self.state

    def writable_state(self) -> tuple[Floats, ...]:
        """Return the optimizer state for an in-place update, copying it first if it is pinned.

        Raises:
            OutOfMemory: The copy could not be allocated.
        """
        if self._state_pins:
            self.state, self._state_pins = tuple(map(copy_array, self.state)), 0
        return self.state

    def _retire(self, version: Weights) -> None:
        version.retired = True
        if not version.pins:
            self._buffers.release(version.array)

    # Snapshots

    def request_snapshot(self, snapshot: SliceSnapshot) -> None:
        """Request a snapshot from the update that starts its step, replacing any earlier request."""
        self._snapshot_request = snapshot

    def cancel_snapshot(self, snapshot: SliceSnapshot) -> None:
        """Cancel the request for ``snapshot`` if it is still pending."""
        if self._snapshot_request is snapshot:
            self._snapshot_request = None

    def requested_snapshot(self) -> SliceSnapshot | None:
        """Return the snapshot requested for the start of the next step, if any."""
        snapshot = self._snapshot_request
        return snapshot if snapshot is not None and snapshot.step == self.step + 1 else None

    def snapshot_ops(self, snapshot: SliceSnapshot, weights: Floats | None = None) -> list[Copy]:
        """Return operations that copy ``weights`` (default: current) and the state to a snapshot."""
        source = self.weights.array if weights is None else weights
        return [*map(Copy, (source, *self.state), snapshot.arrays)]
