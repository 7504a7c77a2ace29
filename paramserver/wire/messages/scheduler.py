"""Messages between workers, drivers and the scheduler of a run. Kinds 96 to 127."""

from __future__ import annotations

from dataclasses import field
from typing import Annotated, NamedTuple

from pydantic import Field, SkipValidation

from paramserver.spec.run import Sums
from paramserver.wire.messages.run_document import RunDocument, Validation
from paramserver.wire.registry import RequestMessage, message

Increment = Annotated[int, Field(ge=0, le=1 << 40)]
"""A count that a worker reports, bounded so that the run's totals stay valid."""


@message(98)
class Ack:
    """The report was noted; there is no work within the time a request may wait: ask again.

    ``lease_revoked`` is True if the worker's lease was ended before its last example.
    """

    lease_revoked: bool = False


@message(99)
class InitWeights:
    """Work: make the initial weights from the seed and set them."""

    seed: int


class MicrobatchSpan(NamedTuple):
    """A microbatch of a step: positions ``[start, stop)`` of the epoch's permutation."""

    microbatch: int
    start: int
    stop: int


@message(100)
class Microbatches:
    """Work of bsp: compute microbatches of a step from its weights.

    ``examples`` are those of all microbatches of the step. In local training each microbatch takes so many
    ``steps``: fewer in the last step of an epoch, so that they are of the same size.
    """

    step: int
    epoch: int
    microbatches: list[MicrobatchSpan]
    examples: int
    local_steps: int = 1


@message(101)
class TrainRange:
    """Work of ssp and asp: positions ``[start, stop)`` of the epoch's permutation.

    ``step`` is the worker's own step as the scheduler counts it.
    """

    lease: int
    epoch: int
    start: int
    stop: int
    batch_size: int
    step: int


@message(102)
class Evaluate:
    """Work: evaluate examples ``[start, stop)`` of a split ("validation" or "test").

    In bsp the weights are those at the beginning of ``step``, else the present ones, which stand
    still. All ranges of one pass, which has a ``number`` of its own, use the same weights.
    """

    lease: int
    start: int
    stop: int
    step: int | None
    split: str
    pass_id: int


@message(103)
class Finished:
    """There is no more work in this run: ``status`` is done, stopped or failed."""

    status: str
    error: str | None


Work = InitWeights | Microbatches | TrainRange | Evaluate | Finished


class MicrobatchDone(NamedTuple):
    """What a worker found on a microbatch of a step (bsp)."""

    step: int
    microbatch: int
    examples: int
    sums: Sums


class RangeDone(NamedTuple):
    """What a worker found on a minibatch of its lease (ssp, asp), which ``reached`` this position."""

    lease: int
    position: int
    examples: int
    sums: Sums


class RangeEvaluated(NamedTuple):
    """What a worker found on the examples that it evaluated under a lease."""

    lease: int
    examples: int
    sums: Sums


class PushCounts(NamedTuple):
    """Logical pushes by their outcome."""

    applied: Increment = 0
    duplicate: Increment = 0
    refused: Increment = 0


class VersionStaleness(NamedTuple):
    """The sum of version staleness over this number of slices."""

    total: Increment = 0
    slices: Increment = 0


@message(96)
class Report(RequestMessage[Ack | InitWeights | Microbatches | TrainRange | Evaluate | Finished]):
    """What a worker did since its last report; ``wants_work`` asks for work.

    Reports of a worker are
    numbered from 1; a report sent twice under one number counts once. Body: what was measured on the
    test examples of ``evaluated``, which is one range then; only learners read it.

    ``repeated`` counts examples that were computed anew though their push may have reached some
    primaries before it was given up. ``fatal_error`` says why the worker cannot work on this run at all,
    ``non_finite_error`` why its last result was not finite, ``transient_error`` why its last attempt at its work
    failed, as when a shard does not answer. Devices of one ``kind`` compute the same bits. ``chain_version`` is
    the newest chain version of the table that the worker knew: before it pushed the first of ``microbatches``,
    or after the last of ``ranges`` was applied.
    """

    run: str
    worker: str
    incarnation: int
    device: str
    data: str
    wants_work: bool
    number: int
    initialized: bool = False
    microbatches: list[MicrobatchDone] = field(default_factory=list)
    ranges: list[RangeDone] = field(default_factory=list)
    evaluated: list[RangeEvaluated] = field(default_factory=list)
    pushes: PushCounts = PushCounts()
    versions: VersionStaleness = VersionStaleness()
    repeated: Increment = 0
    non_finite_error: str | None = None
    fatal_error: str | None = None
    transient_error: str | None = None
    kind: str = ""
    chain_version: int = 0


@message(97)
class Heartbeat(RequestMessage[Ack]):
    """Shows that a worker is alive, also while it computes or prepares.

    Attributes:
        preparing: What a worker that has not joined the run yet is doing, such as "loading data".
    """

    run: str
    worker: str
    incarnation: int
    preparing: str | None = None


@message(105)
class PullPermit:
    """Answer to `RequestPull`; ``min_step`` is the smallest active step; not ``ready``: ask again.

    The worker may pull once it knows a map in which the table has this chain version, or a newer one.
    """

    ready: bool
    min_step: int
    chain_version: int = 0


@message(104)
class RequestPull(RequestMessage[PullPermit]):
    """Ask if a worker may pull for iteration ``step`` (ssp)."""

    run: str
    worker: str
    incarnation: int
    step: int


