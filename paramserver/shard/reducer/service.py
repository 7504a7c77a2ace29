"""The reducer's request handlers."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from paramserver.base import LONG_POLL_FRACTION, Notifier, PeerId, cancel_and_wait
from paramserver.cluster import ClusterMap
from paramserver.errors import BadMessage, Evicted, Moved
from paramserver.rpc import (
    ConnectionPool,
    DeferredResponse,
    Done,
    HandlerResult,
    LongPoll,
    Request,
    Response,
    handles,
    size_class,
)
from paramserver.shard.dense.sums import HeldBodies, HeldBody
from paramserver.shard.reducer.aggregator import AggregatedChunk, Aggregator
from paramserver.shard.reducer.chunks import (
    Addition,
    ChunkSum,
    ReducedChunk,
    Reduction,
    check_gathered,
)
from paramserver.shard.reducer.lossless import compress_lossless, decompress_lossless
from paramserver.shard.reducer.messages import ChunkRef, ChunkTotal, ReduceChunk, RestoreTotal
from paramserver.shard.reducer.payloads import compress_total, decompress
from paramserver.shard.reducer.precision import STORAGE_TYPES
from paramserver_kernels.codec import REFERENCE, CodecName, CodecRunner

MAX_INLINE_SIZE = 1 << 19
"""The most elements of a chunk that is added on the event loop (about 0.2 ms)."""


class _Served(NamedTuple):
    """What a shard holds for one version of a run's reducers."""

    attempt: int
    reducers_version: int
    reduction: Reduction[ReducedChunk]
    aggregator: Aggregator

    def reduction_for(self, message: ReduceChunk | RestoreTotal) -> Reduction[Any]:
        """Return the aggregator's chunks or the reducer's, whichever a request is meant for."""
        return self.aggregator.reduction if message.route else self.reduction

    def close(self) -> None:
        """Free all chunks."""
        self.reduction.drop_before(1 << 64)
        self.aggregator.close()


