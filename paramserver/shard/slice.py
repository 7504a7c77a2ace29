"""A slice of a table: its weight versions, optimizer state and BSP step."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from paramserver.base import Floats
from paramserver.shard.compression.shadows import SliceShadows
from paramserver.shard.dense.deltas import MAX_ROUNDS, Round
from paramserver.shard.dense.sums import StepSums
from paramserver.shard.memory import ArrayPool, tracked_view
from paramserver.shard.messages import Skips, StepRate
from paramserver.shard.replication.messages import MAX_ENCODED_PUSHES, DeltaUpdates, StepUpdate
from paramserver.shard.rows.partition import RowPartition, RowSnapshot
from paramserver.shard.vectors.store import SliceVectors

RETAINED_STEPS = 2
"""The number of previous BSP steps whose weights each replica of a replicated slice keeps.

A failover can undo a step on one slice while the other slices keep it. To compute that step again,
the workers need the weights from which it started, from every slice. If the other slices had
discarded those weights, the run could only restart from a checkpoint.

Two steps are enough. When a slice has applied step ``t``, some worker had the weights of ``t`` from
every slice, so every slice has applied ``t - 1``. A slice applies a step only after committing the
previous one, so every slice has committed ``t - 2``. A failover can therefore send the workers back
to the start of step ``t - 1``, but no further.

For example, slice X has applied step 7, so its current weights are those of step 8. Slice Y has
applied step 6, and its primary dies before replicating it. Y's backup is at the start of step 6, so
the workers pull step 6 again. X can serve that pull, because it retains the weights of steps 7 and 6.
"""
MAX_HELD_STEPS = 4
"""The number of BSP steps that a slice holds for pulls in progress, beside those that it retains."""
DEMOTED = -1
"""The chain version that marks a slice which its former primary keeps during a handoff.