@message(107)
class RunStatus:
    """A run's state for people: see `paramserver.scheduler.report.describe`."""

    serial: int
    state: Annotated[RunDocument, SkipValidation]
    driver_silent: bool = False
    """True if the driver has not polled the scheduler for the run's ``recovery_timeout``."""


@message(106)
class WatchRun(RequestMessage[RunStatus]):
    """Ask for a run's snapshot once its serial is beyond ``after`` (or the wait allowed is over)."""

    run: str
    after: int


class BestWeights(NamedTuple):
    """Weights that a validation found best: those at the beginning of ``step``, or the present ones.

    ``number`` is that of the validation's pass.
    """

    pass_id: int
    step: int | None
    validation: Validation


@message(122)
class Directive:
    """What a run's driver has to do now.

    ``begin``: bring the weights or the checkpoint with which this ``attempt`` begins, if there are any.
    ``keep``: write these weights, and say so by `BestModelSaved`; the run waits for it. ``checkpoint`` is the
    number of the next one, to be written if it is ``asked`` for or due; None: not now. ``over``: fetch
    the result. ``state`` is the run's state for people, as in `RunStatus`.
    """

    serial: int
    attempt: int
    initializing: bool
    save_best: BestWeights | None
    checkpoint: int | None
    checkpoint_requested: bool
    finished: bool
    state: Annotated[RunDocument, SkipValidation]


@message(121)
class AwaitDirective(RequestMessage[Directive]):
    """Ask for the directive of a run's driver once the run's serial is beyond ``after``."""

    run: str
    after: int


@message(108)
class StopRun(RequestMessage[Ack]):
    """End a run in good order: no more work is leased, work under way is finished."""

    run: str
    reason: str


@message(110)
class SnapshotAt:
    """Answer to `TakeSnapshot` and `AwaitSnapshot`: see `paramserver.scheduler.run.Run.progress`.

    The weights at the beginning of ``step`` belong to the state. Outside bsp ``step`` is None, and
    the present weights do, of primaries under chain version ``chain_version`` or a newer one. Without a
    ``state`` the step has not come yet: ask for it by `AwaitSnapshot`. ``over`` is True if it will
    not, because training ended, the workers are gone, or it has passed.
    """

    step: int | None
    state: dict[str, object] | None
    unavailable: bool = False
    chain_version: int = 0


@message(124)
class StepLoss:
    """Answer to `AwaitStep`: the sums over a step's examples; None: it has not closed yet.

    If the run ``stops``, its driver has to end it with the best weights. A run that is over has none of
    the examples of a step that was open.
    """

    examples: int | None
    loss: float
    stopping: bool


@message(123)
class AwaitStep(RequestMessage[StepLoss]):
    """Ask what workers found with the weights of ``step``, once they all have (runs with a solver)."""

    run: str
    step: int


@message(125)
class SolverStepDone(RequestMessage[Ack]):
    """The weights of ``step`` are in place: train on with them, or end the run if it is ``over``.

    The minibatch stays until the solver ``next_minibatch`` on to the next one.
    """

    run: str
    step: int
    next_minibatch: bool
    finished: bool


@message(109)
class TakeSnapshot(RequestMessage[SnapshotAt]):
    """Ask for the run's state for a checkpoint: in bsp as of ``ahead`` steps from now, else now.

    Without workers it is now in bsp too. ``closed`` names a step that all shards have closed.
    """

    run: str
    ahead: int
    closed: int | None = None


@message(111)
class AwaitSnapshot(RequestMessage[SnapshotAt]):
    """Ask for the state as of ``step``, once it has come."""

    run: str
    step: int


@message(112)
class ResumeRun(RequestMessage[Ack]):
    """Let a resumed run begin: its weights are in place, ``updates`` of them; its state is this."""

    run: str
    state: dict[str, object]
    updates: int


@message(114)
class CheckpointRequested:
    """Answer to `RequestCheckpoint`: the snapshot's ``checkpoint`` will have this number or a later."""

    number: int


@message(113)
class RequestCheckpoint(RequestMessage[CheckpointRequested]):
    """Ask the run's driver, through the scheduler, for a checkpoint."""

    run: str


@message(115)
class CheckpointDone(RequestMessage[Ack]):
    """Tell that checkpoint ``number`` was written to ``folder``, or why not."""

    run: str
    number: int
    directory: str | None
    error: str | None


@message(116)
class SetBatchSize(RequestMessage[Ack]):
    """Change the minibatch of a run under way, from the next step (bsp) or lease on."""

    run: str
    batch_size: int


@message(117)
class Leave(RequestMessage[Ack]):
    """A worker leaves in good order: it has reported all it did, and takes no more work."""

    run: str
    worker: str
    incarnation: int


@message(118)
class BestModelSaved(RequestMessage[Ack]):
    """The driver has kept the weights that validation pass ``number`` found best."""

    run: str
    pass_id: int


@message(120)
class EvalStatsChunk:
    """Answer to `FetchEvalStats`: the next bytes of ``size``; 0 if that range was not measured."""

    size: int
    chunk: bytes


@message(119)
class FetchEvalStats(RequestMessage[EvalStatsChunk]):
    """Ask what was measured on the range of test examples from ``start``, beginning at a byte of it."""

    run: str
    start: int
    offset: int
