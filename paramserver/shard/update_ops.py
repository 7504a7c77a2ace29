"""The steps to the next weights of slices: by an optimizer and its schedule, or as a mean."""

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
    """A change of a slice: its gradient, the gradient's factor, and where the next weights go.

    ``norm`` is no less than the Euclidean norm of the gradient; None if that is unknown.
    """

    slice: Slice
    gradient: Floats | Doubles
    scale: float
    norm: float | None
    out: Floats


def update_ops(table: ShardTable, changes: Iterable[Change]) -> list[Op]:
    """Return the steps that compute the next weights of slices, all or none.

    Where the schedule begins anew, the optimizer's state is set to zero first.
    """
    if table.spec.combine == "mean":
        return [
            Average(change.gradient, change.slice.microbatches.examples, change.out)
            for change in changes
        ]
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
            scale=change.scale,
            rate=rate,
            step=step,
            bounded=slice_.bounded and (norm is None or norm < BOUND),
            momentum=momentum,
        )
        weights = table.trainable_size(slice_) if has_state else slice_.size
        if weights < slice_.size:
            rest = _subrange(update, weights, slice_.size)
            subtracted.append(replace(rest, state=(), rate=1.0, step=1))
            update = _subrange(update, 0, weights)
        phase = optimizer.phase_at(last_n) if optimizer.phases else None
        if weights and phase is not None and phase.trainable is not None:
            ops.append(Copy(update.weights, update.out))
            start = table.bounds[slice_.index]
            for first, last in phase.trainable:
                first, last = max(first - start, 0), min(last - start, weights)
                if first < last:
                    updated.append(_subrange(update, first, last))
        elif weights:
            updated.append(update)
    # What changes no state comes first: nothing has to be taken back if it fails.
    if subtracted:
        ops.append(Updates(SUBTRACT, measured, subtracted))
    if updated:
        ops.append(Updates(table.optimizer, measured, updated, zeroed))
    return ops


def _subrange(update: Update, start: int, stop: int) -> Update:
    """Return the update of some of its elements alone."""
    return replace(
        update,
        weights=update.weights[start:stop],
        out=update.out[start:stop],
        state=tuple(array[start:stop] for array in update.state),
        gradient=update.gradient[start:stop],
    )