class Reducer:
    """The service that adds up the arrays, such as gradients, of a script's workers.

    It serves a run if this peer is one of its `ClusterMap.reducers`. For the chunks of reducers on
    other hosts, it then also acts as an aggregator.

    Args:
        me: This peer.
        pool: Connections to the other reducers.
        memory: The most bytes that one run's chunks may take, in each of the two roles.
        timeout: The cluster's request timeout, in seconds.

    Attributes:
        find_runner: Returns what encodes and decodes chunks, given their codec and their size. A shard
            with a device replaces the default, which uses NumPy.
    """

    def __init__(self, me: PeerId, pool: ConnectionPool, *, memory: int, timeout: float) -> None:
        self._me = me
        self._pool = pool
        self._memory = memory
        self._timeout = timeout
        self.find_runner: Callable[[CodecName, int], CodecRunner] = lambda *_: REFERENCE
        self._served: dict[str, _Served] = {}
        self._bodies = HeldBodies()
        self._changes = Notifier()  # the topic is a chunk's number

    def apply_map(self, cluster_map: ClusterMap) -> None:
        """Adopt a new cluster map, discarding the sums of each run whose reducers have changed.

        The workers then send their sums again. This is necessary even if the same chunks stay on this
        peer, which may have missed a map in which another peer computed their totals.
        """
        before = self._served
        self._served = {}
        for name, run in cluster_map.runs.items():
            reducers = cluster_map.reducers(name)
            if run.script is None or all(one.id != self._me for one in reducers):
                continue
            key = run.attempt, run.script.reducers_version
            if name in before and before[name][:2] == key:
                self._served[name] = before.pop(name)
                continue
            aggregator = Aggregator(
                Reduction(AggregatedChunk, self._memory),
                [one.address for one in reducers],
                self._pool,
                run.attempt,
                self._timeout,
                self._announce,
            )
            self._served[name] = _Served(*key, Reduction(ReducedChunk, self._memory), aggregator)
        for served in before.values():
            served.close()
        self._changes.notify()

    async def close(self) -> None:
        """Cancel the aggregators' requests, and wait for them."""
        tasks = [task for served in self._served.values() for task in served.aggregator.tasks]
        await cancel_and_wait(*tasks)

    def _announce(self, chunk: int) -> None:
        """Wake the polls for the chunks with this number."""
        self._changes.notify(str(chunk))

    def _served_for(self, request: Request[ReduceChunk | RestoreTotal]) -> _Served:
        """Return the state of a request's run, or raise `Moved` if it has other reducers here."""
        ref = request.message.chunk
        served = self._served.get(ref.run)
        if served is None or served[:2] != (request.attempt, ref.reducers_version):
            raise Moved(f"{self._me.name} has other reducers for run {ref.run!r:.200}")
        return served

    def _hold(self, request: Request[object]) -> HeldBody:
        """Take a request's body over, so that it is freed with its last sum, and not with the reply."""
        return HeldBody(self._bodies, size_class(len(request.body)), request.keep().release)

    @handles(RestoreTotal)
    def _restore(self, request: Request[RestoreTotal]) -> Response:
        message = request.message
        ref = message.chunk
        served = self._served_for(request)
        reduction = served.reduction_for(message)
        chunk = reduction.chunk(ref, len(request.body))
        if chunk is not None and chunk.total is None:
            if isinstance(chunk, AggregatedChunk):
                chunk.restorers.add(message.rank)
            else:
                # The total is not decoded and encoded again, so that all workers get the same bytes.
                total = np.frombuffer(bytes(request.body), np.uint8) if request.body else None
                chunk.restored[message.rank] = ChunkSum(total)
            reduction.check_in(chunk, message.rank, message.live, b"")
            self._settle(served, reduction, ref, chunk)
        return Response(Done())

    @handles(ReduceChunk)
    def _reduce(self, request: Request[ReduceChunk]) -> HandlerResult:
        message = request.message
        ref = message.chunk
        served = self._served_for(request)
        reduction = served.reduction_for(message)
        # A sum becomes float32, however small it is on the network.
        decoded = 4 * ref.size * sum(1 for header in message.sums if header.size)
        chunk = reduction.chunk(ref, max(len(request.body), decoded))
        runner = self.find_runner(ref.codec, ref.size) if ref.codec else REFERENCE
        held = self._hold(request)
        try:
            if chunk is not None and chunk.total is None:
                try:
                    _store(request, held, reduction, chunk, runner)
                finally:
                    self._settle(served, reduction, ref, chunk)
        finally:
            held.release()
        if not ref.number and message.ranks[0] == message.live[0]:
            self._announce(0)  # others may be waiting in a different collective
        ended = chunk.ended if isinstance(chunk, AggregatedChunk) else 0

        def has_reply() -> bool:
            self._served_for(request)
            if chunk is None or chunk.is_ready:
                return True
            if isinstance(chunk, AggregatedChunk):
                return chunk.ended > ended
            return reduction.oldest_label(ref, message.live[0]) is not None

        if has_reply():
            return _reply(message, reduction, chunk, runner)
        wait = LONG_POLL_FRACTION * self._timeout
        poll = LongPoll(request, has_reply, self._changes, wait, topic=str(ref.number))
        return DeferredResponse(poll, lambda _: _reply(message, reduction, chunk, runner))

    def _settle(
        self, served: _Served, reduction: Reduction[Any], ref: ChunkRef, chunk: ReducedChunk
    ) -> None:
        """Act on a request that has changed a chunk."""
        reduction.settle(ref, chunk)
        self._add(served, chunk, ref.number)

    def _add(self, served: _Served, chunk: ReducedChunk, number: int) -> None:
        """Run a chunk's additions in order, on a thread if they are large, and pass its sum on."""
        if chunk.adding:
            return
        if batch := chunk.additions[:]:
            chunk.adding = True
            added = partial(self._added, served, chunk, number, len(batch))
            if chunk.size > MAX_INLINE_SIZE:
                running = asyncio.get_running_loop().run_in_executor(None, _run, batch)
                running.add_done_callback(added)
            else:
                _run(batch)
                added()
        elif chunk.is_ready:
            self._announce(number)
        elif isinstance(chunk, AggregatedChunk):
            served.aggregator.forward(chunk)

    def _added(
        self,
        served: _Served,
        chunk: ReducedChunk,
        number: int,
        count: int,
        running: asyncio.Future[None] | None = None,
    ) -> None:
        if running is not None:
            running.result()
        for addition in chunk.additions[:count]:
            for operand in addition.operands:
                operand.release()
        del chunk.additions[:count]
        chunk.adding = False
        self._add(served, chunk, number)


