"""The aggregator, which stands between the workers of one host and a reducer on another host.

To its workers, the aggregator looks like the chunk's reducer. It adds their sums, and waits until they
have all checked in. It then sends the reducer one request in their name, and serves the total to each
of them. So a chunk leaves the host once, and its total enters once (Jiang et al. 2020, BytePS).

An aggregator decides nothing. It never checks in for a worker that has not asked it to, and only the
reducer closes a chunk. Every aggregator is also one of the run's reducers, so its loss changes their
version, and the workers send everything again.

What arrives later, such as the parts of an evicted worker, follows in a further request. For example,
the aggregator sends the sum of parts 0 and 1, and the worker with parts 2 and 3 dies on another host.
If this host computes those too, the aggregator sends the sum of all four, which replaces the first.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace

import numpy as np

from paramserver.errors import BadMessage, ParamserverError
from paramserver.rpc import ConnectionPool
from paramserver.shard.reducer.chunks import Addition, ChunkSum, ReducedChunk, Reduction
from paramserver.shard.reducer.messages import ChunkRef, GroupSubtree, ReduceChunk, Weighting
from paramserver.shard.reducer.payloads import (
    OutgoingSum,
    compress_total,
    decode_total,
    encode_sums,
    total_room,
)
from paramserver.shard.reducer.precision import STORAGE_TYPES


@dataclass(eq=False, slots=True)
class AggregatedChunk(ReducedChunk):
    """An aggregator's state for one chunk. No I/O.

    Attributes:
        request: The latest request of a worker.
        restorers: The ranks that have the total, and send it to the reducer themselves.
        sent: The subtrees that the reducer has, or that are on their way.
        sent_live: The live ranks in the latest request to the reducer.
        pending: The number of requests to the reducer that have not ended.
        ended: The number of those that have.
        error: Why the last one has failed, if it has.
        received: The total, once the reducer has sent it.
    """

    adds_groups = False

    request: ReduceChunk | None = None
    restorers: set[int] = field(default_factory=set)
    sent: set[GroupSubtree] = field(default_factory=set)
    sent_live: list[int] = field(default_factory=list)
    pending: int = 0
    ended: int = 0
    error: ParamserverError | None = None
    received: ChunkSum | None = None

    def close(self, ref: ChunkRef) -> bool:
        """Set the chunk's `total` once it was `received`; return True if this call has set it."""
        if self.total is not None or self.received is None:
            return False
        self.total = self.received
        self.clear()
        return True

    def next_request(self) -> tuple[ReduceChunk, dict[GroupSubtree, ChunkSum]] | None:
        """Return the request to send to the reducer now, if any, and the sums for its body.

        The sums stay unchanged until the caller releases them.
        """
        request = self.request
        if request is None or self.members is None or self.total is not None or self.additions:
            return None
        assert request.route is not None
        ranks = sorted(self.members.intersection(request.route.neighbors) - self.restorers)
        if not ranks or not self.notes.keys() >= set(ranks):
            return None
        sums = {
            GroupSubtree(span.start, span.stop, self.parts[group], group, self.groups): term
            for group, tree in self.trees.items()
            for span, term in tree.items()
        }
        sums = {subtree: term for subtree, term in sums.items() if subtree not in self.sent}
        live = sorted(self.members)
        if self.pending and not sums and live == self.sent_live:
            return None
        self.pending += 1
        self.sent.update(sums)
        self.sent_live = live
        for term in sums.values():
            term.acquire()
            if term.values is not None:
                term.values.flags.writeable = False
        first_lacking = int(self.first_lacking)
        return replace(request, ranks=ranks, live=live, first_lacking=first_lacking), sums

    def encode(self, request: ReduceChunk, subtree: GroupSubtree, term: ChunkSum) -> OutgoingSum:
        """Return a sum in the form in which a worker with all its parts would have sent it."""
        assert request.route is not None
        weighting = None
        if within := self.weightings_within(subtree).values():
            weights = [weight for one in within for weight in one.weights]
            weighting = Weighting(min(one.unit for one in within), weights)
        values = term.values
        if values is None:
            return OutgoingSum(subtree, weighting, [])
        if request.chunk.codec:
            values = compress_total(request.chunk.codec, values)
        elif request.route.may_round and request.chunk.dtype == "bfloat16":
            values = np.empty(self.size, STORAGE_TYPES["bfloat16"])
            Addition(values, (term,)).run()
        return OutgoingSum(subtree, weighting, [values.view(np.uint8).data])


