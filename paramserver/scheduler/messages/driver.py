"""What the scheduler and the driver exchange about checkpoints and solvers."""

from __future__ import annotations

from typing import Annotated, NamedTuple

from pydantic import SkipValidation

from paramserver.rpc import RequestMessage, message
from paramserver.scheduler.messages.common import Ack
from paramserver.scheduler.messages.scripts import ReasonsByWorker
from paramserver.scheduler.run_document import RunDocument, Validation


class BestWeights(NamedTuple):
    """Identifies the weights with the best validation result so far.

    Attributes:
        pass_id: The validation pass.
        step: In BSP, the weights at the start of this step. None means the current weights.
        validation: The validation result.
        chain_version: See `SnapshotAt.chain_version`.
    """

    pass_id: int
    step: int | None
    validation: Validation
    chain_version: int


class LoneHost(NamedTuple):
    """Asks the driver to protect the checkpoints of a run that trains, or will, only on ``host``.

    Each request has a new ``number``, which the driver's `SetSafeguard` repeats.
    """

    number: int
    host: str


@message(3017)
class Directive:
    """Reply to `AwaitDirective`: the actions that a run needs from its driver.

    Attributes:
        revision: The run's change counter.
        attempt: The run's current attempt.
        initializing: True if the driver must upload the checkpoint or initial weights for this attempt,
            if there are any.
        save_best: If set, the driver must save these weights as the best model and send
            `BestModelSaved`. Training waits until then.
        checkpoint: Number of the next checkpoint, or None if none can be taken now.
        checkpoint_requested: An operator requested a checkpoint.
        finished: The run has ended; fetch the result.
        state: The run's status document.
        lost: The attempt has lost its script's state, so the driver must start another.
        lone_host: If set, the driver must keep checkpoints on another machine, and send `SetSafeguard`.
    """

    revision: int
    attempt: int
    initializing: bool
    save_best: BestWeights | None
    checkpoint: int | None
    checkpoint_requested: bool
    finished: bool
    state: Annotated[RunDocument, SkipValidation]
    lost: bool = False
    lone_host: LoneHost | None = None


@message(3060)
class SetSafeguard(RequestMessage[Ack]):
    """The driver's answer to `Directive.lone_host`, which it sends again if that answer changes.

    Attributes:
        run: The run's name.
        number: The `LoneHost.number` of the question.
        place: Tells the user where the checkpoints are, if they would survive that host.
        obstacle: Otherwise, why the run must not depend on that host.
    """

    run: str
    number: int
    place: str | None
    obstacle: str | None


@message(3018)
class AwaitDirective(RequestMessage[Directive]):
    """Long-poll for the scheduler's instructions to the driver, until `revision` exceeds `after`."""

    run: str
    after: int


@message(3020)
class SnapshotAt:
    """Reply to `TakeSnapshot` and `AwaitSnapshot`: the scheduler's state for a checkpoint.

    Attributes:
        step: In BSP, the state matches the weights at the start of this step. None means that it
            matches the current weights.
        state: See `paramserver.scheduler.machine.progress.SavedProgress`. None if `step` has not been
            reached; use `AwaitSnapshot` to wait for it.
        unavailable: There will be no state for `step`: training ended, no workers are left, or the
            step has passed.
        chain_version: The driver may read the current weights only from primaries that have at least
            this chain version.
    """

    step: int | None
    state: dict[str, object] | None
    unavailable: bool = False
    chain_version: int = 0


@message(3021)
class StepLoss:
    """Reply to `AwaitStep`.

    Attributes:
        examples: Number of examples in the step; None if the step is still open, and 0 if the run
            ended before the step closed.
        loss: Loss summed over those examples.
        stopping: The run is stopping, so the driver must end it with the best weights.
    """

    examples: int | None
    loss: float
    stopping: bool


@message(3022)
class AwaitStep(RequestMessage[StepLoss]):
    """Ask for the loss of `step`, which a solver such as L-BFGS needs to choose the next weights.

    The request is a long poll that completes once all microbatches of the step are reported.
    """

    run: str
    step: int


@message(3023)
class SolverStepDone(RequestMessage[Ack]):
    """The driver's solver has set the weights for `step`.

    Attributes:
        next_minibatch: Advance to the next minibatch instead of reusing the current one.
        finished: End training with these weights.
    """

    run: str
    step: int
    next_minibatch: bool
    finished: bool


@message(3024)
class TakeSnapshot(RequestMessage[SnapshotAt]):
    """Request the scheduler's state for a checkpoint.

    Attributes:
        ahead: In BSP with active workers, take the snapshot this many steps from now. Otherwise the
            snapshot is taken immediately.
        committed: The step that all slices have reached. The driver sends it if the workers died before
            they could report it.
    """

    run: str
    ahead: int
    committed: int | None = None


@message(3025)
class AwaitSnapshot(RequestMessage[SnapshotAt]):
    """Wait for the snapshot of the run's state at `step`, which `TakeSnapshot` has requested."""

    run: str
    step: int


@message(3026)
class ResumeRun(RequestMessage[Ack]):
    """Resume a run from checkpoint `state`; the shards hold weights with `updates` updates."""

    run: str
    state: dict[str, object]
    updates: int


@message(3029)
class CheckpointDone(RequestMessage[Ack]):
    """The driver wrote checkpoint `number` to `directory`, or failed with `error`."""

    run: str
    number: int
    directory: str | None
    error: str | None


@message(3034)
class BestModelSaved(RequestMessage[Ack]):
    """The driver has saved the best weights, found by validation pass `pass_id`.

    Attributes:
        in_progress: True if the driver is still downloading or writing them: keep waiting.
    """

    run: str
    pass_id: int
    in_progress: bool = False


@message(3035)
class EvalStatsChunk:
    """Reply to `FetchEvalStats`: the next `chunk` of the statistics, and their total `size`.

    The size is 0 if the scheduler has no statistics for the range.
    """

    size: int
    chunk: bytes


@message(3036)
class FetchEvalStats(RequestMessage[EvalStatsChunk]):
    """Fetch the evaluation statistics of the test range at `start`, from byte `offset`."""

    run: str
    start: int
    offset: int


@message(3039)
class SetTurnedAway(RequestMessage[Ack]):
    """Tell a script's scheduler why the driver has turned ``workers`` away, for its checkpoints."""

    run: str
    workers: ReasonsByWorker
