"""The events that a run handles: requests of peers as they came, and what the scheduler notices itself.

Kinds 176 to 191. All events are messages, so a run's history can be sent, stored and read again.
"""

from __future__ import annotations

from paramserver.wire.messages.scheduler import (
    BestModelSaved,
    CheckpointDone,
    Heartbeat,
    Leave,
    Report,
    RequestCheckpoint,
    RequestPull,
    ResumeRun,
    SetBatchSize,
    SolverStepDone,
    StopRun,
    TakeSnapshot,
)
from paramserver.wire.registry import message


@message(176)
class Tick:
    """Time has passed: silent and late workers, and a silent driver, are looked for."""


@message(177)
class Stalled:
    """The scheduler itself stood still for some seconds."""

    seconds: float


@message(178)
class Disconnected:
    """The connection of a worker ended."""

    worker: str
    incarnation: int


@message(183)
class Departed:
    """A worker's peer has lost its slices to others: it does not answer, or is leaving."""

    worker: str
    incarnation: int


@message(179)
class RequestExpired:
    """A worker's request waits no longer: it ``pulls`` for an iteration of ssp, or else wants work."""

    worker: str
    incarnation: int
    pulls: bool


@message(180)
class EvictionConfirmed:
    """Every primary refuses a dropped worker; ``highest`` is its last push that one took, or -1."""

    worker: str
    incarnation: int
    highest: int


@message(181)
class EvalStatsReceived:
    """What a worker counted on the test examples of a lease; its report comes next."""

    lease: int
    stats: bytes


@message(182)
class PrimaryLost:
    """The primary of some slices died; by chain version ``chain_version`` others serve them."""

    chain_version: int


Event = (
    Report
    | Heartbeat
    | RequestPull
    | Leave
    | Tick
    | Stalled
    | Disconnected
    | Departed
    | RequestExpired
    | EvictionConfirmed
    | EvalStatsReceived
    | PrimaryLost
    | BestModelSaved
    | StopRun
    | TakeSnapshot
    | ResumeRun
    | RequestCheckpoint
    | CheckpointDone
    | SetBatchSize
    | SolverStepDone
)
