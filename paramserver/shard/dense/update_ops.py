"""Plans the operations of a scheduled optimizer step, for all consistency models."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace

from paramserver.base import Floats
from paramserver.errors import OutOfMemory
from paramserver.shard.dense import ranges
from paramserver.shard.jobs import Call, CheckBounded, Op, Updates, clamp_op, copy_op, squares_op
from paramserver.shard.messages import Ranges, Skips
from paramserver.shard.rows.update import RowAssignment, RowGradients, RowSums, RowUpdate
from paramserver.shard.slice import Slice
from paramserver.shard.table import SUBTRACT, ShardTable
from paramserver_kernels.engine.magnitude import BOUND
from paramserver_kernels.optimizer import BOUND_CHECK_INTERVAL, Update


@dataclass(slots=True)
class Change:
    """A planned update of one slice.

    Attributes:
        slice: The slice.
        gradient: The pushed gradient, or the sum of a BSP step's microbatches.
        scale: Multiplier for the gradient.
        norm: An upper bound on the gradient's Euclidean norm, or None if unknown.
        out: The buffer for the new weights.
        addend: A second gradient, which the optimizer's kernel adds to ``gradient``. ``norm`` is a
            bound for each of the two and for their sum.
        clip: The gradient clipping factor, which multiplies only the gradient of the trainable weights.
        learning_rate: If given, it replaces the scheduled rate.
        state_scale: If given, it replaces ``scale`` for the table's non-trainable state.
        new_state: If given, these arrays receive the new optimizer state, and the slice's own stay as
            they are.
        is_stale: True for a gradient of one of a run's several workers, which gets no momentum.
        used: If given, only these elements have a gradient. It is zero for the others.
        skips: The slice's skips after the update, which `update_ops` fills in.
    """

    slice: Slice
    gradient: Floats
    scale: float
    norm: float | None
    out: Floats
    addend: Floats | None = None
    clip: float = 1.0
    learning_rate: float | None = None
    state_scale: float | None = None
    new_state: tuple[Floats, ...] = ()
    is_stale: bool = False
    used: Ranges | None = None
    skips: Skips = ()

    def publish(self, *, bounded: bool) -> None:
        """Make the result the slice's current version, after the job has succeeded."""
        slice_ = self.slice
        slice_.skips = self.skips
        is_unchanged = self.used == () and self.out is slice_.weights.array
        slice_.publish(self.out, bounded=bounded, is_idle=is_unchanged)


def is_idle(table: ShardTable, slice_: Slice, used: Ranges | None) -> bool:
    """Return True if a slice's next update, of the elements ``used``, changes none of its arrays.

    Its `Change.out` is then the current weights, and the backups need not be sent them.
    """
    if used != ():
        return False
    return not slice_.state or table.spec.optimizer.hyperparameters_at(slice_.n)[2] != 1


def update_ops(table: ShardTable, changes: Iterable[Change]) -> list[Op]:
    """Return the operations that compute the new weights of all changed slices.

    If the table's schedule restarts the optimizer at this update, the optimizer state is zeroed
    first.
    """
    if not table.spec.size:
        return []
    optimizer = table.spec.optimizer
    has_state = table.spec.state != 0
    counts_steps = optimizer.name in ("adam", "adamw")
    ops: list[Op] = []
    subtracted: list[Update] = []
    updated: list[Update] = []
    zeroed: list[Floats] = []
    measured = False
    last_n = -1
    rate = 0.0
    momentum = 0.0
    step = 0
    for change in changes:
        slice_ = change.slice
        norm = change.norm
        current = change.slice.current
        assert current is not None
        if slice_.n != last_n:
            last_n = slice_.n
            rate, momentum, step = optimizer.hyperparameters_at(last_n)
        if is_idle(table, slice_, change.used):
            if counts_steps:
                change.skips = ranges.skips_after(ranges.runs(slice_.skips, (), slice_.size))
            if not slice_.bounded or step % BOUND_CHECK_INTERVAL == 0:  # see `_skipping_ops`
                ops.append(CheckBounded([current.array, *slice_.state]))
            continue
        state = change.new_state or slice_.writable_state()
        if step == 1:
            zeroed += state
        measured = norm is not None
        update = Update(
            weights=current.array,
            out=change.out,
            state=state,
            gradient=change.gradient,
            scale=change.scale * change.clip,
            rate=rate if change.learning_rate is None else change.learning_rate,
            step=step,
            bounded=slice_.bounded and (norm is None or norm < BOUND),
            momentum=0.0 if change.is_stale else momentum,
            addend=change.addend,
        )
        weights = table.trainable_size(slice_.index, slice_.size) if has_state else slice_.size
        if weights < slice_.size:
            rest = _subrange(update, weights, slice_.size)
            scale = change.scale if change.state_scale is None else change.state_scale
            subtracted.append(replace(rest, state=(), step=1, scale=scale, rate=1.0))
            update = _subrange(update, 0, weights)
        phase = optimizer.phase_at(last_n) if optimizer.phases else None
        used = [(0, weights)] if weights else []
        if phase is not None and phase.trainable is not None:
            used = sorted(table.trainable_ranges(slice_))
        if change.used is not None:
            used = ranges.intersect(used, change.used)
        skips = slice_.skips if step != 1 else ()
        if change.new_state and used == [(0, slice_.size)] and step != 1 and not skips:
            update.old_state = slice_.state
        elif change.new_state:
            ops += map(copy_op, slice_.state, state, strict=False)
        if used == [(0, weights)] and not skips:
            updated.append(update)
            continue
        ops += _skipping_ops(update, used, slice_)
        parts = [*ranges.runs(skips, used, slice_.size)]
        updated += [_subrange(update, a, b, missed) for a, b, missed, is_used in parts if is_used]
        if counts_steps and (skips or change.used is not None):
            change.skips = ranges.skips_after(parts)
    # The stateless operation goes first, so that its failure needs no rollback.
    if subtracted:
        ops.append(Updates(SUBTRACT, measured, subtracted))
    if updated or zeroed:
        ops.append(Updates(table.optimizer, measured, updated, zeroed))
    return ops


