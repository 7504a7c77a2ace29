"""Requests checkpoints of durable tables, and waits until a table is restored from its checkpoint."""

from __future__ import annotations

import math
from collections.abc import Callable

from paramserver.base import LONG_POLL_FRACTION, Backoff, PeerId
from paramserver.client.retry import Deadline, RetryState
from paramserver.client.routing import Router
from paramserver.errors import (
    DeadlineExceeded,
    Moved,
    NotReady,
    RequestFailed,
    StorageFailed,
    UnknownTable,
    UserError,
    WrongAttempt,
)
from paramserver.shard.messages import CheckpointTable, CountUnloaded

MAX_TRIES = 3
"""The minimum number of tries for a checkpoint, even if the time for retries has run out.

A single try can take longer than the timeout.
"""


async def request_checkpoint(
    router: Router,
    *,
    retry_for: float,
    leaving: PeerId | None = None,
    is_done: Callable[[], bool] = lambda: False,
) -> None:
    """Request a checkpoint that starts after this call, and wait until it is durable.

    There is no overall time limit. The call waits for as long as the shards work on the checkpoint.

    Args:
        router: The table's router.
        retry_for: Seconds, counted from the first failure, during which failed requests are retried.
        leaving: See `CheckpointTable`.
        is_done: Returns True if the checkpoint is no longer needed.

    Raises:
        UserError: The table is not durable.
        StorageFailed: The storage is full or unreachable.
        RequestFailed, NotReady: A shard did not respond.
        UnknownTable: The table was dropped or rolled back.
    """
    name = router.table
    timeout = router.timeout
    ticket = None
    retry = None
    failures = 0
    operation = object()
    router.poller.start(operation)
    try:
        while not is_done():
            entry = router.entry
            groups = router.groups()
            if entry.storage is None:
                raise UserError(
                    f"cannot checkpoint table {name!r}: only tables that clients create on shards "
                    "with cluster.storage are durable"
                )
            message = CheckpointTable(name, LONG_POLL_FRACTION * timeout, ticket, leaving)
            try:
                reply = await router.pool.request(
                    groups[0].member.address, message, timeout=timeout, attempt=entry.attempt
                )
            except StorageFailed:
                raise
            except (RequestFailed, NotReady, Moved, UnknownTable, WrongAttempt) as error:
                ticket = None
                failures = failures + 1
                retry = retry or RetryState(router.source, Deadline(retry_for))
                if await retry.backoff() or failures < MAX_TRIES or is_done():
                    continue
                kind = NotReady if isinstance(error, NotReady) else DeadlineExceeded
                raise kind(f"cannot checkpoint table {name!r}: {error}") from None
            if reply.done:
                return
            ticket = reply.ticket
    finally:
        router.poller.stop(operation)


async def wait_until_loaded(router: Router) -> None:
    """Wait until a durable table's primaries have loaded all its slices from the checkpoint.

    The timeout starts over whenever the primaries make progress.

    Raises:
        BadCheckpoint: A file of the checkpoint is missing or corrupt.
        RequestFailed, NotReady: A primary did not respond, or loaded nothing, in time.
        UnknownTable: The table was dropped or rolled back.
    """
    name = router.table
    timeout = router.timeout
    deadline = Deadline(timeout)
    fewest = math.inf
    furthest = 0
    backoff = Backoff(factor=1.2)
    while True:
        replies = await router.send_to_all(
            lambda call: call.request(CountUnloaded(name, call.group.refs))
        )
        if not (unloaded := sum(reply.slices for reply in replies)):
            return
        progress = sum(reply.progress for reply in replies)
        if unloaded < fewest or progress != furthest:
            fewest = min(fewest, unloaded)
            furthest = progress
            deadline.restart()
        elif deadline.remaining <= 0:
            raise NotReady(
                f"table {name!r} is being restored, but none of its remaining {unloaded} slices "
                f"was read from cluster.storage in {timeout:g} s"
            )
        await backoff.sleep()
