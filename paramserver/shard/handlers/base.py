"""What all request handlers of a shard share: finding slices, parsing bodies, and waiting."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

import numpy as np

from paramserver.base import Floats, PeerId
from paramserver.config import Rows
from paramserver.errors import (
    BadMessage,
    NonFinite,
    NotReady,
)
from paramserver.rpc import (
    DeferredResponse,
    HandlerResult,
    LongPoll,
    Request,
)
from paramserver.shard import replies
from paramserver.shard.applier import Applier
from paramserver.shard.compression import service as compressed
from paramserver.shard.dense import ranges
from paramserver.shard.messages import (
    Pull,
    Push,
    PushedSlice,
    PushSums,
    SliceRef,
)
from paramserver.shard.rows import requests as row_requests
from paramserver.shard.slice import Slice
from paramserver.shard.store import SliceStore
from paramserver.shard.table import ShardTable

AnyRequest = Request[object]
Responder = Callable[[bool], HandlerResult]
"""A function that builds a response after a long poll.

Its argument is True if the awaited condition was met, and False if the long poll timed out.
"""


class ShardHandlers:
    """The base class of a group of request handlers. It takes the arguments of `Shard`."""

    def __init__(self, me: PeerId, applier: Applier, store: SliceStore, *, wait: float) -> None:
        self._me = me
        self._applier = applier
        self._store = store
        self._wait = wait

    def _find(
        self, request: AnyRequest, name: str, refs: Sequence[SliceRef | PushedSlice]
    ) -> tuple[ShardTable, list[Slice]]:
        """Return the table and the slices that a request addresses.

        The method raises `WrongAttempt` if the request is meant for an earlier or later table of that
        name.
        """
        table = self._store.table(name)
        request.require_attempt(table.attempt, table.label)
        return table, self._store.find(table, refs)

    def _reply_when(
        self,
        request: AnyRequest,
        table: ShardTable,
        ready: Callable[[], bool],
        reply: Responder,
        wait: float = math.inf,
        *,
        extend: bool = True,
    ) -> HandlerResult:
        """Answer a request with ``reply`` as soon as ``ready()`` is true, or when the wait times out.

        ``reply`` receives whether the condition was met. The wait takes at most ``wait`` seconds or the
        long-poll timeout. With ``extend``, it starts over whenever the table's replication progresses.

        Raises:
            Rejected: The condition is not met and the table is stopped.
        """
        if ready():
            return reply(True)
        table.raise_if_stopped()

        def is_ready() -> bool:
            if ready():
                return True
            table.raise_if_stopped()
            return False

        changes = self._applier.published
        timeout = min(wait, self._wait)
        transferred = table.transferred if extend else lambda: 0
        poll = LongPoll(request, is_ready, changes, timeout, transferred, table.name)
        return DeferredResponse(poll, reply)

    def _after_commit(
        self,
        request: AnyRequest,
        table: ShardTable,
        slices: Sequence[Slice],
        reply: Callable[[], HandlerResult],
        *,
        confirm: bool = False,
    ) -> HandlerResult:
        """Reply once the slices' current changes are committed on all replicas.

        With ``confirm``, the backups must also confirm that this shard is still the primary.
        """
        if table.replication is None:
            return reply()

        def respond(committed: bool) -> HandlerResult:
            if not committed:
                raise NotReady(f"the backups of table {table.name!r} are not responding: retry")
            return reply()

        if confirm:
            confirmed = table.replication.confirm_condition(slices)
            return self._reply_when(request, table, confirmed, respond)
        return self._reply_when(request, table, table.replication.commit_condition(slices), respond)

    def _weights(
        self,
        request: AnyRequest,
        pull: Pull,
        table: ShardTable,
        slices: Sequence[Slice],
        *,
        uncommitted: bool = False,
    ) -> HandlerResult:
        """Return the reply to a ``pull`` of slices that may serve it.

        Raises:
            Overloaded, ShadowLost: The worker must ask again.
        """
        if pull.shadows and pull.ranges is not None:
            raise BadMessage("a compressed pull cannot have ranges")
        if pull.shadows:
            table.has_shadows = table.codec is not None
            extra = compressed.extra_copies(self._store)
            reply = compressed.pull_reply(
                self._applier, table, slices, pull, uncommitted=uncommitted, extra=extra
            )
            self._store.on_shadows(request.connection, table.name, pull.worker)
            return reply
        response = replies.pull_reply(
            slices, pull.step, uncommitted=uncommitted, ranges=pull.ranges
        )
        request.require_room(body=response.body)
        return response

    def _body(self, request: AnyRequest, slices: Sequence[Slice], arrays: int = 1) -> Floats:
        """Return a body that must have this many plain ``arrays`` for each of the slices."""
        expected = 0
        for slice_ in slices:
            expected += slice_.size * 4 * arrays
        return self._words(request, expected)

    def _words(self, request: AnyRequest, expected: int) -> Floats:
        if len(request.body) != expected:
            raise BadMessage(f"the body has {len(request.body)} bytes, expected {expected}")
        return np.frombuffer(request.body, np.float32)

    def _pushed(
        self,
        request: Request[Push | PushSums],
        table: ShardTable,
        slices: Sequence[Slice],
        counts: Sequence[Sequence[int]],
        decoded: Floats | None,
        *,
        sets_rows: bool = False,
    ) -> tuple[Floats, list[list[Rows]]]:
        """Parse the body of a push into its dense gradient values and its row gradients.

        The row gradients are a nested list, indexed first by gradient and then by slice. If the push
        has ranges, the values are only those.
        """
        body = request.body
        encoded = decoded is not None
        has_rows = bool(table.spec.rows) or any(counts)
        if (used := request.message.ranges) is not None:
            if has_rows or encoded or len(counts) != 1 or len(body) != 4 * ranges.count(used):
                raise BadMessage(
                    "a push with ranges must have their plain values, and nothing else"
                )
            ranges.split(used, [slice_.size for slice_ in slices])
            return np.frombuffer(body, np.float32), []
        if not has_rows and not encoded:
            return self._body(request, slices, len(counts)), []
        size = len(counts) * (
            compressed.encoded_size(table, slices) if encoded else sum([4 * s.size for s in slices])
        )
        if len(body) < size or (len(body) > size and not has_rows):
            raise BadMessage(f"the body has {len(body)} bytes, expected {size}")
        rows = []
        if has_rows:
            rows = row_requests.parse_push(table, slices, counts, body[size:], sets_rows=sets_rows)
        return np.frombuffer(body[:size], np.float32) if decoded is None else decoded, rows

    def _after_decoding(
        self,
        request: Request[Push | PushSums],
        count: int,
        then: Callable[[Floats | None], HandlerResult],
    ) -> HandlerResult:
        """Call ``then`` with the ``count`` decoded gradients, or None if they are not compressed."""
        if not request.message.encoded:
            return then(None)
        table, slices = self._find(request, request.message.table, request.message.slices)
        return compressed.after_decoding(self._applier, table, slices, count, request.body, then)

    def _rejection(self, reason: str) -> NonFinite:
        return NonFinite(f"{reason}: {self._me.name} did not apply it")