No request may have this version, so the slice is not served.
"""
_FOREVER = object()
"""A placeholder for a view of the optimizer state that is never released; see `disown_state`."""


class Weights(NamedTuple):
    """One immutable version of a slice's weights.

    Attributes:
        array: The weights.
        n: The number of updates applied.
        step: The BSP step that starts from these weights.
    """

    array: Floats
    n: int
    step: int

    def __repr__(self) -> str:
        return f"<Weights n={self.n} step={self.step} of {self.array.size}>"


@dataclass(slots=True)
class HeldStep:
    """The weights and rows of a BSP step, which a slice keeps for a number of ``readers``."""

    weights: Weights
    rows: RowSnapshot | None
    readers: int = 0


@dataclass(frozen=True, slots=True)
class LastUpdate:
    """The step or the deltas that produced a replica's newest weights, as sent to its successor."""

    update: StepUpdate | DeltaUpdates
    payload: Sequence[Floats]

    def after(self, earlier: LastUpdate | None, size: int) -> LastUpdate:
        """Return these deltas, preceded by the ``earlier`` ones, which the successor may also lack.

        The oldest are dropped once all of them would be larger than the slice's ``size`` weights.
        """
        update = self.update
        if earlier is None or isinstance(update, StepUpdate):
            return self
        assert isinstance(earlier.update, DeltaUpdates)
        joined = update._replace(encoded=[*earlier.update.encoded, *update.encoded])
        room = min(max(size // self.payload[0].size, 1), MAX_ENCODED_PUSHES)
        return LastUpdate(joined, [*earlier.payload, *self.payload]).newest(room)

    def newest(self, count: int) -> LastUpdate:
        """Return only the newest ``count`` deltas, where ``count`` is positive. A step stays whole."""
        update = self.update
        if isinstance(update, StepUpdate):
            return self
        return LastUpdate(update._replace(encoded=update.encoded[-count:]), self.payload[-count:])


class SliceState:
    """The replicated state of a slice, which its primary and its backups all hold.

    Attributes:
        n: The number of updates applied.
        step: The current BSP step.
        current: The newest weights; None before initialization.
        previous: The weights of the previous BSP steps, newest first.
        state: The optimizer state arrays. Only an update may use them directly; see `share_state`.
        skips: With Adam, the updates that elements have missed; see `paramserver.shard.dense.ranges`.
        idle: The number of the latest updates that have changed neither weights nor optimizer state.
        squares: With global-norm clipping, the sums of squares of the retained steps' gradients,
            newest first. Slices that have to repeat such a step need them for its norm.
        vectors: The solver vectors.
        rows: The slice's part of the sparse tables, if any. Unlike the weights, they change in place.
        last_update: The step or the deltas that produced ``current``, if the successor is to replay
            them. They are kept until the successor has them.
    """

    def __init__(self) -> None:
        self.n = 0
        self.step = 0
        self.current: Weights | None = None
        self.previous: list[Weights] = []
        self.state: tuple[Floats, ...] = ()
        self.skips: Skips = ()
        self.idle = 0
        self.squares: tuple[float, ...] = ()
        self.vectors = SliceVectors()
        self.rows: RowPartition | None = None
        self.last_update: LastUpdate | None = None
        self._state_views = set[object]()

    @property
    def weights(self) -> Weights:
        """The current weights. The slice must be initialized."""
        assert self.current is not None
        return self.current

    def install(self, arrays: Sequence[Floats], n: int, step: int) -> None:
        """Replace the weights and the optimizer state, which ``arrays`` lists in this order.

        The weights have had ``n`` updates, and are those from which BSP step ``step`` starts.
        """
        self.n = n
        self.step = step
        self.current = Weights(arrays[0], n, step)
        self.last_update = None
        self.idle = 0
        self.replace_state(tuple(arrays[1:]))

    def count_idle_update(self, *, is_step: bool) -> None:
        """Advance a backup by an update that has left its arrays as they are."""
        old = self.weights
        self.n += 1
        self.step += is_step
        self.current = Weights(old.array, self.n, self.step)
        self.last_update = None
        self.idle += 1
        if is_step:
            self.previous = [old, *self.previous][:RETAINED_STEPS]

    def replace_state(self, state: tuple[Floats, ...]) -> None:
        """Replace the optimizer state with the arrays ``state``, to which nothing else may refer."""
        self.state = state
        self._state_views = set()

    def disown_state(self) -> None:
        """Mark the optimizer state as shared with another process, so that no update overwrites it."""
        self._state_views.add(_FOREVER)

    @property
    def is_state_shared(self) -> bool:
        """True if somebody else refers to the optimizer state, so that it must not be overwritten."""
        return bool(self._state_views)

    def share_state(self) -> list[Floats]:
        """Return views of the optimizer state that stay unchanged, for replication or a checkpoint.

        While the views exist, an update copies the state before writing. Call this only between
        updates.
        """
        if _FOREVER in self._state_views:
            return [*self.state]
        return [tracked_view(array, self._state_views) for array in self.state]


class Slice(SliceState):
    """A contiguous range of a table, as stored on its primary.

    Weights are copy-on-write: an update reads ``current`` and writes a new array, which `publish`
    installs. At most one update runs at a time, and it modifies the optimizer state in place; see
    `paramserver.shard.memory`. In BSP, each update closes a step.

    Attributes:
        chain_version: The version of the slice's chain.
        has_steps: True in BSP.
        sums: The partial sums of the current BSP step.
        last_rate: The learning rate of the last BSP step, if this primary has applied it.
        committed: The weights that readers see. They lag ``current`` until replicated.
        replicated: True if the replication layer sets ``committed``. Otherwise `publish` commits each
            update at once.
        retained_steps: The number of previous BSP steps whose weights are kept.
        held: The steps that pulls in progress need; see `hold`.
        shadows: With compression, the weights that the workers hold.
        rounds: The rounds of clients' deltas by `Round.pulled`, the most recently joined last.
        bounded: True if the weights and state are known to be below the overflow-safe bound of
            `paramserver_kernels.engine.magnitude`.
        on_publish: The checkpoints in progress subscribe here, to be called after each update.
    """

    def __init__(
        self,
        name: str,
        index: int,
        size: int,
        chain_version: int,
        buffers: ArrayPool,
        sums: StepSums,
        *,
        has_steps: bool,
    ) -> None:
        super().__init__()
        self.name = name
        self.index = index
        self.size = size
        self.chain_version = chain_version
        self.has_steps = has_steps
        self.sums = sums
        self.last_rate: StepRate | None = None
        self.committed: Weights | None = None
        self.replicated = False
        self.retained_steps = 1
        self.held: dict[int, HeldStep] = {}
        self.shadows: SliceShadows | None = None
        self.rounds: dict[int, Round] = {}
        self.bounded = False
        self.on_publish: list[Callable[[Slice], None]] = []
        self._buffers = buffers

    def __repr__(self) -> str:
        return f"<Slice {self.name} of {self.size}, chain_version {self.chain_version}, {self.current}>"

    @property
    def closed_steps(self) -> int:
        """The number of BSP steps that the slice has applied, or has queued for the applier."""
        return max(self.step + self.sums.closing, self.vectors.closed_steps)

    @property
    def is_committed(self) -> bool:
        """True if all replicas have the current weights."""
        return self.committed is self.current

    def square_of(self, step: int) -> float | None:
        """Return the sum of squares of a step's gradient, for global-norm clipping.

        The result is None if the sum is not computed yet, or if the step is no longer retained.
        """
        if step >= self.step:
            return self.sums.square if step == self.step else None
        age = self.step - 1 - step
        return self.squares[age] if age < len(self.squares) else None

    # Versions

    def restore(self, arrays: Sequence[Floats], n: int, step: int) -> None:
        """Initialize the slice from initial weights or a checkpoint; see `install`."""
        assert self.current is None
        self.install(arrays, n, step)
        if self.rows is not None:
            self.rows.restore(n)
        if not self.replicated:
            self.committed = self.current

    def take_over(self, backup: SliceState) -> None:
        """Move a ``backup``'s state into this slice, when that replica becomes the primary.

        The backup must not be used afterward. A slice that already has weights keeps its own state.
        """
        rows = self.rows
        self.replicated = True
        if self.current is not None:
            assert backup.current is None
            return
        for name, value in vars(backup).items():  # `vars(self)` would slow down every later access
            setattr(self, name, value)
        self.rows = backup.rows or rows
        self.last_update = None
        if self.rows is not None and backup.current is not None:
            self.rows.restore(self.n)
            # A step is retained with its rows or not at all.
            del self.previous[len(self.rows.log) :]

    def publish(self, array: Floats, *, bounded: bool, is_idle: bool = False) -> None:
        """Install ``array`` as the current weights, advancing the update count and the BSP step.

        ``is_idle`` is True if the update has changed neither the weights nor the optimizer state.
        """
        old = self.weights
        self.n += 1
        if self.has_steps:
            self.step += 1
        self.current = Weights(array, self.n, self.step)
        self.bounded = bounded
        self.last_update = None
        self.idle = self.idle + 1 if is_idle else 0
        if self.has_steps:
            self.last_rate = self.sums.rate
            if self.sums.square is not None:
                self.squares = (self.sums.square, *self.squares)[:RETAINED_STEPS]
            self.sums.reset()
            self.free_oldest()
            self.previous.insert(0, old)
        if not self.replicated:
            self.committed = self.current
            self.trim_rows(0)
        for subscriber in self.on_publish:
            subscriber(self)

    def keep_round(self, joined: Round) -> None:
        """Keep a round that a delta has just joined, and forget the one that has waited longest."""
        self.rounds.pop(joined.pulled, None)
        self.rounds[joined.pulled] = joined
        if len(self.rounds) > MAX_ROUNDS:
            del self.rounds[next(iter(self.rounds))]

    def overwrite(self, array: Floats) -> None:
        """Replace the weights that an unfinished publication has left in a versioned table's slice.

        Call this when a writer sends that version number again under a new fencing token. Unlike
        `publish`, it advances neither the update count nor the step.
        """
        self.install([array], self.n, self.step)
        if not self.replicated:
            self.committed = self.current
        for subscriber in self.on_publish:
            subscriber(self)

    def skip_to(self, arrays: Sequence[Floats], n: int, step: int, *, bounded: bool) -> None:
        """Install and commit the result of a burst of BSP steps, on a slice without backups.

        `install` describes the arguments.
        """
        self.install(arrays, n, step)
        # Retained steps are identified by their age, so there must be no gap before the current one.
        self.previous = []
        self.squares = ()
        self.committed = self.current
        self.bounded = bounded
        for subscriber in self.on_publish:
            subscriber(self)

    def trim_rows(self, unacknowledged: int) -> None:
        """Free the logs of row updates that are no longer needed; call this after a commit.

        Undo logs let readers see the rows of an earlier version. Redo logs are kept for the last
        ``unacknowledged`` updates, which the next replica in the chain may still lack.
        """
        if self.rows is not None and self.committed is not None:
            uncommitted = self.n - self.committed.n
            retained = self.retained_steps if self.has_steps else 0
            self.rows.trim(max(uncommitted, retained, len(self.previous)), unacknowledged)

    def free_oldest(self) -> None:
        """Free the oldest retained weights. Call this only once the open step has received a push.

        The worker that sent the push had this step's weights from every slice. So every slice has
        applied the previous step, and no failover can go back further than the start of that step.
        For example, the first push for step 8 frees the weights of step 6, whose memory can then hold
        the sums.

        Before such a push, the oldest weights may still be needed. A worker may have died after
        pushing to only some slices, and its replacement must start from the same weights.
        """
        while len(self.previous) >= self.retained_steps:
            if self.previous[-1] is self.committed:  # a client may push without waiting for it
                break
            self.previous.pop()

    def version(self, step: int | None, *, uncommitted: bool) -> Weights:
        """Return the weights of ``step`` if they are retained or held, otherwise the newest.

        Only committed weights are considered, unless ``uncommitted`` is True.
        """
        version = self.current if uncommitted else self.committed
        assert version is not None
        if step is not None and step < version.step:
            if step in self.held:
                return self.held[step].weights
            version = next((old for old in self.previous if old.step == step), version)
        return version

    def hold(self, step: int) -> int:
        """Keep a BSP step's weights and rows readable for a pull, and return the step that is kept.

        That is ``step`` if the slice has it committed, and otherwise the newest committed step. If
        `MAX_HELD_STEPS` other steps are kept already, it is the newest of those, so that any number of
        readers share a bounded amount of memory. Pass the result to `release` afterward.
        """
        weights = self.version(step, uncommitted=False)
        step = weights.step
        if step not in self.held and len(self.held) >= MAX_HELD_STEPS:
            step = max(self.held)
        elif step not in self.held:
            rows = self.rows.pin(self.n - weights.n) if self.rows is not None else None
            self.held[step] = HeldStep(weights, rows)
        self.held[step].readers += 1
        return step

    def release(self, step: int) -> None:
        """Undo one call of `hold` that returned ``step``; the last one lets the step be freed."""
        held = self.held[step]
        held.readers -= 1
        if not held.readers:
            del self.held[step]
            if held.rows is not None:
                held.rows.release()

    def writable_state(self) -> tuple[Floats, ...]:
        """Return the optimizer state for an in-place update, copying it first if it is shared.

        Raises:
            OutOfMemory: The copy could not be allocated.
        """
        if self.is_state_shared:
            self.replace_state(tuple(map(self._buffers.copy, self.state)))
        return self.state
