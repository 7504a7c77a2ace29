"""Messages between clients and shards: pulls, pushes, versions and checkpoints.

A request lists each slice that it touches with that slice's chain version. A body concatenates the
slices' float32 data in the order of ``slices``; in a push, a block of rows for each sparse table
follows (`paramserver.config.spec.rows.read_blocks`). If a request has `Ranges`, a body has only those
elements. Out-of-range values are rejected during decoding.
"""

from __future__ import annotations

from typing import Annotated, NamedTuple

from pydantic import Field

from paramserver.base import PeerId
from paramserver.config import KEY_BYTES, MAX_SPARSE_TABLES, RateValue, RowsSpec
from paramserver.rpc import MAX_NAME, Count, RequestMessage, Seconds, message

FLOAT32_MAX = 3.4028234663852886e38
MAX_PULL_BYTES = 32 << 20
"""The maximum combined size of the keys in one `PullRows` and of the weights in its reply."""
MAX_LISTED_ROWS = 1 << 17
MAX_HOLD_SECONDS = 3600.0
MAX_RANGES = 1 << 14
"""The most ranges in a request or a slice, which is as many as a table may have arrays."""
MAX_MISSING = 6
"""The number of missing microbatches that a reply lists."""
COMMIT_SLICE = 0
"""The slice of a versioned table that is written last, and so has the newest published version."""
WRITER_IDS = 1 << 32
"""A writer's fencing token is the number of its claim times this constant, plus its random ID."""

Key = Annotated[int, Field(ge=0, lt=1 << 64)]
Token = Annotated[int, Field(ge=WRITER_IDS, lt=1 << 63)]
Name = Annotated[str, Field(max_length=MAX_NAME)]
Scale = Annotated[float, Field(allow_inf_nan=False, ge=-FLOAT32_MAX, le=FLOAT32_MAX)]
Magnitude = Annotated[float, Field(ge=0, le=1e200)]
"""A finite, non-negative number, such as a norm, a sum of squares or a sum of microbatch weights."""
RowCounts = Annotated[tuple[Count, ...], Field(max_length=MAX_SPARSE_TABLES)]
"""The number of rows of each sparse table, in the order of `TableSpec.sparse_tables`."""
Ranges = Annotated[tuple[tuple[Count, Count], ...], Field(max_length=MAX_RANGES)]
"""Ascending ranges ``(start, stop)`` of elements; see `paramserver.shard.dense.ranges`.

In a request, they count from the first element of its first slice, and None stands for all elements.
"""
Skips = tuple[tuple[Count, Count], ...]
"""A slice's elements as runs ``(length, missed updates)``; empty if none has missed an update."""


class SliceRef(NamedTuple):
    """Names a slice in a request, with the chain version from the sender's cluster map.

    A shard that knows another chain version refuses the request, because one of the two maps is
    outdated.
    """

    slice: int
    chain_version: int


class SliceVersion(NamedTuple):
    """Identifies a version of a slice's weights.

    The weights have had ``n`` updates. In BSP, they are the weights from which ``step`` starts.
    """

    chain_version: int
    n: int
    step: int


class PushedSlice(NamedTuple):
    """A slice that a push targets.

    ``n`` is the update count of the weights from which the gradient was computed.
    """

    slice: int
    chain_version: int
    n: Count


class Subtree(NamedTuple):
    """Describes one partial sum in a `PushSums`, which covers the microbatches ``[start, stop)``.

    See `paramserver.client.steps.PartialSum` for the other fields.
    """

    start: Count
    stop: Count
    examples: Count
    weight: Magnitude | None = None
    rows: RowCounts = ()


class StepRate(NamedTuple):
    """The learning rate that a ``microbatch`` of a BSP step asks for; None for the scheduled one."""

    microbatch: Count
    learning_rate: RateValue | None


@message(2000)
class InitializeReply:
    """Reply to `Initialize`: the number of slices that the request initialized.

    The request's other slices already had weights.
    """

    initialized: int


@message(2001)
class Initialize(RequestMessage[InitializeReply]):
    """Set the initial weights of slices that have none. Body: the weights."""

    table: str
    slices: list[SliceRef]


@message(2002)
class PullReply:
    """Reply to `Pull`: the version of each slice. Body: the weights.

    If the long poll timed out, ``ready`` is False, the body is empty, ``reason`` says what the table is
    waiting for, and the client should retry. In BSP, all steps below ``committed`` are committed on
    these slices. In the reply to a compressed pull, ``shadows`` names the approximate weights that the
    worker holds after it has applied the reply.
    """

    ready: bool
    versions: list[SliceVersion]
    committed: int = 0
    shadows: tuple[int, ...] = ()
    reason: str = ""


