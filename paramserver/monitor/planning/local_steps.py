"""How many local steps to suggest for DiLoCo."""

from __future__ import annotations

ENOUGH_ROUNDS = 24
"""The outer optimizer's momentum needs dozens of rounds to pay off."""
LOCAL_STEPS = (10, 20, 30, 50, 75, 100, 150, 200, 300, 500)
"""The paper's range ends at 500 (Douillard et al. 2023)."""


def allowed_local_steps(minibatches: int, workers: int) -> list[int]:
    """Return the `LOCAL_STEPS` with which ``workers`` make enough rounds of a run's ``minibatches``."""
    return [steps for steps in LOCAL_STEPS if steps * workers * ENOUGH_ROUNDS <= minibatches]
