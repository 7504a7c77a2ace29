"""Handles the requests of those who manage a table, such as a driver or a scheduler."""

from __future__ import annotations

from paramserver.base import PeerId
from paramserver.rpc import (
    HandlerResult,
    Request,
    Response,
    await_response,
    handles,
)
from paramserver.shard import loading
from paramserver.shard.handlers.base import ShardHandlers
from paramserver.shard.messages import (
    Evict,
    EvictReply,
    Initialize,
    InitializeReply,
)
from paramserver.shard.replication.messages import DedupEntry, EntryKind
from paramserver.shard.vectors.messages import CombineVectors, ComputeReply
from paramserver.shard.vectors.operations import ComputeWork


class ControlHandlers(ShardHandlers):
    """Initializes slices, combines solver vectors, and fences evicted workers."""

    @handles(Initialize)
    def _initialize(self, request: Request[Initialize]) -> HandlerResult:
        message = request.message
        table, slices = self._find(request, message.table, message.slices)
        table.raise_if_restoring(slices)
        count = loading.initialize(table, slices, self._body(request, slices))
        self._applier.published.notify()
        return self._after_commit(request, table, slices, lambda: Response(InitializeReply(count)))

    @handles(CombineVectors)
    async def _compute(self, request: Request[CombineVectors]) -> Response:
        message = request.message
        table, slices = self._find(request, message.table, message.slices)
        body = self._body(request, slices if message.put is not None else ())
        table.raise_if_paused(max(slice_.n for slice_ in slices))
        work = ComputeWork(table, slices, message, body)
        await self._applier.submit(work, request.keep().release)

        def reply() -> Response:
            owner = max(slice_.vectors.owner for slice_ in slices)
            return Response(ComputeReply(work.dots, owner), [a.data.cast("B") for a in work.output])

        return await await_response(self._after_commit(request, table, slices, reply))

    @handles(Evict)
    def _evict(self, request: Request[Evict]) -> HandlerResult:
        message = request.message
        table, slices = self._find(request, message.table, message.slices)
        highest = table.dedup.evict(PeerId(message.worker, message.incarnation))
        for slice_ in slices:
            if slice_.shadows is not None:
                slice_.shadows.release(str(PeerId(message.worker, message.incarnation)))
        if table.replication is not None:
            entry = DedupEntry(message.worker, message.incarnation, kind=EntryKind.EVICTED)
            table.replication.record(slices, entry)
        return self._after_commit(request, table, slices, lambda: Response(EvictReply(highest)))