@message(2003)
class Pull(RequestMessage[PullReply]):
    """Request the weights of slices. In BSP, ``step`` selects the weights at the start of that step.

    If ``uncommitted`` is True, the reply does not wait until those weights are replicated. To get a
    compressed reply, the request names the approximate weights (the shadow) that ``worker`` holds of
    each slice in ``shadows``; see `paramserver.shard.compression.shadows`.
    """

    table: str
    slices: list[SliceRef]
    step: Count | None
    uncommitted: bool = False
    worker: Name = ""
    shadows: tuple[int, ...] = ()
    ranges: Ranges | None = None


@message(2004)
class PullRowsReply:
    """Reply to `PullRows`: the version of each slice. Body: the weights of each sparse table."""

    versions: list[SliceVersion]


@message(2005)
class PullRows(RequestMessage[PullRowsReply]):
    """Request rows of sparse tables. Body: the keys for each sparse table, in ascending order.

    In BSP, the rows are read as of the start of ``step``, if the slice still retains that step.

    Attributes:
        zeros: True to read a key without a row as zeros, not as its initial value.
        in_step: True if a worker is about to compute a microbatch of ``step``. The rows may then be
            uncommitted, and a slice at an earlier step replies `StepNotOpen`. A full shard refuses
            new keys in this pull rather than in the push, because by then other slices might have
            closed the step.
    """

    table: str
    slices: list[SliceRef]
    counts: RowCounts
    step: Count | None
    zeros: bool = False
    in_step: bool = False


@message(2006)
class HeldSteps:
    """Reply to `HoldStep`: the step that each slice holds for the reader. Empty for `ReleaseStep`."""

    steps: list[Count]


@message(2007)
class HoldStep(RequestMessage[HeldSteps]):
    """Keep the weights and rows of a BSP step readable for ``seconds``; see `paramserver.shard.holds`.

    The reply waits until the slices have reached ``step``, or the long poll times out. A slice that
    cannot hold that step holds another; see `Slice.hold`. ``reader`` is a random name that identifies
    the pull. The request replaces whatever these slices held for it.
    """

    table: str
    slices: list[SliceRef]
    step: Count
    reader: Name
    seconds: Annotated[Seconds, Field(le=MAX_HOLD_SECONDS)]


@message(2008)
class ReleaseStep(RequestMessage[HeldSteps]):
    """Tell a shard that the pull ``reader`` no longer needs the step that `HoldStep` has kept."""

    reader: Name


