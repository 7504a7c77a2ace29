"""Pulls the weights of a table's slices from their primaries, and waits until those may serve them."""

from __future__ import annotations

from collections.abc import Sequence

from paramserver.client.results import PulledTable
from paramserver.client.retry import Deadline
from paramserver.client.routing import GroupCall, Router
from paramserver.client.shadows import ShadowClient
from paramserver.errors import DeadlineExceeded
from paramserver.shard.messages import Pull


async def pull_slices(
    router: Router, buffer: PulledTable, slices: Sequence[int] | None, step: int | None
) -> list[int]:
    """Pull ``slices``, or every slice, once, and return the step of each; see `pull_into`.

    Raises:
        DeadlineExceeded: The weights were not ready within the router's timeout.
    """
    try:
        ready = await pull_into(router, buffer, slices, step, router.timeout)
    except DeadlineExceeded as error:
        # The shard's long poll may outlast our timeout, so it may just not be ready.
        guess = f"has not reached step {step}" if step else "waits for weights or a read lease"
        raise DeadlineExceeded(f"{error}; or table {router.table!r} {guess}") from error
    if not ready:
        raise DeadlineExceeded(
            f"after {router.timeout:g} s table {router.table!r} {buffer.not_ready}"
        )
    return buffer.steps if slices is None else [buffer.steps[index] for index in slices]


async def pull_into(
    router: Router,
    buffer: PulledTable,
    slices: Sequence[int] | None,
    step: int | None,
    timeout: float,
    *,
    uncommitted: bool = False,
    shadows: ShadowClient | None = None,
) -> bool:
    """Pull the weights into an existing buffer.

    Args:
        router: The table's router.
        buffer: Receives the weights and their versions.
        slices: If given, only these slices are pulled.
        step: In BSP, wait until this step has started. A slice may already be past it; check
            ``buffer.steps``.
        timeout: Seconds to wait for the weights to be ready.
        uncommitted: In BSP, do not wait until the previous step is replicated. A failover may then undo
            it; see ``buffer.committed``.
        shadows: If given, the weights are approximate; see `paramserver.shard.compression.shadows`.

    Returns:
        False if the weights were not ready within ``timeout``.

    Raises:
        RequestFailed: A primary did not respond.
    """
    deadline = Deadline(timeout)
    pending = set(range(router.entry.slices) if slices is None else slices)
    buffer.not_ready = ""
    committed: list[int] = []

    async def send(call: GroupCall) -> None:
        group = call.group
        ranges = buffer.ranges(group.start, group.stop)
        message = Pull(router.table, group.refs, step, uncommitted, ranges=ranges)
        if shadows is None:
            reply = await call.request(message, into=[buffer.part(group.start, group.stop)])
        else:
            reply = await shadows.pull(call, message, buffer.weights)
        if reply.ready:
            buffer.record_versions(group.indices, reply.versions)
            pending.difference_update(group.indices)
            committed.append(reply.committed)
        else:
            buffer.not_ready = reply.reason

    while pending:
        if deadline.remaining <= 0:
            return False
        try:
            await router.send_to_all(send, deadline, slices=pending)
        except DeadlineExceeded:
            if not buffer.not_ready:
                raise
            return False  # the deadline cut off a long poll at a shard that is not ready
        deadline.frozen = True  # or other traffic would extend the polling forever
    buffer.committed = min(committed)
    return True
