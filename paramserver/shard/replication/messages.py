"""Chain replication messages, described in `docs/concepts/replication.md`."""

from __future__ import annotations

from enum import IntEnum
from typing import Annotated, NamedTuple

from pydantic import Field, Strict

from paramserver.base import ChainOwner
from paramserver.config import MAX_SLICES, RateValue
from paramserver.rpc import Count, Done, RequestMessage, Seconds, message
from paramserver.shard.messages import Magnitude, Name, PullReply, Ranges, Skips, SliceRef

SNAPSHOT_ROWS = -1
"""The value of `RowPiece.update` for rows that belong to a snapshot, not to the log of an update."""
MAX_ENCODED_PUSHES = 64
"""The maximum number of encoded pushes of a slice in one batch, all of which a backup has to decode."""
STEP_LANES = 2
"""The number of messages with BSP steps that may be in flight to a successor on another host.

With only one, the link would be idle while the successor replays a step. With more, a slice of the
first layers, which is the last to be complete, would queue behind slices that are needed later.
"""


class EntryKind(IntEnum):
    """What a `DedupEntry` records.

    Attributes:
        PUSH: The slice has applied a push.
        EVICTED: The worker was evicted.
        WATERMARK: ``ticket`` is the highest ticket of a push that the log may have forgotten.
        UNTICKETED: The worker has pushed with the ticket 0.
        VECTORS_CHANGED: The solver vectors have changed; ``sequence`` is their revision.
    """

    PUSH = 0
    EVICTED = 1
    WATERMARK = 2
    UNTICKETED = 3
    VECTORS_CHANGED = 4


class DedupEntry(NamedTuple):
    """An entry in a slice's replicated log.

    Most entries identify a push, so that a backup can recognize a retry of it after a failover.

    Attributes:
        worker: The worker's name.
        incarnation: The worker's incarnation.
        sequence: The push's sequence number.
        acknowledged_below: The worker has received replies to all pushes below this number.
        kind: What the entry records, and so which of the other fields it uses.
        ticket: The push's ticket; see `paramserver.shard.dedup`.
        delta_version: The slice's update count after the worker's latest delta, or 0 if there is none.
    """

    worker: Name
    incarnation: int
    sequence: Count = 0
    acknowledged_below: Count = 0
    kind: Annotated[EntryKind, Strict(False)] = EntryKind.PUSH
    ticket: Count = 0
    delta_version: Count = 0


class VectorInfo(NamedTuple):
    """A solver vector's ID, the revision that created it, and whether the body includes its data."""

    vector: Count
    revision: Count
    included: bool


class VectorsState(NamedTuple):
    """The metadata of a slice's solver vectors; see `paramserver.shard.vectors.store.SliceVectors`."""

    owner: int
    last_request: Count
    closed_steps: Count
    revision: Count
    vectors: list[VectorInfo]


class RowPiece(NamedTuple):
    """Describes one block of ``rows`` records in a replication message.

    ``store`` is the index of the slice's row store that the records belong to. ``update`` is the
    position, among the batch's logs, of the log that contains them, or `SNAPSHOT_ROWS`.
    """

    update: Annotated[int, Field(ge=SNAPSHOT_ROWS)]
    store: Count
    rows: Count


class RowsBatch(NamedTuple):
    """Describes the rows in a `SliceBatch`; see `paramserver.shard.replication.rows`.

    Attributes:
        snapshot: True if the rows replace all rows of the slice. The batch's logs are undo logs in a
            snapshot, and redo logs otherwise.
        updates: The number of most recent updates that the batch's logs cover.
        logs: The number of logs. It is below ``updates`` if the oldest redo logs have been merged.
        pieces: The blocks in the message's body.
        transfer: The ID under which further pieces were sent ahead, in `StageRows`.
        staged: The number of pieces that were sent ahead.
    """

    snapshot: bool
    updates: Count
    logs: Annotated[int, Field(ge=0, le=1 << 16)]
    pieces: list[RowPiece]
    transfer: Count = 0
    staged: Count = 0


class AppliedDelta(NamedTuple):
    """How a slice has applied a delta: it has added the delta, divided by ``divisor``."""

    divisor: Annotated[Count, Field(gt=0)]


class DeltaUpdates(NamedTuple):
    """Consecutive compressed deltas, from which a backup computes the new weights itself.

    Attributes:
        encoded: How each delta in the payload was applied, oldest first.
        checksum: The hash of the primary's weights after the last one.
    """

    encoded: Annotated[list[AppliedDelta], Field(min_length=1, max_length=MAX_ENCODED_PUSHES)]
    checksum: Annotated[str, Field(max_length=32)]


class EncodedSum(NamedTuple):
    """A compressed sum of the microbatches ``[start, stop)``, as a worker pushed it.

    If ``token`` is 0, the sum is in the batch's payload. Otherwise the worker has staged it at the
    backup, where it is number ``position`` of the sums under that token.
    """

    start: Count
    stop: Count
    worker: Name = ""
    incarnation: int = 0
    token: Count = 0
    position: Count = 0


