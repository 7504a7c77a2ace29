"""Input events of a run: requests from peers, and the scheduler's own observations.

Every event is a wire message, so it can be replicated and replayed.
"""

from __future__ import annotations

from paramserver.rpc import message
from paramserver.scheduler.messages import (
    AwaitPlan,
    AwaitSnapshot,
    AwaitStep,
    BestModelSaved,
    CheckpointDone,
    FetchEvalStats,
    Heartbeat,
    Leave,
    Report,
    ReportLink,
    RequestCheckpoint,
    RequestPull,
    ResumeRun,
    SetBatchSize,
    SetLearningRate,
    SetSafeguard,
    SetTurnedAway,
    SetWorkerEnabled,
    SolverStepDone,
    StopRun,
    TakeSnapshot,
)


@message(3500)
class Tick:
    """A periodic event that makes the run check the timeouts of its workers and its driver.

    ``starved`` is True while the leader gives the run no worker. The run does not fail for lack of
    workers during that time.

    ``shards_in_doubt`` is True unless all shards of the run have just responded to probes. A worker
    that makes no progress may then be waiting for a dead shard; see `BaseRun.has_stalled_worker`.
    """

    starved: bool = False
    shards_in_doubt: bool = False


@message(3501)
class Stalled:
    """The scheduler's own process was paused for `seconds`."""

    seconds: float


@message(3502)
class Disconnected:
    """A worker's connection closed."""

    worker: str
    incarnation: int


@message(3503)
class Suspected:
    """A worker's peer was removed from its chains because it is unreachable or shutting down."""

    worker: str
    incarnation: int


@message(3504)
class CutOff:
    """A worker cannot connect to ``shard``, a primary or a reducer that the scheduler reaches."""

    worker: str
    incarnation: int
    shard: str


@message(3505)
class RequestExpired:
    """A worker's long poll has timed out.

    The poll was a `RequestPull` if `pulls` is True, and otherwise a request for work.
    """

    worker: str
    incarnation: int
    pulls: bool


@message(3506)
class EvictionConfirmed:
    """Every primary now rejects pushes from an evicted worker.

    Attributes:
        highest: Highest push sequence number that any primary accepted from the worker, or -1.
    """

    worker: str
    incarnation: int
    highest: int


@message(3507)
class EvalStatsReceived:
    """A worker has sent the evaluation statistics of an assignment. Its report is the next event."""

    assignment: int
    stats: bytes


@message(3510)
class PlacementChanged:
    """The run's replicas or reducers have begun to move, or have arrived."""

    is_moving: bool


ControlRequest = (
    StopRun
    | TakeSnapshot
    | ResumeRun
    | BestModelSaved
    | RequestCheckpoint
    | CheckpointDone
    | SetSafeguard
    | SetBatchSize
    | SetLearningRate
    | SetWorkerEnabled
    | SolverStepDone
    | SetTurnedAway
)
"""The requests of a run's driver and operators, which are passed to the run unchanged."""

WorkerRequest = Report | Heartbeat | RequestPull | Leave
"""The requests of workers. Each names the incarnation that sent it."""

Observation = (
    Tick
    | Stalled
    | Disconnected
    | Suspected
    | CutOff
    | PlacementChanged
    | RequestExpired
    | EvictionConfirmed
    | EvalStatsReceived
)
"""The events that the scheduler's service creates itself."""

Event = WorkerRequest | ReportLink | ControlRequest | Observation

Query = AwaitPlan | AwaitSnapshot | AwaitStep | FetchEvalStats
"""The requests that only read the state of one kind of run. They are not events."""