def max_listed_rows(spec: RowsSpec) -> int:
    """Return the highest `ListRows.limit` for a sparse table, which bounds the work of one request."""
    return min(MAX_PULL_BYTES // 2 // (KEY_BYTES + 4 * spec.width), MAX_LISTED_ROWS)


@message(2009)
class ListedRows:
    """Reply to `ListRows`. Body: a block of ``count`` keys and weights, padded to the ``limit``.

    Attributes:
        next: The ``start`` of the next request; None if the slice has no further rows.
        stored: The approximate number of rows in the whole slice, for choosing the next ``limit``.
    """

    version: SliceVersion
    count: Count
    next: Key | None
    stored: Count


@message(2010)
class ListRows(RequestMessage[ListedRows]):
    """Request up to ``limit`` rows of one slice, by ascending key from ``start`` on.

    ``store`` is the position of the sparse table in `TableSpec.sparse_tables`. The rows are those at
    the start of BSP step ``step``, or the newest committed ones if ``step`` is None.
    """

    table: str
    slices: Annotated[list[SliceRef], Field(min_length=1, max_length=1)]
    store: Count
    step: Count | None
    start: Key
    limit: Annotated[int, Field(gt=0, le=MAX_LISTED_ROWS)]


@message(2011)
class PushReply:
    """Reply to `Push`. Body: as in a `PullReply`, if there are ``versions``.

    Attributes:
        committed: True if the push is committed. False if the long poll timed out first.
        duplicates: The number of slices that had already applied the push.
        staleness: Updates applied since the pulled version, summed over slices.
        slices: The number of slices to which the push was new.
        ticket: The ticket for the worker's later pushes, or 0 if the reply has none.
        versions: Those of the weights in the body. If the push has asked for weights and gets none,
            the worker pulls them.
        shadows: See `PullReply`.
    """

    committed: bool
    duplicates: int
    staleness: int
    slices: int
    ticket: int = 0
    versions: list[SliceVersion] = []  # noqa: RUF012
    shadows: tuple[int, ...] = ()

    def with_news(self, versions: list[SliceVersion], shadows: tuple[int, ...] = ()) -> PushReply:
        """Return this reply for a body with weights. `dataclasses.replace` takes five times as long."""
        counts = self.duplicates, self.staleness, self.slices
        return PushReply(self.committed, *counts, self.ticket, versions, shadows)


@message(2012)
class Push(RequestMessage[PushReply]):
    """Push an SSP or ASP update, identified by (worker, incarnation, sequence). Body: the update.

    Attributes:
        acknowledged_below: The worker has received replies to all its pushes below this number.
        scale: Multiplier that the shard applies to a gradient; 1 for a delta.
        ticket: The highest `PushReply.ticket` that the worker had received when it first sent this
            push, or 0. It tells the shard whether it may have forgotten the push; see
            `paramserver.shard.dedup`.
        learning_rate: If given, it replaces the scheduled rate for this update, which is the dense
            elements' rate if the table has any.
        rows: The number of rows in the body, for each sparse table.
        encoded: True if the update is compressed with the table's codec.
        sets_rows: True if the rows in the body are new weights, not gradients. A row that is all NaN
            then deletes its key. The table must have no dense weights.
        is_delta: True if the body is the result of a worker's own optimizer steps, which each slice
            divides as `paramserver.shard.dense.deltas` describes. The table must have no rows.
        workers: For a run's worker, the number of workers in the run; 1 for a client's stream, and
            else 0. The gradients of several get no momentum; see
            `paramserver.worker.stale_rate`.
        length: For a delta, how many pushes of each other worker it may miss without being stale.
        return_weights: True if the reply should carry the new weights, which saves a pull.
        shadows: See `Pull`.
        ranges: The elements of a plain gradient. The update leaves the others as they are.
        returned: The elements of the weights that the reply should carry.
    """

    table: str
    worker: Name
    incarnation: int
    sequence: Count
    acknowledged_below: Count
    scale: Scale
    slices: list[PushedSlice]
    ticket: Count = 0
    learning_rate: RateValue | None = None
    rows: RowCounts = ()
    encoded: bool = False
    sets_rows: bool = False
    is_delta: bool = False
    workers: Count = 0
    length: Annotated[int, Field(ge=1)] = 1
    return_weights: bool = False
    shadows: tuple[int, ...] = ()
    ranges: Ranges | None = None
    returned: Ranges | None = None


@message(2015)
class PushSumsReply:
    """Reply to `PushSums`. Body: the next step's weights, if requested and the step has closed.

    Attributes:
        closed: False if the long poll timed out first, or if the step needs its norm.
        committed: All steps below this one are committed on these slices.
        duplicates: The number of slices that already had all of the push.
        held: Seconds between the request's arrival and this reply.
        versions: The versions of the weights in the body.
        squares: Each slice's sum of squares of the summed gradient, if ``measure`` was set and all
            slices have the whole step. An entry is None if the step is so old that every slice has
            committed it.
        missing: If the step is open, the first microbatches that a slice lacks.
        rate: If the step has closed with another learning rate than the push asked for, the microbatch
            that has decided it, and what that asked for.
    """

    closed: bool
    committed: int
    duplicates: int
    held: Seconds
    versions: list[SliceVersion]
    squares: list[Magnitude | None]
    missing: Annotated[tuple[Count, ...], Field(max_length=MAX_MISSING)] = ()
    rate: StepRate | None = None


@message(2016)
class PushSums(RequestMessage[PushSumsReply]):
    """Push partial sums of a BSP step, and wait for the step to close.

    The body holds the dense sum of each subtree, followed by the rows of each subtree.

    Attributes:
        microbatches: The number of microbatches in the step.
        subtrees: Disjoint subtrees in ascending order; see `paramserver.config.spec.reduction`. Empty
            to keep waiting after a long poll timed out.
        wait: The longest long poll that the client accepts.
        early: True to reply as soon as the step is applied, although a failover may still undo it.
            Otherwise the reply waits until the step is committed.
        return_weights: True if the reply should carry the next step's weights, which saves a pull.
        measure: With global-norm clipping, True to reply as soon as each slice's sum of squares is
            known. It is ignored if the request covers the whole table, because the shard then computes
            the norm itself.
        norm: The norm of the step's summed gradient, from the squares of all slices.
        learning_rate: If given, it replaces the scheduled rate; see `StepSums.rate`.
        rows_checked: True if the rows were pulled with `PullRows.in_step`, which checked that they
            fit. The shard then accepts them even if it is full.
        encoded: True if the dense sums are compressed with the table's codec.
        staged: If not 0, the request has no body, because the worker has sent it in a `StageSums` with
            this token. The shard replies `NotStaged` if it lacks that body.
        handed: If not 0, the worker has also given the body to the slice's first backup, in a
            `StageSums` with this token. The primary then need not send it there.
        bound: If given, the worker has found the dense sums finite, with at most this Euclidean norm.
            The shard relies on it only if it reads them in the worker's own memory.
        ranges: The elements of a single plain sum. The step leaves those that no push has as they are.
    """

    body_by_reference = True

    table: str
    worker: Name
    incarnation: int
    step: Count
    microbatches: Annotated[int, Field(gt=0, le=1 << 16)]
    subtrees: list[Subtree]
    slices: list[SliceRef]
    wait: Seconds
    early: bool = False
    return_weights: bool = False
    measure: bool = False
    norm: Magnitude | None = None
    learning_rate: RateValue | None = None
    rows_checked: bool = False
    encoded: bool = False
    staged: Count = 0
    handed: Count = 0
    bound: Magnitude | None = None
    ranges: Ranges | None = None


@message(2017)
class StageSumsReply:
    """Reply to `StageSums`: ``stored`` is False if the shard had no room for the body."""

    stored: bool


@message(2018)
class StageSums(RequestMessage[StageSumsReply]):
    """Send one slice's gradient sums to a replica ahead of the `PushSums` that makes them count.

    The push refers to them by ``token``, which differs for each set of sums that a worker computes. See
    `paramserver.shard.dense.sums.Staging`.
    """

    body_by_reference = True

    table: str
    worker: Name
    incarnation: int
    step: Count
    slice: Count
    token: Count


@message(2019)
class ClaimReply:
    """Reply to `ClaimTable`: the token of the table's writer, and the number of its next version."""

    token: int
    next_version: Count


@message(2020)
class ClaimTable(RequestMessage[ClaimReply]):
    """Make the sender the only writer of a versioned table, and fence the earlier writers.

    A client sends this to the primary of `COMMIT_SLICE` before it first publishes, and again after a
    failure. The claim has succeeded if the reply has the same ``token``.

    The token contains the number of the claim; see `WRITER_IDS`. That number must be one more than the
    last claim's, so a request that arrives late displaces nobody. With ``if_empty``, the table must
    also have no version yet.
    """

    table: str
    slices: list[SliceRef]
    token: Token
    if_empty: bool


@message(2021)
class VersionReply:
    """Reply to `WriteVersion` and `AwaitVersion`: a version's number, or None if there is none yet."""

    version: Count | None


@message(2022)
class WriteVersion(RequestMessage[VersionReply]):
    """Write a version to slices of a versioned table, and wait for their backups. Body: the weights."""

    table: str
    slices: list[SliceRef]
    token: Token
    version: Count


@message(2023)
class AwaitVersion(RequestMessage[VersionReply]):
    """Ask for the number of a versioned table's newest published version, before pulling it.

    A reader sends this to the primary of `COMMIT_SLICE`. The shard waits until the number is at
    least ``minimum``, for up to ``wait`` seconds, and then replies in either case.
    """

    table: str
    slices: list[SliceRef]
    minimum: Count
    wait: Seconds


@message(2024)
class PullVersion(RequestMessage[PullReply]):
    """Request the weights of a version that the client knows to be published.

    If a slice no longer has that version, the reply names the slice's newest, and has no body.
    """

    table: str
    slices: list[SliceRef]
    version: Count
    ranges: Ranges | None = None


@message(2025)
class EvictReply:
    """Reply to `Evict`: the highest push sequence number accepted from the worker, or -1."""

    highest: int


@message(2026)
class Evict(RequestMessage[EvictReply]):
    """Permanently reject a worker incarnation's pushes to one table. Sent by the scheduler.

    The request fails unless the shard is the primary of all ``slices``. The scheduler then retries,
    so a slice that has just moved cannot miss the eviction.
    """

    table: str
    worker: Name
    incarnation: int
    slices: list[SliceRef]


@message(2027)
class CheckpointStatus:
    """Reply to `CheckpointTable`: ``done`` is True once the checkpoint is durable.

    Until then, the client repeats its request with ``ticket`` to keep waiting for the same
    checkpoint.
    """

    done: bool
    ticket: tuple[int, int]


@message(2028)
class CheckpointTable(RequestMessage[CheckpointStatus]):
    """Ask the primary of a table's first slice for a checkpoint that starts after this request.

    Attributes:
        wait: The longest long poll that the client accepts.
        ticket: The ticket from the previous reply. Sending it back continues the wait for the same
            checkpoint.
        leaving: The replica that is shutting down, if it requests a last checkpoint before it exits.
    """

    table: str
    wait: Seconds
    ticket: tuple[int, int] | None = None
    leaving: PeerId | None = None


@message(2029)
class SlicesLeft:
    """The number of slices that a primary has not finished preparing or loading.

    This is the reply to `ReserveBuffers`, `CountUnloaded` and `LoadSlices`. ``progress`` grows while a
    primary loads a slice that has many rows.
    """

    slices: Count
    progress: Count = 0


@message(2030)
class CountUnloaded(RequestMessage[SlicesLeft]):
    """Ask a primary how many of these slices it still has to load from a checkpoint."""

    table: str
    slices: list[SliceRef]
