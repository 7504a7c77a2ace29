"""Pinned snapshots of slices, and the choice of the versions that form a table's checkpoint. No I/O.

A slice's snapshot consists of named arrays, and of its rows if the table has sparse tables.
`paramserver.checkpoint.slices` stores the arrays without interpreting them. Only this module knows
that they are the weights and the optimizer state.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt

from paramserver.config import TableSpec
from paramserver.errors import BadCheckpoint
from paramserver.shard.dense import ranges
from paramserver.shard.jobs import Job
from paramserver.shard.loading import restore
from paramserver.shard.messages import COMMIT_SLICE, Skips
from paramserver.shard.rows.partition import RowPartition, RowSnapshot
from paramserver.shard.slice import Slice
from paramserver.shard.table import ShardTable, Work
from paramserver_kernels.optimizer import state_count

WEIGHTS_TENSOR = "weights"
SKIPS_TENSOR = "skips"
"""A slice's `Skips` as int64 [runs, 2]. A snapshot has this tensor only if the slice has any."""
MIN_VERSIONS = 2
"""The number of versions of each slice that a shard may pin even beyond `VERSIONS_BYTES`."""
MAX_VERSIONS = 256
"""The most versions of each slice that a shard pins, however small they are."""
VERSIONS_BYTES = 64 << 20
"""The memory for the versions that a shard pins until a checkpoint has chosen one of them."""


@dataclass(frozen=True, slots=True)
class SliceSnapshot:
    """A slice's durable state after ``updates`` updates, at the start of BSP step ``step``.

    The ``tensors`` never change, and the ``rows`` do not change until `release` is called.
    """

    updates: int
    step: int
    tensors: Mapping[str, npt.NDArray[Any]]
    rows: RowSnapshot | None = None

    def release(self) -> None:
        """Let later updates overwrite the snapshot's rows."""
        if self.rows is not None:
            self.rows.release()


def pin_snapshot(slice_: Slice) -> SliceSnapshot:
    """Return a slice's newest state without copying it. No update of the slice may be running."""
    weights = slice_.weights
    state = slice_.share_state()
    rows = slice_.rows.pin() if slice_.rows is not None else None
    tensors: dict[str, npt.NDArray[Any]] = dict(
        zip(_tensor_names(len(state)), (weights.array, *state), strict=True)
    )
    if slice_.skips:
        tensors[SKIPS_TENSOR] = np.array(slice_.skips, np.int64)
    # With a solver, a step ends when its gradient is stored, and the weights change only afterwards.
    step = max(weights.step, slice_.vectors.closed_steps)
    return SliceSnapshot(weights.n, step, tensors, rows)


def can_pin_previous(spec: TableSpec) -> bool:
    """Return True if a checkpoint can still save a table's slices as they were one update ago.

    A checkpoint needs this when only some slices have applied a BSP step; see `PinWork`.

    BSP slices retain the weights of the previous step, and the undo log of their rows includes the
    rows' optimizer state. The optimizer state of dense weights, however, is updated in place.
    """
    has_dense_state = spec.size > 0 and state_count(spec.optimizer.name) > 0
    return spec.consistency == "bsp" and not has_dense_state


def _pin_previous(slice_: Slice) -> SliceSnapshot:
    """Return the state from which a slice's last step started; see `can_pin_previous`."""
    weights = slice_.previous[0]
    rows = slice_.rows.pin_previous() if slice_.rows is not None else None
    arrays = weights.array, *slice_.state  # the state has no arrays, or only empty ones
    tensors = dict(zip(_tensor_names(len(slice_.state)), arrays, strict=True))
    return SliceSnapshot(weights.n, weights.step, tensors, rows)


def load_snapshot(
    table: ShardTable, slice_: Slice, snapshot: SliceSnapshot, rows: RowPartition | None = None
) -> None:
    """Initialize a slice from a snapshot, and replicate the result to the slice's backups.

    ``rows`` are the slice's rows from the same checkpoint, if the table has sparse tables.

    Raises:
        BadCheckpoint: The tensors do not match the slice.
        NonFinite, OutOfMemory, Rejected: See `paramserver.shard.loading.restore`.
    """
    is_warm_start = not snapshot.updates and len(snapshot.tensors) == 1  # the state starts at zero
    names = _tensor_names(0 if is_warm_start else state_count(table.optimizer.name))
    found = {name: (array.dtype, array.shape) for name, array in snapshot.tensors.items()}
    # Further arrays are the state of an optimizer that a migration has taken out of the table.
    if any(found.get(name) != (np.dtype(np.float32), (slice_.size,)) for name in names):
        raise BadCheckpoint(f"the stored arrays of slice {slice_.name} do not match its table")
    values = np.stack([snapshot.tensors[name] for name in names])
    slice_.skips = _stored_skips(slice_, snapshot)
    slice_.rows = rows
    restore(table, [slice_], values, [(snapshot.updates, snapshot.step)])


