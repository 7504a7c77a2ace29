"""The reducer's request handlers."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import NamedTuple

import numpy as np

from paramserver.base import Notifier, PeerId, Span
from paramserver.cluster import ClusterMap
from paramserver.config import is_subtree
from paramserver.errors import BadMessage, Evicted, Moved
from paramserver.rpc import (
    DeferredResponse,
    HandlerResult,
    LongPoll,
    Request,
    Response,
    handles,
    size_class,
)
from paramserver.shard.dense.sums import HeldBodies, HeldBody
from paramserver.shard.reducer.chunks import (
    Addition,
    ChunkSum,
    ReducedChunk,
    Reduction,
    check_gathered,
)
from paramserver.shard.reducer.messages import (
    MAX_INLINE_BYTES,
    AwaitTotal,
    ChunkRef,
    ChunkTotal,
    Contribute,
    Received,
    RestoreTotal,
)
from paramserver.shard.reducer.payloads import compress_total, decompress
from paramserver.shard.reducer.precision import STORAGE_TYPES

MAX_INLINE_SIZE = 1 << 19
"""The most elements of a chunk that is added on the event loop (about 0.2 ms)."""


class _Served(NamedTuple):
    attempt: int
    reducers_version: int
    reduction: Reduction


class Reducer:
    """The service that adds up the arrays, such as gradients, of a script's workers.

    It serves a run if this peer is one of its `ClusterMap.reducers`.

    Args:
        me: This peer.
        memory: The most bytes that one run's chunks may take.
        wait: Long-poll timeout in seconds.
    """

    def __init__(self, me: PeerId, *, memory: int, wait: float) -> None:
        self._me = me
        self._memory = memory
        self._wait = wait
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
            if run.script is None or all(one.id != self._me for one in cluster_map.reducers(name)):
                continue
            key = run.attempt, run.script.reducers_version
            is_same = name in before and before[name][:2] == key
            self._served[name] = (
                before.pop(name) if is_same else _Served(*key, Reduction(self._memory))
            )
        for served in before.values():
            served.reduction.drop_before(1 << 64)
        self._changes.notify()

    def _reduction(self, request: Request[Contribute | AwaitTotal | RestoreTotal]) -> Reduction:
        ref = request.message.chunk
        served = self._served.get(ref.run)
        if served is None or served[:2] != (request.attempt, ref.reducers_version):
            raise Moved(f"{self._me.name} has other reducers for run {ref.run!r:.200}")
        return served.reduction

    def _term(self, request: Request[Contribute | RestoreTotal]) -> ChunkSum:
        """Decode a request's body into a `ChunkSum`, which the caller must release."""
        body = request.body
        size = request.message.chunk.size
        if not body:
            return ChunkSum(None)
        codec = request.message.chunk.codec
        dtype = STORAGE_TYPES[request.message.chunk.dtype]
        is_encoded = codec or dtype != np.float32
        # A restored total is not decoded and encoded again, so that all workers get the same bytes.
        if not size or (is_encoded and isinstance(request.message, RestoreTotal)):
            return ChunkSum(np.frombuffer(bytes(body), np.uint8))
        if codec:
            values = np.empty(size, np.float32)
            decompress(codec, body, values)
            return ChunkSum(values)
        if len(body) == 4 * size:
            dtype = STORAGE_TYPES["float32"]
        elif len(body) != dtype.itemsize * size:
            raise BadMessage(f"the body has {len(body)} bytes, expected {dtype.itemsize * size}")
        held = HeldBody(self._bodies, size_class(len(body)), request.keep().release)
        return ChunkSum(np.frombuffer(body, dtype), held)

    @handles(Contribute)
    def _contribute(self, request: Request[Contribute]) -> Response:
        message = request.message
        reduction = self._reduction(request)
        span = Span(message.start, message.stop)
        if not is_subtree(span, message.parts):
            raise BadMessage(f"{span} is not a subtree of {message.parts} parts")
        chunk = reduction.chunk(message.chunk, len(request.body))
        if chunk is not None and chunk.total is None:
            term = self._term(request)
            try:
                reduction.contribute(chunk, span, message.parts, term, message.weighting)
            finally:
                term.release()
                self._settle(reduction, message.chunk, chunk)
        return Response(Received())

    @handles(RestoreTotal)
    def _restore(self, request: Request[RestoreTotal]) -> Response:
        message = request.message
        reduction = self._reduction(request)
        chunk = reduction.chunk(message.chunk, len(request.body))
        if chunk is not None and chunk.total is None:
            term = self._term(request)
            try:
                reduction.restore(chunk, message.rank, term)
                reduction.check_in(chunk, message.rank, message.live, b"")
            finally:
                term.release()
                self._settle(reduction, message.chunk, chunk)
        return Response(Received())

    @handles(AwaitTotal)
    def _await_total(self, request: Request[AwaitTotal]) -> HandlerResult:
        message = request.message
        reduction = self._reduction(request)
        ref = message.chunk
        chunk = reduction.chunk(message.chunk, len(request.body))
        if chunk is not None and chunk.total is None:
            if not ref.number:
                reduction.record_label(ref, message.rank, message.label)
            if message.checks_in:
                note = bytes(request.body)
                reduction.check_in(chunk, message.rank, message.live, note, message.first_lacking)
            self._settle(reduction, ref, chunk)
            if not ref.number and message.rank == message.live[0]:
                self._changes.notify("0")  # others may be waiting in a different collective
        if chunk is None:
            return _reply(message, reduction, chunk)

        def has_reply() -> bool:
            self._reduction(request)
            return chunk.is_ready or reduction.oldest_label(ref, message.live[0]) is not None

        if has_reply():
            return _reply(message, reduction, chunk)
        poll = LongPoll(request, has_reply, self._changes, self._wait, topic=str(ref.number))
        return DeferredResponse(poll, lambda _: _reply(message, reduction, chunk))

    def _settle(self, reduction: Reduction, ref: ChunkRef, chunk: ReducedChunk) -> None:
        reduction.settle(ref, chunk)
        self._add(chunk, str(ref.number))

    def _add(self, chunk: ReducedChunk, topic: str) -> None:
        """Run a chunk's additions in order, on a thread if they are large, and announce its total."""
        if chunk.adding:
            return
        if batch := chunk.additions[:]:
            chunk.adding = True
            if chunk.size > MAX_INLINE_SIZE:
                running = asyncio.get_running_loop().run_in_executor(None, _run, batch)
                running.add_done_callback(partial(self._added, chunk, topic, len(batch)))
            else:
                _run(batch)
                self._added(chunk, topic, len(batch))
        elif chunk.is_ready:
            self._changes.notify(topic)

    def _added(
        self,
        chunk: ReducedChunk,
        topic: str,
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
        self._add(chunk, topic)


def _run(additions: list[Addition]) -> None:
    for addition in additions:
        addition.run()


def _reply(message: AwaitTotal, reduction: Reduction, chunk: ReducedChunk | None) -> Response:
    """Return the total if it is ready.

    Raises:
        Evicted: The other workers have gone on without this one.
        UserError: The gathered bytes exceed their limit.
    """
    if chunk is None or (chunk.members is not None and message.rank not in chunk.members):
        raise Evicted("this worker was evicted, and the others have continued without it")
    if chunk.total is None or not chunk.is_ready or not message.checks_in:
        return Response(
            ChunkTotal(None, b"", reduction.oldest_label(message.chunk, message.live[0]))
        )
    if (values := chunk.total.values) is None:
        return Response(ChunkTotal(0))
    if message.chunk.codec and values.dtype == np.float32:  # only the first reply encodes it
        values = compress_total(message.chunk.codec, values)
        chunk.total = ChunkSum(values)
    check_gathered(values.nbytes)
    if values.nbytes == message.room:
        return Response(ChunkTotal(values.nbytes), [values.view(np.uint8).data])
    inline = values.tobytes() if values.nbytes <= MAX_INLINE_BYTES else b""
    return Response(ChunkTotal(values.nbytes, inline))