class StepUpdate(NamedTuple):
    """A BSP step, from which a backup computes the new weights and optimizer state itself.

    Attributes:
        encoded: The compressed sums that make up the step's gradient, in ascending order. It is empty
            if the payload is the summed gradient.
        checksum: The hash of the primary's result.

    See `paramserver.shard.dense.update_ops.Change` for the other fields.
    """

    scale: Annotated[float, Field(ge=0)]
    clip: Magnitude
    learning_rate: RateValue | None
    state_scale: Magnitude | None
    encoded: Annotated[list[EncodedSum], Field(max_length=MAX_ENCODED_PUSHES)]
    checksum: Annotated[str, Field(max_length=32)]
    used: Ranges | None = None


class SliceBatch(NamedTuple):
    """A `paramserver.cluster.chain.ChangeBatch` for one slice, in wire format.

    The payload is the weights, each optimizer state array, the weights of up to two previous BSP
    steps (newest first), and then the included solver vectors.

    Attributes:
        slice: The slice index.
        chain_version: The sender's chain version.
        prev_index: Log index before the first change; None for a snapshot.
        last_index: Log index of the last change.
        changes: One item per change: a `DedupEntry`, or None for a BSP step or other weight change.
        dedup: The full deduplication log in a snapshot, otherwise empty.
        arrays: The number of payload arrays before the vectors.
        n: The number of updates applied to the weights.
        step: The BSP step that the weights are for.
        vectors: The solver vectors' metadata, or None if they are unchanged.
        squares: See `paramserver.shard.slice.Slice`; valid if the payload has weights.
        rows: The changes of its rows, if the table has sparse tables and the payload has weights.
        update: If given, this BSP step or these deltas are the only updates among the changes. The
            payload is then the pushes or their sum, instead of the weights.
        skips: See `paramserver.shard.slice.Slice`; valid if the batch is a snapshot or has updates.
        is_idle: True if the updates among the changes have left the weights and the optimizer state as
            they were, so that the payload lacks them.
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
    squares: tuple[Magnitude, ...] = ()
    rows: RowsBatch | None = None
    update: StepUpdate | DeltaUpdates | None = None
    skips: Skips = ()
    is_idle: bool = False


@message(2200)
class ReplicateSlicesReply:
    """Reply to `ReplicateSlices`: the slices whose batches all downstream replicas acknowledged.

    ``mismatched`` is True if the replica has replayed a step, and got another result than the primary.
    """

    slices: list[int]
    mismatched: bool = False


@message(2201)
class ReplicateSlices(RequestMessage[ReplicateSlicesReply]):
    """Send slice changes to the successor in a chain. Body: all arrays, then all blocks of rows."""

    accepts_pieces = True

    table: str
    batches: list[SliceBatch]


@message(2202)
class PullBackup(RequestMessage[PullReply]):
    """Ask a backup for the weights of a BSP step, and wait up to ``wait`` seconds until it has them."""

    table: str
    slices: Annotated[list[SliceRef], Field(max_length=MAX_SLICES)]
    step: Count
    wait: Seconds


@message(2204)
class StageRows(RequestMessage[Done]):
    """Send one piece of a batch's rows before the batch itself. Body: the piece's block of rows.

    ``position`` is the number of earlier pieces in the same ``transfer``.

    The receiver keeps the piece until its batch arrives.
    """

    table: str
    slice: int
    chain_version: int
    transfer: Count
    position: Count
    piece: RowPiece


@message(2206)
class ReplicateCommands(RequestMessage[Done]):
    """Send scheduler commands to the successor in the run's chain.

    See `paramserver.cluster.chain.ChangeBatch`. Body: the commands, or a snapshot if ``prev_index`` is
    None.

    The reply means that all downstream replicas have the commands.
    """

    control = True  # every reply of the scheduler waits for this message

    run: str
    chain_version: int
    prev_index: Count | None
    last_index: Count


@message(2208)
class ReportUnreachable(RequestMessage[Done]):
    """Report to the leader that ``sender`` cannot replicate to ``successor``, which may be alive.

    Attributes:
        revision: Revision of the sender's cluster map.
        owners: The affected tables and runs.
        snapshots: True if only snapshots fail, which affects only chains that ``successor`` is
            joining.
    """

    sender: Name
    sender_incarnation: int
    successor: Name
    successor_incarnation: int
    revision: int
    owners: list[ChainOwner]
    snapshots: bool


@message(2210)
class ReportCaughtUp(RequestMessage[Done]):
    """Report to the leader that ``successor`` has caught up with ``sender``, after a snapshot.

    Attributes:
        chain_version: The version of the chains in which it caught up.
        owners: The tables and runs that it caught up on.
    """

    sender: Name
    sender_incarnation: int
    successor: Name
    successor_incarnation: int
    chain_version: int
    owners: list[ChainOwner]


@message(2211)
class ConfirmChainsReply:
    """Reply to `ConfirmChains`: the slices whose chain version all downstream replicas share."""

    slices: list[SliceRef]


@message(2212)
class ConfirmChains(RequestMessage[ConfirmChainsReply]):
    """Ask a successor to confirm the chain versions of slices, which renews their read leases."""

    table: Name
    slices: list[SliceRef]


@message(2213)
class CountSlicesReply:
    """Reply to `CountSlices`: the number of slices, in all tables, whose data the shard has."""

    slices: Count


@message(2214)
class CountSlices(RequestMessage[CountSlicesReply]):
    """Ask a shard how many slices it holds, which shows how far it has caught up."""
