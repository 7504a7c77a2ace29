"""Publishes the versions of a versioned table, waits for them, and pulls them.

`paramserver.shard.dense.versions` describes the protocol.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from dataclasses import replace
from itertools import chain

from paramserver.base import LONG_POLL_FRACTION, Floats
from paramserver.client.results import PulledTable
from paramserver.client.retry import Deadline
from paramserver.client.routing import GroupCall, Router, find_table
from paramserver.client.selection import ElementSelection
from paramserver.client.versions import read_held_step
from paramserver.errors import DeadlineExceeded, Fenced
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

    def __init__(self) -> None:
        self._turn = asyncio.Lock()
        self._id = secrets.randbits(64) % WRITER_IDS
        self._token = 0
        self._attempt: int | None = None  # of the table that has granted the token
        self._next: int | None = None  # unknown at first, and after a failure

    async def publish(self, router: Router, values: Floats) -> int:
        """Publish ``values``, the result of `pack`, and return the number of their version."""
        async with self._turn:
            # After a failure, requests with the old values may still be on their way. The new token
            # fences them, as it would those of another writer.
            number = self._next
            if number is None or self._attempt != router.attempt:
                number = await self._claim(router, if_empty=False)
            self._next = None
            await self._write(router, number, values)
            self._next = number + 1
            return number

    async def initialize(self, router: Router, values: Floats) -> None:
        """Publish ``values`` as version 0, unless another writer has done so or is doing so."""
        with contextlib.suppress(Fenced):
            if await self._claim(router, if_empty=True) == 0:
                await self._write(router, 0, values)

    async def _claim(self, router: Router, *, if_empty: bool) -> int:
        """Get a new fencing token, and return the number of the next version; see `ClaimTable`."""
        known = self._token
        if known and self._attempt != router.attempt:
            # A restart resets the tokens, so the shards would not refuse a writer that was replaced.
            stored = router.entry.storage
            if stored is None or stored.last_writer % WRITER_IDS != self._id:
                raise _fenced(router.table)
            known = 0

        async def send(call: GroupCall) -> ClaimReply:
            return await call.request(ClaimTable(router.table, call.group.refs, token, if_empty))

        for _ in range(MAX_CLAIMS):
            token = (known // WRITER_IDS + 1) * WRITER_IDS + self._id
            (reply,) = await router.send_to_all(send, slices=[COMMIT_SLICE])
            if reply.token == token:
                self._token = token
                self._attempt = router.attempt
                return reply.next_version
            if self._token or (if_empty and reply.next_version):
                break
            known = reply.token
        raise _fenced(router.table)

    async def _write(self, router: Router, number: int, values: Floats) -> None:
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


def _fenced(table: str) -> Fenced:
    return Fenced(
        f"another writer has taken over table {table!r}: stop this one, or open the table again to "
        "take it back"
    )


async def after_clean_restart(router: Router, seen: int) -> Router | None:
    """Return a router for a table that was restored, or None if a version may have been lost.

    The record of a shutdown is not enough, because the table goes on if other shards replace those
    that left. For example, it records version 7, reaches 9, and crashes before its next checkpoint. So
    the record must also cover ``seen``, the newest version that the caller has published or pulled.

    Raises:
        DeadlineExceeded: The restore has not begun within the router's timeout.
        UnknownTable: The table was dropped.
    """
    source = router.source
    deadline = Deadline(router.timeout)
    while router.table not in source.view.map.tables and not source.view.map.restored:
        if not await source.wait_for_newer(source.view.map.revision, deadline.remaining):
            raise DeadlineExceeded(
                f"the cluster has restarted, but has not restored table {router.table!r} within "
                f"{router.timeout:g} s: see `paramserver status`, and call again"
            )
    entry = find_table(source.view.map, router.table)
    shutdowns = entry.storage.shutdowns if entry.storage else ()
    if any(one.attempt == router.attempt and one.version >= seen for one in shutdowns):
        return replace(router, attempt=entry.attempt)
    return None


async def read_version(
    router: Router, minimum: int, timeout: float, selection: ElementSelection | None
) -> tuple[int, Floats] | None:
    """Pull the newest version, as soon as its number is at least ``minimum``.

    Returns:
        Its number, and all its words or the ``selection``. None if no such version was published within
        ``timeout`` seconds.
    """
    if (number := await await_version(router, minimum, timeout)) is None:
        return None
    spec = router.entry.spec
    started = asyncio.get_running_loop().time()
    buffer = PulledTable(spec, selection)
    slices = None if selection is None else selection.slices(spec.bounds)

    async def read(version: int) -> list[int]:
        async def send(call: GroupCall) -> list[int]:
            span = call.group.start, call.group.stop
            message = PullVersion(router.table, call.group.refs, version, buffer.ranges(*span))
            reply = await call.request(message, into=[buffer.part(*span)])
            return [found.step for found in reply.versions]

        return [*chain(*await router.send_to_all(send, slices=slices))]

    if {*await read(number)} != {number}:  # the writer is faster than this reader
        number = await read_held_step(router, read, number, started)
    return number, buffer.weights


async def await_version(router: Router, minimum: int, timeout: float) -> int | None:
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
