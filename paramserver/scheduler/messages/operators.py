"""The requests that watch, adjust and stop a run."""

from __future__ import annotations

from typing import Annotated

from pydantic import SkipValidation

from paramserver.config import RateValue
from paramserver.rpc import RequestMessage, message
from paramserver.scheduler.messages.common import Ack
from paramserver.scheduler.run_document import JournalEvent, RunDocument


@message(3015)
class RunStatus:
    """Reply to `WatchRun`: the run's status document and its change counter `revision`."""

    revision: int
    state: Annotated[RunDocument, SkipValidation]
    driver_silent: bool = False
    """True if the driver has not polled the scheduler for the run's ``recovery_timeout``."""


@message(3016)
class WatchRun(RequestMessage[RunStatus]):
    """Long-poll a run's status until its `revision` exceeds `after` or the poll times out."""

    run: str
    after: int


@message(3037)
class RunSummary:
    """Reply to `SummarizeRun`: what a peer logs of a `RunDocument`, whose workers it only counts."""

    run: str
    attempt: int
    phase: str
    status: str
    error: str | None
    stopped_because: str | None
    waits_for: str | None
    epochs: int
    loss: float | None
    workers: int
    events: list[JournalEvent]


@message(3038)
class SummarizeRun(RequestMessage[RunSummary]):
    """Ask for a run's state, and for its events whose `seq` exceeds `after`.

    Every peer polls this. The whole document grows with the workers, so all copies of it would take a
    share of the scheduler's link that grows with their square.
    """

    run: str
    after: int


@message(3019)
class StopRun(RequestMessage[Ack]):
    """Stop a run gracefully: assign no new work and let work in progress finish."""

    run: str
    reason: str


@message(3027)
class CheckpointRequested:
    """Reply to `RequestCheckpoint`: any checkpoint numbered `number` or higher satisfies it."""

    number: int


@message(3028)
class RequestCheckpoint(RequestMessage[CheckpointRequested]):
    """Ask the scheduler to have the run's driver write a checkpoint."""

    run: str


@message(3030)
class SetBatchSize(RequestMessage[Ack]):
    """Change a run's batch size, starting with the next window (BSP) or assignment (SSP, ASP)."""

    run: str
    batch_size: int


@message(3031)
class SetLearningRate(RequestMessage[Ack]):
    """Replace a run's schedule with a constant rate, starting with the next window or assignment."""

    run: str
    learning_rate: RateValue


@message(3032)
class SetWorkerEnabled(RequestMessage[Ack]):
    """Stop or resume giving work to every incarnation of the worker called `name`."""

    run: str
    name: str
    enabled: bool
