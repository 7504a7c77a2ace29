"""The instructions of a run: what its scheduler has to do after an event."""

from __future__ import annotations

from typing import NamedTuple

from paramserver.base.identity import PeerId
from paramserver.errors import Evicted, ParamserverError
from paramserver.wire.messages.scheduler import Ack, CheckpointRequested, SnapshotAt, Work


class Respond(NamedTuple):
    """Answer the event's sender."""

    message: Ack | CheckpointRequested | SnapshotAt


class Reject(NamedTuple):
    """Refuse the event's sender."""

    error: ParamserverError


class Assign(NamedTuple):
    """Give a worker the work that it asked for, by this event or an earlier one."""

    worker: PeerId
    work: Work


class PermitPull(NamedTuple):
    """Let a worker of ssp pull for the iteration that it asked for; ``min_step`` is the least step.

    It has to know the chains of ``chain_version`` first.
    """

    worker: PeerId
    min_step: int
    chain_version: int


class EvictWorker(NamedTuple):
    """Refuse a worker's waiting requests, and have the shards refuse its pushes."""

    worker: PeerId
    refusal: Evicted


class SnapshotDue(NamedTuple):
    """Answer those that wait for a snapshot: see `Run.snapshot_at`."""


class StatusChanged(NamedTuple):
    """Answer those that follow the run: people see something new."""


Instruction = Respond | Reject | Assign | PermitPull | EvictWorker | SnapshotDue | StatusChanged
