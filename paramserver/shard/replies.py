"""The conditions for which a shard's replies wait, and the functions that build those replies."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from paramserver.rpc import Response
from paramserver.shard.dense.pushes import SequencedPush
from paramserver.shard.dense.ranges import split
from paramserver.shard.messages import (
    PullReply,
    PushReply,
    Ranges,
    SliceVersion,
)
from paramserver.shard.slice import Slice
from paramserver.shard.table import ShardTable


def has_reached(
    table: ShardTable, slices: Sequence[Slice], step: int, *, uncommitted: bool
) -> bool:
    """Return True if the slices can serve the weights of ``step``, or of a later step.

    Only committed weights count, unless ``uncommitted`` is True.

    Raises:
        Moved: This shard has lost a slice, so the client should ask the new primary.
    """
    table.raise_if_moved(slices)
    for slice_ in slices:
        if slice_.committed is None or (slice_ if uncommitted else slice_.committed).step < step:
            return False
    return True


def gradient_condition(table: ShardTable, slices: Sequence[Slice], step: int) -> Callable[[], bool]:
    """Return a predicate that is True once a solver's gradient of ``step`` is committed."""
    committed: Callable[[], bool] | None = None

    def condition() -> bool:
        nonlocal committed
        table.raise_if_moved(slices)
        if any(max(s.vectors.closed_steps, s.step) <= step for s in slices):
            return False
        if table.replication is None:
            return True
        committed = committed or table.replication.commit_condition(slices)
        return committed()

    return condition


def committed_step(slices: Sequence[Slice]) -> int:
    """Return the earliest BSP step that some of these slices may not have committed yet."""
    return min([s.committed.step if s.committed is not None else 0 for s in slices], default=0)


def why_unreadable(table: ShardTable, slices: Sequence[Slice], step: int | None) -> str:
    """Explain why a pull has timed out, in words that complete the sentence "The table ..."."""
    if any(slice_.current is None for slice_ in slices):
        if table.restoring:
            return "is still being restored from its checkpoint"
        return "has no weights yet: if its creator has exited, create it with exist_ok=True"
    if step and any(slice_.step < step for slice_ in slices):
        return (
            f"has not reached step {step}: the previous step is missing microbatches, or the one "
            "before it is not replicated yet"
        )
    if step is not None or any(slice_.committed is None for slice_ in slices):
        return "has weights that are not replicated yet: check that its backups are reachable"
    return (
        "has its weights, but a primary has no read lease, because its backups have not confirmed "
        "it: check that they are reachable, and retry"
    )


def pull_reply(
    slices: Sequence[Slice], step: int | None, *, uncommitted: bool, ranges: Ranges | None = None
) -> Response:
    """Build the reply to a pull, with the weights that `Slice.version` selects for ``step``."""
    versions, body = weights_of(slices, step, uncommitted=uncommitted, ranges=ranges)
    return Response(PullReply(True, versions, committed_step(slices)), body)


def weights_of(
    slices: Sequence[Slice], step: int | None, *, uncommitted: bool, ranges: Ranges | None = None
) -> tuple[list[SliceVersion], list[memoryview]]:
    """Return the versions of the slices' weights for a reply, and their bytes without a copy."""
    versions = []
    body = []
    for slice_ in slices:
        weights = slice_.version(step, uncommitted=uncommitted)
        versions.append(SliceVersion(slice_.chain_version, weights.n, weights.step))
        body.append(weights.array.data.cast("B"))
    if ranges is not None:
        parts = zip(body, split(ranges, [slice_.size for slice_ in slices]), strict=True)
        body = [whole[4 * start : 4 * stop] for whole, own in parts for start, stop in own]
    return versions, body


def push_reply(push: SequencedPush, *, committed: bool) -> PushReply:
    """Build the reply to a push, which reports its duplicates and its staleness.

    The staleness covers only the slices that had not applied the push before.
    """
    staleness = sum(push.staleness)
    ticket = push.table.dedup.ticket
    return PushReply(committed, push.duplicates, staleness, len(push.new), ticket)
