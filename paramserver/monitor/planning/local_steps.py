"""Chooses which numbers of local steps between synchronizations to suggest for a DiLoCo run."""

from __future__ import annotations

ENOUGH_ROUNDS = 24
"""The fewest rounds that a run should have. The outer optimizer's momentum needs dozens."""
LOCAL_STEPS = (10, 20, 30, 50, 75, 100, 150, 200, 300, 500)
"""The numbers of local steps to consider. Douillard et al. (2023) use up to 500."""


def allowed_local_steps(minibatches: int, workers: int) -> list[int]:
    """Return the values of ``train.local_steps`` that may be recommended for a DiLoCo run.

    These are the `LOCAL_STEPS` that give the run at least `ENOUGH_ROUNDS` rounds, if ``workers``
    workers share its ``minibatches`` minibatches.
    """
    return [steps for steps in LOCAL_STEPS if steps * workers * ENOUGH_ROUNDS <= minibatches]