@dataclass(eq=False)
class Aggregator:
    """Sends the sums of a host's workers to their reducers, under one version of a run's reducers.

    A request is not retried here. Its error goes to the workers, whose next poll causes another one.

    Attributes:
        reduction: The chunks.
        reducers: The addresses of the run's reducers.
        pool: Connections to them.
        attempt: The run's attempt.
        timeout: The seconds that a request may go without progress.
        announce: Called with a chunk's number when a request for it has ended.
        tasks: The running requests, which `close` cancels.
    """

    reduction: Reduction[AggregatedChunk]
    reducers: Sequence[str]
    pool: ConnectionPool
    attempt: int
    timeout: float
    announce: Callable[[int], None]
    tasks: dict[asyncio.Task[None], None] = field(default_factory=dict)

    def forward(self, chunk: AggregatedChunk) -> None:
        """Start a request to the chunk's reducer, if one is due."""
        if (due := chunk.next_request()) is None:
            return
        request, sums = due
        outgoing = [chunk.encode(request, subtree, term) for subtree, term in sums.items()]

        def end(task: asyncio.Task[None]) -> None:
            del self.tasks[task]
            for term in sums.values():
                term.release()
            if not task.cancelled():
                task.result()

        task = asyncio.create_task(self._exchange(chunk, request, outgoing))
        task.add_done_callback(end)
        self.tasks[task] = None

    async def _exchange(
        self, chunk: AggregatedChunk, request: ReduceChunk, sums: list[OutgoingSum]
    ) -> None:
        """Send one request to the reducer, and record its outcome in ``chunk``."""
        ref = request.chunk
        try:
            await self._fetch_total(chunk, request, sums)
            chunk.error = None
        except ParamserverError as error:
            chunk.error = error.copy()
            chunk.sent.difference_update(one.subtree for one in sums)
        chunk.pending -= 1
        chunk.ended += 1
        if not self.reduction.has_dropped(ref):
            self.reduction.settle(ref, chunk)
        self.announce(ref.number)

    async def _fetch_total(
        self, chunk: AggregatedChunk, request: ReduceChunk, sums: list[OutgoingSum]
    ) -> None:
        """Poll the reducer once, and store the total in ``chunk`` if it arrives."""
        ref = request.chunk
        scratch = self.reduction.scratch(chunk)
        assert request.route is not None and chunk.members is not None  # noqa: PT018
        if scratch is None or request.route.reducer >= len(self.reducers):
            raise BadMessage(f"chunk {ref.number} has no reducer {request.route.reducer}")
        into = scratch.view(np.uint8)[: total_room(ref)].data
        headers, body = encode_sums(ref, sums, compresses=request.compresses)
        reply = await self.pool.request(
            self.reducers[request.route.reducer],
            replace(request, room=len(into), sums=headers, route=None),
            body,
            timeout=self.timeout,
            into=[into],
            attempt=self.attempt,
        )
        chunk.members.difference_update(reply.evicted)
        if reply.size is not None:
            total = decode_total(ref, reply, into)
            chunk.received = ChunkSum(np.frombuffer(total, np.uint8) if total else None)

    def close(self) -> None:
        """Cancel all requests, and free the chunks."""
        for task in self.tasks:
            task.cancel()
        self.reduction.drop_before(1 << 64)
