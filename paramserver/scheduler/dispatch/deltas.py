"""Sizes the assignments of workers that push deltas, so that none holds up a barrier. No I/O.

A *barrier* is a point that all workers must reach before any goes on: a validation, a new stage of
pretraining, or the end of the run. An assignment lasts `ASSIGNMENT_SECONDS` or `ASSIGNMENT_STEPS`,
whichever is longer, but at most half of the time that the workers need to reach the barrier together.
Assignments therefore shrink toward it, as in guided self-scheduling (Polychronopoulos and Kuck 1987). A
slow worker gets no step that it would finish after the barrier.

For example, three workers need 10 ms for a step, and a fourth needs 200 ms. With 45 steps left, they
reach the barrier in 148 ms. A fast worker then gets 7 steps, and the slow one gets none.
"""

from __future__ import annotations

from collections.abc import Sequence

ASSIGNMENT_SECONDS = 0.25
"""A worker holds its next assignment in advance, so this covers a round trip to the scheduler."""
ASSIGNMENT_STEPS = 8
"""On a busy link, that round trip queues behind exchanges, which last about two steps each."""
SLOW_FACTOR = 1.5
"""A worker counts as slow if a step takes it this many times as long as the fastest worker."""


def size_assignment(own: float, others: Sequence[float], queued: float, unassigned: float) -> int:
    """Return the number of local steps in a worker's next assignment, or 0 to withhold it.

    The fastest worker always gets one, so the barrier is always reached.

    Args:
        own: The seconds of the worker's step.
        others: The same for the other workers.
        queued: The steps that the worker has yet to take for its present assignments.
        unassigned: The steps before the barrier that no worker has yet.
    """
    everyone = [own, *others]
    until_barrier = (unassigned + queued) / sum(1 / seconds for seconds in everyone)
    is_slow = own > SLOW_FACTOR * min(everyone)
    if is_slow and (queued + 1) * own > until_barrier:
        return 0
    steps = max(ASSIGNMENT_SECONDS / own, ASSIGNMENT_STEPS)
    return max(int(min(steps, until_barrier / 2 / own) if others else steps), 1)
