"""The state machine that decides which BSP step a worker takes next. No I/O.

To keep replication off the critical path, a primary may send an *early reply*: it returns the weights
of the next step as soon as it has applied a step, before its backups have that step. If the primary
fails just then, the backup that replaces it is one step behind, and the step has been undone on its
slices. The workers repair this, because no other peer has the lost gradients.

The invariant is that a worker never stops working while a step that had an early reply may still be
uncommitted. Otherwise some slices could lack that step forever, and the run would hang. A push
therefore asks for an early reply only if the worker is going to push the next step too. That next push
either confirms the step, or `StepMachine.advance` sends the worker back to repeat it.

For example, a table has slice 0 on shard A with backup B, and slice 1 on shard C. A worker pushes step
7, and both primaries reply early, with the weights of step 8 and the news that the steps before 7 are
committed. A crashes before B has received step 7. The worker computes step 8 and pushes it to B, which
is still at step 7 and raises `StepNotOpen`. The worker pulls the weights of step 7, which C has
retained, computes the same gradient again, and pushes it. B applies it, and C acknowledges it as a
duplicate. Both slices are now at step 8, with the weights that they would have had without the crash.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import NamedTuple

from paramserver.config import Window
from paramserver.scheduler.messages import StepPlan

Ranges = tuple[tuple[int, int], ...]
"""Ranges ``(start, stop)`` of the microbatches of a step."""


class Share(NamedTuple):
    """A worker's microbatches in each step of a window, which ends before the step ``end``."""

    window: Window
    ranges: Ranges
    end: int

    @property
    def is_whole(self) -> bool:
        """True if this worker computes all microbatches of each step in the window."""
        return sum([stop - start for start, stop in self.ranges]) == self.window.microbatches


class StepState(Enum):
    """What a worker is doing for its current step."""

    COMPUTING = auto()
    PULLING = auto()
    PUSHING = auto()


class StepEvent(Enum):
    """How a worker's last action has ended."""

    READY = auto()
    """The worker has started, pulled weights, ended a burst, or been interrupted."""
    PUSHED = auto()
    """Every slice has applied the step."""
    PUSH_REJECTED = auto()
    """A primary has not reached the step."""
    PULL_FAILED = auto()
    """The step's weights did not come in time, or a chain changed after an early reply."""


class StepMachine:
    """A worker's position in its `StepPlan`.

    Args:
        uses_solver: True if the run has a solver. A solver needs the loss of a step even if the shards
            have committed its gradient, and its steps have no early replies.

    Attributes:
        plan: The newest plan.
        step: The step that the worker is working on or waiting for.
        committed: All steps before this one are known to be committed on every slice.
    """

    def __init__(self, *, uses_solver: bool) -> None:
        self.plan = StepPlan(0, 0, [], 0.0)
        self.step = self.committed = 0
        self._uses_solver = uses_solver
        self._shares: list[Share] = []
        self._state = StepState.COMPUTING
        self._begun: Ranges = ()  # the microbatches that `advance` has last returned
        self._last_early = -1  # the last step whose push asked for an early reply
        self._provisional = -1, 0  # the step after an early reply, and the push's chain version
        self._leaving = False

    def __repr__(self) -> str:
        return f"<StepMachine {self._state.name} step {self.step}, {self.committed} committed>"

    # The rules

    def advance(self, event: StepEvent) -> Share | None:
        """Choose the `step` to work on after ``event``.

        The worker goes back to `floor` whenever a failover may have undone a step that had an early
        reply, and no further push would reveal that:

        - A primary has rejected the push, so it is behind.
        - The pull has failed. If the previous step was undone, these weights never come.
        - The next push is called off, because the plan has changed or the worker is leaving.

        Returns:
            The worker's share of that step. None if the plan has no further step, or if the worker is
            ready to leave.
        """
        self._state = StepState.COMPUTING
        floor = self.floor
        if event is StepEvent.PUSHED and self.ranges(self.step) in (self._begun, ()):
            self.step += 1
        is_called_off = self._leaving or not self.ranges(self.step)
        is_in_doubt = event is StepEvent.PULL_FAILED or is_called_off
        if event is StepEvent.PUSH_REJECTED or (is_in_doubt and not self._uses_solver):
            self.step = floor
        self.step = max(self.step, floor)
        for share in self._shares:
            if self.step < share.end:
                self.step = max(self.step, share.window.step)
                self._begun = share.ranges
                return None if self._leaving and self.step > self._last_early else share
        return None

    def begin_push(self, chain_version: int) -> bool:
        """Record that the current step's push begins, at the table's ``chain_version``.

        Returns True if the shards may reply early, before the step is committed. That is allowed only
        if this worker also takes part in the next step, where it would notice that a failover has
        undone this one.
        """
        self._state = StepState.PUSHING
        early = bool(self.ranges(self.step + 1)) and not self._leaving
        if early:
            self._last_early = max(self._last_early, self.step)
            self._provisional = self.step + 1, chain_version
        return early

    def begin_pull(self) -> int | None:
        """Record a pull of the step's weights.

        Returns:
            If the previous step may still be undone, the chain version at which it was pushed. The pull
            must fail as soon as the table has another. Otherwise None.
        """
        self._state = StepState.PULLING
        step, chain_version = self._provisional
        self._provisional = (-1, 0)
        return chain_version if step == self.step > self.committed else None

    # Other events

    def start(self, plan: StepPlan) -> None:
        """Begin at the first open step of ``plan``."""
        self._adopt(plan)
        self.step = self.floor

    def update_plan(self, plan: StepPlan) -> bool:
        """Adopt a newer plan; return True if the worker must stop waiting for the shards."""
        before = self.ranges(self.step)
        known = {share.window for share in self._shares}
        self._adopt(plan)
        has_changed = self.ranges(self.step) != before
        if self._state is StepState.PUSHING:
            return has_changed
        has_earlier = any(w.step < self.step and w not in known for w, _ in plan.windows)
        if self._state is StepState.PULLING and (has_changed or has_earlier):
            self.step = self.floor  # the step that it waits for may now need its work first
            return True
        return False

    def leave(self) -> bool:
        """Take no new step; return True if the worker must stop waiting for the shards."""
        self._leaving = True
        return self._state is StepState.PULLING

    def record_committed(self, committed: int) -> None:
        """Record that every slice has committed the steps before ``committed``."""
        self.committed = max(self.committed, committed)

    def _adopt(self, plan: StepPlan) -> None:
        self.plan = plan
        self._shares = [Share(window, tuple(ranges), window.end) for window, ranges in plan.windows]

    # Queries

    @property
    def floor(self) -> int:
        """The first step that this worker may still have to compute."""
        return self.plan.first if self._uses_solver else max(self.plan.first, self.committed)

    def ranges(self, step: int) -> Ranges:
        """Return this worker's microbatches in ``step``."""
        for window, ranges, end in self._shares:
            if window.step <= step < end:
                return ranges
        return ()

    def share(self, step: int) -> Share:
        """Return this worker's `Share` of the window of ``step``, in which it must take part."""
        return next(share for share in self._shares if step < share.end)

    def lone_shares(self) -> list[Share]:
        """Return the shares of the upcoming steps that this worker computes alone, for a burst.

        They begin at the current step, and end before the first step that needs another worker.
        """
        shares = list[Share]()
        step = self.step
        for share in self._shares:
            if share.end <= step:
                continue
            if self._leaving or share.window.step > step or not share.is_whole:
                break
            shares.append(share)
            step = share.end
        return shares
