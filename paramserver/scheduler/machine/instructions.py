"""Outputs of a run's state machine: side effects for the scheduler service to execute."""

from __future__ import annotations

from typing import NamedTuple

from paramserver.base import PeerId
from paramserver.errors import Evicted, ParamserverError
from paramserver.scheduler.messages import (
    Ack,
    CheckpointRequested,
    DeltaPlan,
    EvalStatsChunk,
    PlanState,
    SnapshotAt,
    StepLoss,
    StepPlan,
    TrainRange,
    Work,
)

Answer = Ack | StepPlan | DeltaPlan | TrainRange | CheckpointRequested | SnapshotAt
"""The messages with which a run replies to a request that does not wait for a task."""


class QueryResult(NamedTuple):
    """The current reply to a query. Unless it `is_ready`, it is sent only when the long poll ends."""

    message: PlanState | SnapshotAt | StepLoss | EvalStatsChunk
    is_ready: bool = True


class Respond(NamedTuple):
    """Send `message` to the peer that sent the event."""

    message: Answer


class Reject(NamedTuple):
    """Send `error` to the peer that sent the event."""

    error: ParamserverError


class Assign(NamedTuple):
    """Complete a worker's pending request for work with a task."""

    worker: PeerId
    work: Work


class PermitPull(NamedTuple):
    """Complete an SSP worker's pending `RequestPull`; see `PullPermit` for the fields."""

    worker: PeerId
    min_step: int
    chain_version: int


class EvictWorker(NamedTuple):
    """Fail an evicted worker's pending requests with `error`, and make the shards reject its pushes."""

    worker: PeerId
    error: Evicted


class SnapshotDue(NamedTuple):
    """Wake the requests that wait for a snapshot; see `TableRun.snapshot_at`."""


class StatusChanged(NamedTuple):
    """Wake the requests that wait for a change of the run's status."""


Instruction = Respond | Reject | Assign | PermitPull | EvictWorker | SnapshotDue | StatusChanged