def _stored_skips(slice_: Slice, snapshot: SliceSnapshot) -> Skips:
    """Return the skips in a snapshot; raise `BadCheckpoint` unless they fit the slice."""
    stored = snapshot.tensors.get(SKIPS_TENSOR)
    if stored is None:
        return ()
    if stored.dtype == np.int64 and stored.shape[1:] == (2,):
        skips = tuple([(length, missed) for length, missed in stored.tolist()])
        if ranges.are_valid(skips, slice_.size, snapshot.updates):
            return skips
    raise BadCheckpoint(f"the stored step counts of slice {slice_.name} do not match its table")


def _tensor_names(states: int) -> list[str]:
    return [WEIGHTS_TENSOR, *(f"state.{index}" for index in range(states))]


class PinWork(Work):
    """Work that pins one version of each slice for a checkpoint, while updates continue.

    A checkpoint is consistent if all slices have the same update count. In BSP, they are then at the
    start of the same step. Slices from different steps would restore a model that never existed, at
    no step from which training could continue. In ASP, equal counts need not mean the same pushes,
    but every slice has each push that was acknowledged before the checkpoint was requested.

    The primaries hear of a checkpoint at different moments, so they do not know yet which count all
    of them can provide. Each pins the current version of its slices and the next few, and reports the
    counts in ``first``. The highest reported count is then passed to `choose`. No lower count would
    do, because the slice that reported the highest has not pinned its earlier versions.

    For example, shard A pins slice 0 at update 100, and shard B pins slice 1 at update 102, so the
    checkpoint is taken at 102. If A has meanwhile pinned 101, 102 and 103, it keeps 102 and releases
    the others. If A is still at 101, it pins 102 when that update is published. No push has to wait.

    A slice may never reach that count, because it has refused a push that the others applied. In ASP,
    the counts then stay apart for good, so a checkpoint must not insist on equal ones; see `lag`. In
    BSP, the step stays open on that slice, and the checkpoint is taken at the step's start instead;
    see ``open_step``.

    In a versioned table, the newest version of any slice but `COMMIT_SLICE` may be tentative. Those
    slices start from the version before, so that the highest reported count is a published version.

    Args:
        table: The table.
        slices: Initialized slices of which this shard is the primary.
        on_change: Called when a later version was pinned.
        open_step: A BSP step that some other slice has not applied. A slice whose last update was this
            step also pins its version from before it. The table must satisfy `can_pin_previous`.

    Attributes:
        first: The update count and the step of the oldest pinned version of each slice.
        changes: The number of later versions pinned so far.
    """

    def __init__(
        self,
        table: ShardTable,
        slices: Sequence[Slice],
        on_change: Callable[[], None],
        open_step: int | None = None,
    ) -> None:
        super().__init__(table, slices)
        self._open_step = open_step
        self.slices = slices
        self.first: list[tuple[int, int]] = []
        self.changes = 0
        self._on_change = on_change
        self._kept: dict[int, list[SliceSnapshot]] = {}  # by slice index, oldest first
        self._max_versions = MIN_VERSIONS
        self._target: int | None = None
        self._stopped = False

    def finish(self, job: Job) -> None:
        """Pin the current version of each slice, and subscribe to the slices' later updates."""
        if self._stopped:
            return
        # Pinning computes nothing: it is queued only so that this runs between two updates.
        snapshots = [pin_snapshot(slice_) for slice_ in self.slices]
        size = sum(array.nbytes for snapshot in snapshots for array in snapshot.tensors.values())
        self._max_versions = min(max(VERSIONS_BYTES // max(size, 1), MIN_VERSIONS), MAX_VERSIONS)
        is_versioned = self.table.spec.is_versioned
        self._max_versions += is_versioned
        for slice_, snapshot in zip(self.slices, snapshots, strict=True):
            kept = self._kept[slice_.index] = [snapshot]
            is_tentative = is_versioned and slice_.index != COMMIT_SLICE
            if slice_.previous and (is_tentative or slice_.previous[0].step == self._open_step):
                kept.insert(0, _pin_previous(slice_))
            self.first.append((kept[0].updates, kept[0].step))
            slice_.on_publish.append(self._follow)

    def _follow(self, slice_: Slice) -> None:
        kept = self._kept[slice_.index]
        is_overwritten = kept[-1].updates == slice_.n  # it was a tentative version
        if is_overwritten or (self._target is not None and slice_.n <= self._target):
            kept.pop().release()
        elif self._target is not None or len(kept) >= self._max_versions:
            return
        kept.append(pin_snapshot(slice_))
        self.changes += 1
        self._on_change()

    def choose(self, updates: int) -> None:
        """Choose the version to checkpoint: each slice's newest with at most ``updates`` updates.

        The other pinned versions are released. A slice that has not reached this count keeps replacing
        its pinned version as updates arrive. A slice whose first pinned version was already beyond the
        count keeps that version.
        """
        self._target = updates
        for kept in self._kept.values():
            while len(kept) > 1 and kept[-1].updates > updates:
                kept.pop().release()
            while len(kept) > 1:
                kept.pop(0).release()

    @property
    def behind(self) -> list[Slice]:
        """The slices whose version for the checkpoint has fewer updates than the checkpoint needs."""
        assert self._target is not None
        return [s for s in self.slices if self._kept[s.index][0].updates < self._target]

    @property
    def lag(self) -> int:
        """The most updates that any slice lacks to reach the count chosen for the checkpoint.

        Suppose that one client pushes, and waits for each push. When some slice reported the chosen
        count, all pushes but the last had reached every slice. The lag is therefore at most 1 by the
        time of `choose`. A larger lag shows that pushes overlap, or that the counts are apart. In
        either case equal counts would not mean the same pushes, so they are not worth waiting for.
        """
        assert self._target is not None
        return max([0, *(self._target - slice_.n for slice_ in self.behind)])

    @property
    def is_settled(self) -> bool:
        """True once every slice has had at least the number of updates chosen for the checkpoint."""
        return not self.lag

    def stop(self) -> None:
        """Stop pinning new versions of the slices. The versions that are pinned stay pinned."""
        self._stopped = True
        for slice_ in self.slices:
            if self._follow in slice_.on_publish:
                slice_.on_publish.remove(self._follow)

    def take(self, slice_: Slice) -> SliceSnapshot:
        """Return the pinned version that `choose` selected for a slice. Call `stop` first.

        The caller becomes responsible for releasing the version.
        """
        (snapshot,) = self._kept.pop(slice_.index)
        return snapshot

    def release(self) -> None:
        """Call `stop`, and drop all versions that `take` has not handed over."""
        self.stop()
        while self._kept:
            for snapshot in self._kept.popitem()[1]:
                snapshot.release()


class PinAtWork(PinWork):
    """Keeps a version of each slice for a checkpoint whose update count is known in advance.

    A slice's version is pinned (kept readable) as soon as the slice has had at least ``updates``
    updates.
    """

    def __init__(
        self,
        table: ShardTable,
        slices: Sequence[Slice],
        on_change: Callable[[], None],
        updates: int,
    ) -> None:
        super().__init__(table, slices, on_change)
        self._target = self._awaited = updates
        table.awaited_updates.append(updates)

    def stop(self) -> None:
        """Stop waiting for the update count. The versions that are pinned stay pinned."""
        if not self._stopped:
            self.table.awaited_updates.remove(self._awaited)
        super().stop()

    def finish(self, job: Job) -> None:
        """Pin the slices that have reached the count, and subscribe to the updates of the others."""
        if self._stopped:
            return
        self.first = self.versions
        for slice_ in self.slices:
            slice_.on_publish.append(self._follow)
            self._follow(slice_)

    def _follow(self, slice_: Slice) -> None:
        assert self._target is not None
        if slice_.n >= self._target and slice_.index not in self._kept:
            self._kept[slice_.index] = [pin_snapshot(slice_)]
            self.changes += 1
            self._on_change()

    @property
    def behind(self) -> list[Slice]:
        """The slices that have not reached the checkpoint's update count, and so are not pinned yet."""
        return [slice_ for slice_ in self.slices if slice_.index not in self._kept]

    @property
    def versions(self) -> list[tuple[int, int]]:
        """The update count and the step of each slice: as pinned, or else as they are now."""
        pinned = {index: (one.updates, one.step) for index, (one,) in self._kept.items()}
        return [pinned.get(slice_.index, (slice_.n, slice_.step)) for slice_ in self.slices]
