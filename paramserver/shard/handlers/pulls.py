"""Handles pulls of weights and of rows."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from paramserver.base import PeerId
from paramserver.errors import (
    NotReady,
)
from paramserver.rpc import (
    HandlerResult,
    LongPoll,
    Request,
    Response,
    await_response,
    handles,
)
from paramserver.shard import replies
from paramserver.shard.applier import Applier
from paramserver.shard.handlers.base import AnyRequest, Responder, ShardHandlers
from paramserver.shard.holds import StepHolds
from paramserver.shard.messages import (
    HeldSteps,
    HoldStep,
    ListRows,
    Pull,
    PullReply,
    PullRows,
    PullRowsReply,
    ReleaseStep,
)
from paramserver.shard.rows import requests as row_requests
from paramserver.shard.slice import Slice
from paramserver.shard.store import SliceStore
from paramserver.shard.table import ShardTable, TableReplication


class PullHandlers(ShardHandlers):
    """Serves each pull once its slices have reached its step, or hold a read lease."""

    def __init__(self, me: PeerId, applier: Applier, store: SliceStore, *, wait: float) -> None:
        super().__init__(me, applier, store, wait=wait)
        self._holds = StepHolds()

    def release_lost_holds(self) -> None:
        """End the holds on slices that this shard no longer serves. Call it after each new map."""
        self._holds.release_lost(self._store.tables)

    @handles(Pull)
    def _pull(self, request: Request[Pull]) -> HandlerResult:
        message = request.message
        table, slices = self._find(request, message.table, message.slices)
        uncommitted = (
            message.uncommitted and table.serves_uncommitted and table.spec.combine != "solver"
        )

        def read(ready: bool) -> HandlerResult:
            if not ready:
                reason = replies.why_unreadable(table, slices, message.step)
                return Response(PullReply(False, [], reason=reason))
            return self._weights(request, message, table, slices, uncommitted=uncommitted)

        return self._read(request, table, slices, message.step, read, uncommitted=uncommitted)

    @handles(PullRows)
    def _pull_rows(self, request: Request[PullRows]) -> HandlerResult:
        message = request.message
        table, slices = self._find(request, message.table, message.slices)
        keys = row_requests.parse_pull(table, message, slices, request.body)
        uncommitted = message.in_step and table.serves_uncommitted

        def read(ready: bool) -> Response:
            if not ready:
                reason = replies.why_unreadable(table, slices, message.step)
                raise NotReady(f"table {table.name!r} {reason}")
            request.require_room(row_requests.pull_size(table, message))
            versions, weights = row_requests.pull(table, message, slices, keys, uncommitted)
            return Response(PullRowsReply(versions), weights)

        return self._read(request, table, slices, message.step, read, uncommitted=uncommitted)

    @handles(ListRows)
    def _list_rows(self, request: Request[ListRows]) -> HandlerResult:
        message = request.message
        table, slices = self._find(request, message.table, message.slices)

        def read(ready: bool) -> Response:
            if not ready:
                reason = replies.why_unreadable(table, slices, message.step)
                raise NotReady(f"table {table.name!r} {reason}")
            request.require_room(row_requests.page_size(message, slices[0]))
            return Response(*row_requests.list_rows(message, slices[0]))

        return self._read(request, table, slices, message.step, read, uncommitted=False)

    @handles(HoldStep)
    async def _hold_step(self, request: Request[HoldStep]) -> Response:
        message = request.message
        table, slices = self._find(request, message.table, message.slices)
        table.require_steps()
        reached = partial(replies.has_reached, table, slices, message.step, uncommitted=False)
        await self._applier.published.until(reached, self._wait, table.name)
        table, slices = self._find(request, message.table, message.slices)
        if any(slice_.committed is None for slice_ in slices):
            raise NotReady(f"table {table.name!r} {replies.why_unreadable(table, slices, None)}")
        return Response(HeldSteps(self._holds.hold(request, table, slices)))

    @handles(ReleaseStep)
    def _release_step(self, request: Request[ReleaseStep]) -> Response:
        self._holds.release(request.message.reader)
        return Response(HeldSteps([]))

    def _read(
        self,
        request: AnyRequest,
        table: ShardTable,
        slices: Sequence[Slice],
        step: int | None,
        read: Responder,
        *,
        uncommitted: bool,
    ) -> HandlerResult:
        """Wait until the slices may serve a pull, and then call ``read(True)``.

        If the long poll times out first, ``read(False)`` is called. A pull without a ``step`` needs a
        read lease, which is checked just before the reply is built, because it may expire during the
        wait. A pull that names its BSP step needs no lease, because a step's weights are the same on
        every replica.
        """
        if step is not None:
            table.require_steps()
        replication = table.replication if step is None else None

        def reply(ready: bool) -> HandlerResult:
            if not ready or replication is None or replication.has_read_lease(slices):
                return read(ready)
            return self._pull_with_lease(request, table, replication, slices, read)

        def reached() -> bool:
            if self._applier.writes_rows and any(s.rows and s.rows.unwritten for s in slices):
                return False
            return replies.has_reached(table, slices, step or 0, uncommitted=uncommitted)

        return self._reply_when(request, table, reached, reply)

    async def _pull_with_lease(
        self,
        request: AnyRequest,
        table: ShardTable,
        replication: TableReplication,
        slices: Sequence[Slice],
        read: Responder,
    ) -> Response:
        """Reply to a pull once all slices hold a read lease. A stopped table serves pulls too.

        Progress in replication extends the wait only until the changes from before the pull are
        committed. If a round trip takes longer than the lease lasts, nothing can renew the lease, so a
        stream of later pushes could otherwise keep the pull waiting forever.
        """
        leased = partial(replication.has_read_lease, slices)
        committed = replication.commit_condition(slices)
        changes = self._applier.published

        def is_settled() -> bool:
            return leased() or committed()

        poll = LongPoll(request, is_settled, changes, self._wait, table.transferred, table.name)
        ready = await poll.wait() and await changes.until(leased, self._wait)
        return await await_response(read(ready))
