"""The work that the scheduler assigns, and the permission to pull weights for it."""

from __future__ import annotations

from typing import NamedTuple

from paramserver.config import Window
from paramserver.rpc import RequestMessage, message
from paramserver.scheduler.messages.speeds import LinkSpeed


@message(3001)
class InitWeights:
    """Task: create the initial weights from `seed` and upload them to the shards."""

    seed: int


class AssignedWindow(NamedTuple):
    """The microbatches that one worker computes in a window of consecutive BSP steps.

    `ranges` has `[start, stop)` ranges of microbatch indices, which apply to every step.
    """

    window: Window
    ranges: list[tuple[int, int]]


@message(3002)
class StepPlan:
    """BSP task: a worker's microbatches in all open steps. It replaces the previous plan.

    Attributes:
        revision: Increases whenever this worker's part changes.
        first: The first step that the scheduler has not closed.
        windows: The windows in which the worker has microbatches, in order.
        report_interval: Seconds between the worker's reports while it trains.
        link: The slowest link between the hosts of the workers in use, if it has been measured.
    """

    revision: int
    first: int
    windows: list[AssignedWindow]
    report_interval: float
    link: LinkSpeed | None = None


@message(3003)
class Calibrate:
    """A BSP task that measures a worker's speed.

    The worker computes the first microbatch of `window`, discards the gradient, and reports how long it
    took. If it `is_spare`, it uses the weights that it has, because a pull could delay the steps.
    """

    window: Window
    is_spare: bool = False


@message(3004)
class TrainRange:
    """SSP or ASP task: push the gradients of positions `[start, stop)` of an epoch.

    Attributes:
        batch_size: Examples per push.
        step: The worker's step as counted by the scheduler.
        learning_rate: The rate that an operator has set, or None to follow the schedule.
        workers: The number of workers that push gradients.
    """

    assignment: int
    epoch: int
    start: int
    stop: int
    batch_size: int
    step: int
    learning_rate: float | None = None
    workers: int = 1


@message(3005)
class Evaluate:
    """Task: evaluate examples `[start, stop)` of a split, which are one or more `evaluation_ranges`.

    Attributes:
        step: In BSP, use the weights at the start of this step. None means the current weights,
            which do not change during the pass.
        split: "validation" or "test".
        pass_id: Identifies the pass. All ranges of a pass use the same weights.
    """

    assignment: int
    start: int
    stop: int
    step: int | None
    split: str
    pass_id: int


@message(3006)
class Finished:
    """The run has ended, with `status` "done", "stopped" or "failed"."""

    status: str
    error: str | None


class AssignedRange(NamedTuple):
    """A range of examples that is assigned to a worker: the positions `[start, stop)` of an epoch.

    `assignment` is the number by which the worker's reports refer to the range.
    """

    assignment: int
    epoch: int
    start: int
    stop: int


@message(3007)
class DeltaPlan:
    """The task of an SSP or ASP worker that pushes deltas, and the reply to its `DeltaProgress`.

    Attributes:
        ranges: The worker's assignments that it did not know yet, in order.
        drained: True if it gets no further assignment for now, so it must push all its changes.
        batch_size: The examples in a minibatch, which the ``workers`` share.
        workers: The number of workers that train.
        rank: This worker's position among them, which selects its share and its first fragment.
        max_steps: The most local steps in one cycle through the fragments.
        step: The worker's cycles as counted by the scheduler, which SSP's bound applies to.
        schedule_offset: What to add to `TableRunSpec.minibatch_at` for the position in the schedule.
        learning_rate: The rate that an operator has set, or None to follow the schedule.
    """

    ranges: list[AssignedRange]
    drained: bool
    batch_size: int
    workers: int
    rank: int
    max_steps: int
    step: int
    schedule_offset: int
    learning_rate: float | None


Work = InitWeights | StepPlan | Calibrate | TrainRange | DeltaPlan | Evaluate | Finished


@message(3013)
class PullPermit:
    """Reply to `RequestPull`.

    Attributes:
        ready: Whether the worker may pull. If False, it must poll again.
        min_step: Step of the slowest worker that holds an assignment.
        chain_version: The worker must know at least this chain version of the table to pull.
    """

    ready: bool
    min_step: int
    chain_version: int = 0


@message(3014)
class RequestPull(RequestMessage[PullPermit]):
    """Wait until the SSP staleness bound permits a worker to pull for `step`."""

    run: str
    worker: str
    incarnation: int
    step: int
