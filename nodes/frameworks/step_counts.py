"""Counts the steps in which each parameter had no gradient. This module does no I/O.

PyTorch's Adam keeps a step count for each parameter, and does not advance it in a step that leaves the
parameter unused. Here the counts are part of the table's non-trainable state, so they are replicated
and checkpointed with the weights.

A push can only add to that state, and a worker cannot know whether another worker uses a parameter in
the current step. A step's uses are therefore counted first, and evaluated during the next step. The
state is float32 [2, parameters]. Row 0 holds the number of steps that were skipped before the previous
step, and row 1 holds the number of microbatches that used the parameter in the previous step.

For example, the state (3, 0) means that a parameter has skipped 4 steps: 3 earlier steps and the
previous one. If two microbatches of the current step use it, each adds 1 to row 1, and the step's last
microbatch also adds 1 to row 0. The new state is (4, 2), which still means 4 skipped steps.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from paramserver.base import Floats


def skipped_steps(counts: Floats) -> npt.NDArray[np.int64]:
    """Return the number of steps so far in which each parameter was unused, shape [parameters]."""
    earlier, uses = np.rint(counts.reshape(2, -1)).astype(np.int64)
    return np.asarray(earlier + (uses == 0))


def set_skipped_steps(counts: Floats, skipped: npt.ArrayLike) -> None:
    """Overwrite ``counts`` so that `skipped_steps` returns ``skipped``."""
    rows = counts.reshape(2, -1)
    rows[0], rows[1] = skipped, 1


def count_changes(counts: Floats, used: npt.ArrayLike, *, last: bool) -> Floats:
    """Return the values that one microbatch adds to ``counts``.

    Args:
        counts: The state at the start of the step.
        used: Whether each parameter got a gradient in the microbatch, shape [parameters].
        last: True for exactly one microbatch of each step. That microbatch adds the previous step to
            row 0 if it was skipped, and removes the previous step's uses from row 1.
    """
    rows = counts.reshape(2, -1)
    changes = np.zeros_like(rows)
    changes[1] = used
    if last:
        changes[0] = skipped_steps(counts) - rows[0]
        changes[1] -= rows[1]
    return changes.reshape(-1)