def clipping_ops(
    table: ShardTable,
    total: Floats,
    spans: Iterable[tuple[int, int]],
    divisor: float,
    squares: list[float],
) -> list[Op]:
    """Return the operations that clip ``spans`` of a step's summed gradient by value.

    The limit applies to ``total / divisor``. If the table clips by norm, the operations also append
    each span's sum of squares to ``squares``.
    """
    optimizer = table.spec.optimizer
    ops = list[Op]()
    for start, stop in spans:
        if optimizer.clip_value is not None:
            ops.append(clamp_op(total[start:stop], optimizer.clip_value * divisor))
        if optimizer.clip_norm is not None:
            ops.append(squares_op(total[start:stop], squares))
    return ops


def plan_rows(
    table: ShardTable,
    gradients: Iterable[tuple[Slice, RowSums, float]],
    learning_rate: float | None,
    *,
    may_refuse: bool,
    sets_rows: bool = False,
) -> tuple[RowUpdate, list[Op]]:
    """Compute the next update of the slices' rows, or leave that to the job if the update is large.

    Args:
        table: A table that has sparse tables.
        gradients: For each slice, the gradients of its rows and their multiplier.
        learning_rate: The rate that the push asks for. It applies to the rows only if the table has
            no dense weights.
        may_refuse: False if the shard must take new rows even when it is full.
        sets_rows: True if ``gradients`` hold new weights instead; see `RowAssignment`.

    Returns:
        The update, and the operations that have to precede the update of the dense weights.

    Raises:
        NotFinite, OutOfMemory, ShardFull: Nothing was changed. The operations may raise these too.
    """
    own = [RowGradients(s.rows, rows, scale) for s, rows, scale in gradients if s.rows is not None]
    kind = RowAssignment if sets_rows else RowUpdate
    update = kind(own, len(table.bounds) - 1, None if table.spec.size else learning_rate)
    memory = table.memory.frozen() if update.is_large else table.memory

    def compute() -> None:
        try:
            update.compute()
        except MemoryError:
            raise OutOfMemory(
                f"out of memory while updating the rows of table {table.name!r}"
            ) from None
        if may_refuse:
            memory.require_room(table.name, update.new_bytes)

    if update.is_large:
        return update, [Call(compute)]
    compute()
    update.reserve()
    return update, []


def _skipping_ops(update: Update, used: list[tuple[int, int]], slice_: Slice) -> list[Op]:
    """Return the operations that copy the weights outside the ascending ``used`` ranges unchanged.

    The optimizer checks the magnitude only of the values that it writes. A later step may update the
    skipped ranges and rely on `Slice.bounded`, so their magnitude is checked here when necessary.
    """
    edges = [0, *(edge for pair in used for edge in pair), update.weights.size]
    skipped = [(a, b) for a, b in zip(edges[::2], edges[1::2], strict=True) if a < b]
    ops: list[Op] = [copy_op(update.weights[a:b], update.out[a:b]) for a, b in skipped]
    if skipped and (not slice_.bounded or update.step % BOUND_CHECK_INTERVAL == 0):
        arrays = (update.weights, *update.state)
        ops.append(CheckBounded([array[a:b] for array in arrays for a, b in skipped]))
    return ops


def _subrange(update: Update, start: int, stop: int, missed: int = 0) -> Update:
    """Return ``update`` restricted to the elements ``start:stop``, which have ``missed`` updates."""
    return Update(  # `replace` would take twice as long, and a slice may have thousands of tensors
        update.weights[start:stop],
        update.out[start:stop],
        tuple([array[start:stop] for array in update.state]),
        update.gradient[start:stop],
        update.scale,
        update.rate,
        max(update.step - missed, 1),
        update.bounded,
        update.momentum,
        None if update.addend is None else update.addend[start:stop],
    )
