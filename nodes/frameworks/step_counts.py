"""Counts the steps in which each parameter had no gradient. No I/O.

PyTorch's Adam keeps a step count per parameter, which an unused parameter does not advance. Here the
counts are part of the table's non-trainable state, so they are replicated and checkpointed with the
weights. Pushes can only add to that state, and no worker knows whether another used a parameter in
the open step. So the state is float32 [2, parameters]: the skipped steps before the previous one,
and the number of microbatches that used the parameter in the previous one.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from paramserver.base.arrays import Floats


def skipped_steps(counts: Floats) -> npt.NDArray[np.int64]:
    """Return the number of steps so far in which each parameter was unused, shape [parameters]."""
    earlier, uses = np.rint(counts.reshape(2, -1)).astype(np.int64)
    return np.asarray(earlier + (uses == 0))


def set_skipped_steps(counts: Floats, skipped: npt.ArrayLike) -> None:
    """Overwrite ``counts`` so that `skipped_steps` returns ``skipped``."""
    rows = counts.reshape(2, -1)
    rows[0], rows[1] = skipped, 1


def count_changes(counts: Floats, used: npt.ArrayLike, *, last: bool) -> Floats:
    """Return what one microbatch adds to ``counts``.

    Args:
        counts: The state at the start of the step.
        used: Whether each parameter got a gradient in the microbatch, shape [parameters].
        last: True for one microbatch of each step, which folds in the previous step.
    """
    rows = counts.reshape(2, -1)
    changes = np.zeros_like(rows)
    changes[1] = used
    if last:
        changes[0] = skipped_steps(counts) - rows[0]
        changes[1] -= rows[1]
    return changes.reshape(-1)
