"""The SSP staleness bound: how far a worker may run ahead of the slowest worker."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Iterable
from dataclasses import dataclass, field

from paramserver.base import PeerId
from paramserver.scheduler.state.serialization import Peer


@dataclass
class StalenessBound:
    """Tracks the steps of workers that hold an assignment, and blocks pulls that run too far ahead.

    A worker may pull for `step` once every worker with an assignment has reached `step - staleness`
    (Ho et al. 2013, "More Effective Distributed ML via a Stale Synchronous Parallel Parameter
    Server").

    A worker's step advances only when it reports a committed push. So the weights that a worker pulls
    for step `s` contain every push that the workers with an assignment made before step `s -
    staleness`. Without the bound, a fast worker's gradients could be based on weights that lack
    arbitrarily many updates of a slow worker. Workers without an assignment are left out, because they
    will not advance and would block the others forever.

    A worker that pushes deltas advances with each cycle through the fragments of the model. Its pulls
    for step `s` are those of the cycle that follows, and it takes only the local steps for one more
    fragment while it waits.

    For example, let `staleness` be 2, with w1 at step 5 and w2 at step 7. Then w2 may pull for step 7,
    because 5 >= 7 - 2. Its pull for step 8 waits until w1 has reported a push and so reached step 6, or
    until w1 finishes its assignment or is evicted.

    Attributes:
        staleness: The bound, in steps.
        floor: Step at which a joining worker starts: `min_step`, or its last value if no worker
            holds an assignment.
        chain_version: Newest chain version under which a counted push was applied. A primary that
            was deposed earlier may lack that push, so no worker may pull with an older cluster map.
        steps: Sorted steps of the workers that have an assignment.
        waiting: Blocked workers, with the step that each wants to pull for.
        checked_at: Value of `min_step` when `release` last scanned the blocked workers.
    """

    staleness: int
    floor: int = 0
    chain_version: int = 0
    steps: list[int] = field(default_factory=list)
    waiting: dict[Peer, int] = field(default_factory=dict)
    checked_at: int | None = None

    @property
    def min_step(self) -> int | None:
        """Step of the slowest worker that has an assignment, or None if none has."""
        return self.steps[0] if self.steps else None

    def enter(self, step: int) -> None:
        """Record that a worker at `step` acquired an assignment."""
        insort(self.steps, step)
        self.floor = self.steps[0]

    def leave(self, step: int) -> None:
        """Record that a worker at `step` released its assignment."""
        del self.steps[bisect_left(self.steps, step)]
        if self.steps:
            self.floor = self.steps[0]

    def advance(self, step: int, count: int = 1) -> None:
        """Record that a worker advanced from `step` to `step + count`."""
        self.leave(step)
        self.enter(step + count)

    def only_one_before(self, step: int) -> bool:
        """Return True if exactly one of several workers with assignments has not reached `step`."""
        return len(self.steps) > 1 and self.steps[0] < step <= self.steps[1]

    def admits(self, step: int) -> bool:
        """Return True if a worker may start `step` without getting too far ahead of the slowest."""
        return not self.steps or self.steps[0] >= step - self.staleness

    def release(self) -> Iterable[tuple[PeerId, int]]:
        """Return the waiting workers that may continue now, each with the step that it waited for.

        These workers are no longer too far ahead of the slowest worker, and are removed from `waiting`.
        """
        if not self.waiting or self.min_step == self.checked_at:
            return ()
        self.checked_at = self.min_step
        released = [(peer, step) for peer, step in self.waiting.items() if self.admits(step)]
        for peer, _ in released:
            del self.waiting[peer]
        return released
