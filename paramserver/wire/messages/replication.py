"""Messages between the members of a chain. Kinds 192 to 207.

`docs/replication.md` has the protocol.
"""

from __future__ import annotations

from typing import Annotated, NamedTuple

from pydantic import Field

from paramserver.wire.messages.shard import Count, Name
from paramserver.wire.registry import RequestMessage, message

EVICTED = -1
"""The sequence of an entry that says that a worker was evicted."""
EXPIRED_WATERMARK, EVICTED_WATERMARK = -2, -3
"""Those of entries that have the highest incarnation which was forgotten, or evicted and forgotten."""
VECTORS_CHANGED = -4
"""That of an entry for a change of vectors, whose number stands in the last field."""


class DedupEntry(NamedTuple):
    """A push that a slice has applied, by its name, and the number below which all are acknowledged.

    A negative ``sequence`` says something else of the worker.
    """

    worker: Name
    incarnation: int
    sequence: Annotated[int, Field(ge=VECTORS_CHANGED, le=1 << 53)]
    acknowledged_below: Count


class VectorInfo(NamedTuple):
    """A vector that a slice has, the change that made it, and whether the body has its range."""

    vector: Count
    revision: Count
    included: bool


class VectorsState(NamedTuple):
    """All vectors of a slice, and whose they are: see `paramserver.shard.vectors.Vectors`."""

    owner: int
    last_request: Count
    closed_steps: Count
    revision: Count
    vectors: list[VectorInfo]


class SliceBatch(NamedTuple):
    """A batch of changes to one slice: see `paramserver.cluster.chain.Batch`.

    A change of asp or ssp is a push, and has its entry in the ledger. An image brings all of the ledger
    in ``dedup``. The body has ``arrays`` arrays of the slice: the weights after ``n`` updates, at the
    beginning of ``step``; each optimizer state; and in bsp perhaps the weights of the step before.
    Then follow vectors; if ``vectors`` is None they are as before.
    """

    slice: int
    chain_version: int
    prev_index: Count | None
    last_index: Count
    changes: list[DedupEntry | None]
    dedup: list[DedupEntry]
    arrays: Annotated[int, Field(ge=0, le=8)]
    n: Count
    step: Count
    vectors: VectorsState | None


@message(193)
class ReplicateSlicesReply:
    """Answer to `ReplicateSlices`: the slices whose batches every member behind holds; others were refused."""

    slices: list[int]


@message(192)
class ReplicateSlices(RequestMessage[ReplicateSlicesReply]):
    """Pass changes on to the next member of a chain. Body: the arrays of each batch."""

    table: str
    batches: list[SliceBatch]


@message(197)
class ReplicateCommandsReply:
    """Answer to `ReplicateCommands`: every member behind holds them."""


@message(196)
class ReplicateCommands(RequestMessage[ReplicateCommandsReply]):
    """Pass commands of a run on to the next member of its chain.

    See `paramserver.cluster.chain.Batch`. Body: the commands, or an image if ``prev_index`` is None.
    """

    run: str
    chain_version: int
    prev_index: Count | None
    last_index: Count


@message(199)
class ReportUnreachableReply:
    """Answer to `ReportUnreachable`: the chains have lost the member, or they have changed since."""


@message(198)
class ReportUnreachable(RequestMessage[ReportUnreachableReply]):
    """Tell the leader that the ``successor`` member of some chains takes nothing, though it may live.

    These are the chains of ``tables``, or that of the run for None, in the map of ``serial``. If it
    takes no ``snapshots`` alone, they are those in which it is a newcomer.
    """

    sender: Name
    sender_incarnation: int
    successor: Name
    successor_incarnation: int
    serial: int
    tables: list[str | None]
    snapshots: bool


@message(195)
class ReportCaughtUpReply:
    """Answer to `ReportCaughtUp`: the newcomer is in the chains, or they have changed since."""


@message(194)
class ReportCaughtUp(RequestMessage[ReportCaughtUpReply]):
    """Tell the leader that a newcomer was filled in all chains of ``chain_version`` whose last member asks.

    They are those of ``tables``, and that of the run for None.
    """

    tail: Name
    tail_incarnation: int
    joining: Name
    joining_incarnation: int
    chain_version: int
    tables: list[str | None]
