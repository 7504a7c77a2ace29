"""Plans the operations that compute new weights: a scheduled optimizer step, or a weighted mean."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace

from paramserver.base.arrays import Doubles, Floats
from paramserver.shard.jobs import Average, Copy, Op, Updates
from paramserver.shard.slice import Slice
from paramserver.shard.table import SUBTRACT, ShardTable
from paramserver_kernels.engine.magnitude import BOUND
from paramserver_kernels.optimizer import Update


@dataclass(slots=True)
class Change:
    """A planned update of one slice.

    Attributes:
        slice: The slice.
        gradient: The pushed gradient, or the sum of a BSP step's microbatches.
        scale: Multiplier for the gradient.
        norm: An upper bound on the gradient's Euclidean norm, or None if unknown.
        out: The buffer for the new weights.
        addend: Added to ``gradient`` by the optimizer; ``norm`` bounds both and their sum.
        clip: A further multiplier for the gradient of the trainable weights.
        learning_rate: If given, it replaces the scheduled rate.
    """

    slice: Slice
    gradient: Floats | Doubles
    scale: float
    norm: float | None
    out: Floats
    addend: Floats | Doubles | None = None
    clip: float = 1.0
    learning_rate: float | None = None


def update_ops(table: ShardTable, changes: Iterable[Change]) -> list[Op]:
    """Return the operations that compute the new weights of all changed slices.

    The optimizer state is zeroed first wherever the schedule restarts.
    """
    if table.spec.combine == "mean":
        return [Average(c.gradient, c.slice.sums.examples, c.out) for c in changes]
    optimizer = table.spec.optimizer
    has_state = table.spec.state != 0
    ops: list[Op] = []
    subtracted: list[Update] = []
    updated: list[Update] = []
    zeroed: list[Floats] = []
    measured = False
    last_n, rate, momentum, step = -1, 0.0, 0.0, 0
    for change in changes:
        slice_, norm, current = change.slice, change.norm, change.slice.current
        assert current is not None
        if slice_.n != last_n:
            last_n = slice_.n
            rate, momentum, step = optimizer.hyperparameters_at(last_n)
        state = slice_.writable_state()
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
            momentum=momentum,
            addend=change.addend,
        )
        weights = table.trainable_size(slice_) if has_state else slice_.size
        if weights < slice_.size:
            rest = _subrange(update, weights, slice_.size)
            subtracted.append(replace(rest, state=(), scale=change.scale, rate=1.0, step=1))
            update = _subrange(update, 0, weights)
        phase = optimizer.phase_at(last_n) if optimizer.phases else None
        if weights and phase is not None and phase.trainable is not None:
            ops.append(Copy(update.weights, update.out))
            updated += [_subrange(update, *span) for span in table.trainable_ranges(slice_)]
        elif weights:
            updated.append(update)
    # The stateless operation goes first, so that its failure needs no rollback.
    if subtracted:
        ops.append(Updates(SUBTRACT, measured, subtracted))
    if updated:
        ops.append(Updates(table.optimizer, measured, updated, zeroed))
    return ops


def _subrange(update: Update, start: int, stop: int) -> Update:
    """Return ``update`` restricted to the elements ``start:stop``."""
    return replace(
        update,
        weights=update.weights[start:stop],
        out=update.out[start:stop],
        state=tuple(array[start:stop] for array in update.state),
        gradient=update.gradient[start:stop],
        addend=None if update.addend is None else update.addend[start:stop],
    )