def _run(additions: list[Addition]) -> None:
    for addition in additions:
        addition.run()


def _store(
    request: Request[ReduceChunk],
    held: HeldBody,
    reduction: Reduction[Any],
    chunk: ReducedChunk,
    runner: CodecRunner,
) -> None:
    """Add a request's sums to an open chunk, and record its check-in.

    Raises:
        BadMessage: The request is invalid.
        OutOfMemory: A sum does not fit.
    """
    message = request.message
    ref = message.chunk
    rest = request.body
    if sum(header.size for header in message.sums) > len(rest):
        raise BadMessage(f"the body has only {len(rest)} bytes, fewer than its sums")
    for header in message.sums:
        term = _decode(ref, rest[: header.size], header.original_size, held, runner)
        reduction.contribute(chunk, header.subtree, term, header.weighting)
        rest = rest[header.size :]
    note = bytes(rest)
    for rank in message.ranks:
        if not ref.number:
            reduction.record_label(ref, rank, message.label)
        if message.checks_in:
            reduction.check_in(chunk, rank, message.live, note, message.first_lacking)
    if isinstance(chunk, AggregatedChunk):
        chunk.request = message


def _decode(
    ref: ChunkRef, body: memoryview, original_size: int, held: HeldBody, runner: CodecRunner
) -> ChunkSum:
    """Return the sum whose bytes are ``body``, a part of ``held``. It takes no reference to that."""
    if not body:
        return ChunkSum(None)
    if not ref.size:
        return ChunkSum(np.frombuffer(bytes(body), np.uint8))
    if ref.codec:
        values = np.empty(ref.size, np.float32)
        decompress(ref.codec, body, values, runner)
        return ChunkSum(values)
    size = original_size or len(body)
    dtype = STORAGE_TYPES["float32" if size == 4 * ref.size else ref.dtype]
    if size != dtype.itemsize * ref.size:
        raise BadMessage(f"a sum has {size} bytes, expected {dtype.itemsize * ref.size}")
    if not original_size:
        return ChunkSum(np.frombuffer(body, dtype), held)
    values = np.empty(ref.size, dtype)
    decompress_lossless(body, values.view(np.uint8).data, ref.size)
    return ChunkSum(values)


def _reply(
    message: ReduceChunk, reduction: Reduction[Any], chunk: ReducedChunk | None, runner: CodecRunner
) -> Response:
    """Return the total if it is ready.

    Raises:
        Evicted: The other workers have gone on without these.
        UserError: The gathered bytes exceed their limit.
        ParamserverError: An aggregator's last request to the reducer has failed.
    """
    ref = message.chunk
    if chunk is None or (chunk.members is not None and chunk.members.isdisjoint(message.ranks)):
        raise Evicted("this worker was evicted, and the others have continued without it")
    if chunk.total is None or not chunk.is_ready or not message.checks_in:
        if isinstance(chunk, AggregatedChunk) and chunk.error is not None:
            raise chunk.error.copy()
        return Response(ChunkTotal(None, oldest_label=reduction.oldest_label(ref, message.live[0])))
    evicted = sorted(set(message.live).difference(chunk.members or ()))
    if (values := chunk.total.values) is None:
        return Response(ChunkTotal(0, evicted=evicted))
    if ref.codec and values.dtype == np.float32:  # only the first reply encodes it
        values = compress_total(ref.codec, values, runner)
        chunk.total = ChunkSum(values)
    check_gathered(values.nbytes)
    total = values.view(np.uint8).data
    if message.compresses and ref.size and not (ref.codec or message.route):
        if chunk.compressed is None:
            chunk.compressed = compress_lossless([total], ref.size) or b""
        if chunk.compressed:
            return Response(ChunkTotal(len(chunk.compressed), True, evicted), [chunk.compressed])
    body = [total] if len(total) <= message.room else []
    return Response(ChunkTotal(len(total), evicted=evicted), body)
