"""Publishes the versions of a versioned table, waits for them, and pulls them.

`paramserver.shard.dense.versions` describes the protocol.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from itertools import chain

from paramserver.base import LONG_POLL_FRACTION, Floats, aligned
from paramserver.client.results import PublishedVersion
from paramserver.client.retry import Deadline
from paramserver.client.routing import GroupCall, Router
from paramserver.client.values import unflatten
from paramserver.client.versions import read_held_step
from paramserver.errors import Fenced
from paramserver.shard.messages import (
    COMMIT_SLICE,
    WRITER_IDS,
    AwaitVersion,
    ClaimReply,
    ClaimTable,
    PullVersion,
    WriteVersion,
)

MAX_CLAIMS = 8
"""How often a new writer tries to claim a table that other new writers are claiming too."""


class VersionWriter:
    """Publishes one handle's versions, one at a time.

    Its first version takes the table over from any other writer. Once it has been replaced itself, it
    never takes the table back, so a learner that was only frozen cannot displace its successor.
    """

    def __init__(self, router: Router) -> None:
        self._router = router
        self._turn = asyncio.Lock()
        self._id = secrets.randbits(64) % WRITER_IDS
        self._token = 0
        self._next: int | None = None  # unknown at first, and after a failure

    async def publish(self, values: Floats) -> int:
        """Publish ``values``, finite float32 [size], and return the number of their version."""
        async with self._turn:
            # After a failure, requests with the old values may still be on their way. The new token
            # fences them, as it would those of another writer.
            number = await self._claim(if_empty=False) if self._next is None else self._next
            self._next = None
            await self._write(number, values)
            self._next = number + 1
            return number

    async def initialize(self, values: Floats) -> None:
        """Publish ``values`` as version 0, unless another writer has done so or is doing so."""
        with contextlib.suppress(Fenced):
            if await self._claim(if_empty=True) == 0:
                await self._write(0, values)

    async def _claim(self, *, if_empty: bool) -> int:
        """Get a new fencing token, and return the number of the next version; see `ClaimTable`."""
        router, known = self._router, self._token

        async def send(call: GroupCall) -> ClaimReply:
            return await call.request(ClaimTable(router.table, call.group.refs, token, if_empty))

        for _ in range(MAX_CLAIMS):
            token = (known // WRITER_IDS + 1) * WRITER_IDS + self._id
            (reply,) = await router.send_to_all(send, slices=[COMMIT_SLICE])
            if reply.token == token:
                self._token = token
                return reply.next_version
            if self._token or (if_empty and reply.next_version):
                break
            known = reply.token
        raise Fenced(
            f"another writer has taken over table {router.table!r}: stop this one, or open the "
            "table again to take it back"
        )

    async def _write(self, number: int, values: Floats) -> None:
        router = self._router

        async def send(call: GroupCall) -> None:
            part = call.part(values)
            if COMMIT_SLICE in call.group.indices:
                # This request may still be sent after the call has failed, and the caller has gone on
                # to change the values.
                part = memoryview(bytes(part))
            message = WriteVersion(router.table, call.group.refs, self._token, number)
            await call.request(message, [part])

        if others := [index for index in range(router.entry.slices) if index != COMMIT_SLICE]:
            await router.send_to_all(send, slices=others)
        await router.send_to_all(send, slices=[COMMIT_SLICE])


async def read_version(router: Router, minimum: int, timeout: float) -> PublishedVersion | None:
    """Pull the newest version, as soon as its number is at least ``minimum``.

    Returns:
        The version, or None if no such version was published within ``timeout`` seconds.
    """
    if (number := await _await_version(router, minimum, timeout)) is None:
        return None
    spec, started = router.entry.spec, asyncio.get_running_loop().time()
    weights = aligned(spec.size)

    async def read(version: int) -> list[int]:
        async def send(call: GroupCall) -> list[int]:
            message = PullVersion(router.table, call.group.refs, version)
            reply = await call.request(message, into=[call.part(weights)])
            return [found.step for found in reply.versions]

        return [*chain(*await router.send_to_all(send))]

    if {*await read(number)} != {number}:  # the writer is faster than this reader
        number = await read_held_step(router, read, number, started)
    return PublishedVersion(number, unflatten(spec, weights))


async def _await_version(router: Router, minimum: int, timeout: float) -> int | None:
    """Return the newest version's number once it is at least ``minimum``, or None on timeout.

    Each long poll has the router's timeout, so a silent shard is an error however long the wait is.
    """
    deadline = Deadline(timeout)

    async def poll(call: GroupCall) -> int | None:
        wait = max(min(deadline.remaining, LONG_POLL_FRACTION * call.retry.remaining), 0.0)
        reply = await call.request(AwaitVersion(router.table, call.group.refs, minimum, wait))
        return reply.version

    while True:
        (newest,) = await router.send_to_all(poll, slices=[COMMIT_SLICE])
        if newest is not None and newest >= minimum:
            return newest
        if deadline.remaining <= 0:
            return None
