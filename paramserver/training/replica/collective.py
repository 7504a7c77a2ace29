"""One worker's side of a collective: its contributions to the reducers, and the totals that return.

Everything that a worker has sent is valid only under one version of the run's reducers. When that
changes, the worker cancels its requests and starts over. For each chunk, it then either contributes and
waits again, or restores the total that it holds; see `paramserver.shard.reducer.chunks`.

With compression, a worker encodes each chunk with error feedback (Seide et al. 2014): it keeps the
error of the encoding as a *residual*, and adds that to the same chunk of its next contribution.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import NamedTuple, TypeVar

import numpy as np
import xxhash

from paramserver.base import Backoff, Floats, PauseAwareClock, PeerId, Span, pluralize
from paramserver.errors import BadMessage, UserError
from paramserver.rpc import Buffer, RequestMessage, decode, encode
from paramserver.scheduler.messages import CheckIn, ReplicaPlan, RoleNote
from paramserver.shard import check_gathered, compress, decompress, payload_size
from paramserver.shard.reducer.messages import (
    MAX_CHUNK_SIZE,
    MAX_LABEL_CHARS,
    AwaitTotal,
    ChunkRef,
    Contribute,
    RestoreTotal,
    frame,
    unframe,
)
from paramserver.training.replica.interface import Total
from paramserver.training.replica.layout import first_subtree, layout_of, parts_of
from paramserver.training.replica.session import Session
from paramserver.training.worker.reporter import TRANSIENT_ERRORS
from paramserver_kernels.codec import Codec
from paramserver_kernels.engine.magnitude import is_bounded

A = TypeVar("A")
Body = list[Buffer] | Callable[[], list[Buffer]]
"""A request's body, or a function that encodes it when its turn comes."""

MAX_UPLOADS, MAX_POLLS = 4, 64
"""The most chunks of a collective that are being sent at once, and that are awaited at once. A poll
queues behind the uploads on its connection, so their limit keeps the other direction busy.
"""
END_LABEL = "the end of the script"


class Call(NamedTuple):
    """The arguments of `ScriptReplica.begin`, the collective's number, and the `RoleNote`."""

    number: int
    label: str
    parts: int
    sizes: tuple[int, ...]
    note: bytes
    role: RoleNote


@cache
def _zeros() -> Floats:
    """Return negative zeros. Unlike positive ones, adding them changes no bit of any number."""
    return np.full(MAX_CHUNK_SIZE, -0.0, np.float32)


class Collective:
    """One worker's side of a collective, such as the addition of all workers' gradients in a step.

    `ScriptReplica.begin` creates it. The work is divided into parts, such as microbatches. Call `next`
    to get some parts, compute them, pass their sums to `send`, and call `finish`. Repeat that until
    `next` returns the `Total`. Call all methods on the peer's event loop.

    A worker that is alone uses no reducer: its result consists of the arrays that it has sent.

    Args:
        session: The worker.
        plan: The plan that the workers have adopted.
        call: What the workers compute.
        buffer: Receives the totals. It may be that of ``previous``; see `paramserver.shard.reducer`.
        shares: The proportion in which the workers divide the parts.
        previous: The last collective, whose totals others may lack until a chunk of this one closes.
        residual: The error of earlier compression, which is added to what this worker sends; float32
            [sum of the sizes]. If it is None, the chunks are not compressed.
        on_result: Receives the `RoleNote` of each worker when the script gets the result.

    Attributes:
        offered: Once there is a result, the newest plan that any worker knew when it checked in.
    """

    def __init__(
        self,
        session: Session,
        plan: ReplicaPlan,
        call: Call,
        buffer: Floats,
        shares: Sequence[int],
        previous: Collective | None,
        residual: Floats | None,
        on_result: Callable[[dict[PeerId, RoleNote]], None],
    ) -> None:
        lossy = session.spec.compression if residual is not None else None
        self._codec = Codec(lossy.codec, lossy.density) if lossy else None
        self._residual, self._shares = residual, shares
        self._session, self._plan, self._call, self._buffer = session, plan, call, buffer
        self._rank, self._live = plan.members.index(session.me), session.live(plan)
        self._is_alone = len(self._live) == 1
        self._previous = None if self._is_alone else previous
        self._layout = layout_of(call.sizes, len(plan.members))
        self._signature = xxhash.xxh3_64_intdigest(repr(call[1:4]).encode()) >> 1
        self.offered = plan
        self._roles = {session.me: call.role}
        self._on_result = on_result
        self._computed: set[int] = set()
        self._subtree: Span | None = None
        self._arrays: dict[int, Floats | None] = {}  # of the current subtree
        self._missing: list[int] = []  # for each chunk, the arrays that the subtree has yet to send
        self._sent: list[tuple[int, Span, Body]] = []
        self._totals: dict[int, Buffer] = {}  # by chunk; empty for zeros
        self._result: Total | None = None
        self._has_overflowed = False
        self._version, self._addresses = -1, list[str]()
        self._uploads: list[asyncio.Task[None]] = []
        self._polls: list[asyncio.Task[None]] = []
        self._upload_slots = asyncio.Semaphore(MAX_UPLOADS)
        self.follow()

    # The script's side

    async def next(self) -> Span | Total:
        """Return the next subtree of parts that this worker must compute, or the result.

        Raises:
            UserError: The oldest worker has begun a different collective, or the parts are too large.
            ParamserverError: See `ScriptReplica`.
        """
        session, layout = self._session, self._layout
        session.set_activity("ending" if self._call.label == END_LABEL else "waiting")
        try:
            await session.until(lambda: self._result or self._unassigned())
        finally:
            session.observe()
        if self._result is not None:
            session.set_activity("script")
            self._on_result(self._roles)
            return self._result
        self._subtree, self._arrays = self._unassigned(), {}
        self._missing = [len(pieces) for pieces in layout.pieces]
        session.set_activity("computing")
        assert self._subtree is not None
        return self._subtree

    def _unassigned(self) -> Span | None:
        own = parts_of(self._rank, self._shares, self._live, self._call.parts)
        return first_subtree((part for part in own if part not in self._computed), self._call.parts)

    def send(self, index: int, array: Floats | None) -> None:
        """Start sending the current subtree's sum of array ``index``. None stands for zeros.

        The array is contiguous, and must stay unchanged until `next` has returned the result.
        """
        size = self._call.sizes[index]
        if array is not None and (array.dtype != np.float32 or array.size != size):
            raise ValueError(f"array {index} must have {size} float32 elements")
        if self._subtree is None or index in self._arrays:
            raise ValueError(f"array {index} was sent twice, or outside a subtree")
        arrays = self._arrays
        arrays[index] = None if array is None else array.reshape(-1)
        for chunk in () if self._is_alone else self._layout.chunks_of[index]:
            self._missing[chunk] -= 1
            if not self._missing[chunk]:
                pieces = [(arrays[i], a, b) for i, a, b in self._layout.pieces[chunk]]
                views = [_zeros()[: b - a] if one is None else one[a:b] for one, a, b in pieces]
                is_zero = all(one is None for one, _, _ in pieces)
                if self._codec and not is_zero:  # a retry must not use the residual again
                    self._contribute(chunk, cache(partial(self._encode, chunk, views)))
                else:
                    self._contribute(chunk, [] if is_zero else [v.data.cast("B") for v in views])

    def _encode(self, chunk: int, views: list[Floats]) -> list[Buffer]:
        assert self._codec is not None and self._residual is not None  # noqa: PT018
        span = self._layout.chunks[chunk]
        # Once the total has arrived, the script may be overwriting the arrays.
        residual = None if chunk in self._totals else self._residual[span.start : span.stop]
        return [compress(self._codec, np.concatenate(views), residual).data]

    def finish(self, parts: Sequence[bytes], examples: int) -> None:
        """Complete the subtree that `next` has returned, after passing its arrays to `send`.

        ``parts`` has the bytes to share for each of its parts, such as a microbatch's metrics, and
        ``examples`` is the number of examples computed. Arrays that were not sent count as zeros.
        """
        subtree, indices = self._subtree, range(len(self._call.sizes))
        if subtree is None or len(parts) != len(subtree):
            raise ValueError(f"{len(parts)} parts do not finish the subtree {subtree}")
        for index in indices:
            if index not in self._arrays:
                self.send(index, None)
        try:
            check_gathered(sum(map(len, parts)) + len(self._call.note))
        except UserError as error:
            self._session.fail(error)
            return
        if self._is_alone:
            notes = {self._session.me.name: self._call.note}
            self._result = Total([self._arrays[index] for index in indices], [*parts], notes)
        else:
            self._contribute(0, [frame(parts)])
        self._computed.update(range(subtree.start, subtree.stop))
        self._subtree, self._arrays = None, {}
        self._session.set_activity("script", examples)

    # The reducers' side

    def follow(self) -> None:
        """Update this collective's requests after a change of the cluster map or of the live workers.

        If the reducers have changed, they have discarded their state, so the worker sends its sums and
        the totals that it has received again.
        """
        session = self._session
        cluster_map = session.peer.view.map
        run = cluster_map.runs.get(session.spec.name)
        if self._previous is not None:
            self._previous.follow()
        if self._is_alone or run is None or run.attempt != session.spec.attempt:
            return
        assert run.script is not None
        live = session.live(self._plan)
        has_moved = run.script.reducers_version != self._version
        if not has_moved and live == self._live:
            return
        self._live = live
        self._version = run.script.reducers_version
        self._addresses = [member.address for member in cluster_map.reducers(run.name)]
        _cancel(self._polls)
        slots = asyncio.Semaphore(MAX_POLLS)
        lacking = [chunk for chunk in range(len(self._layout.chunks)) if chunk not in self._totals]
        self._polls = [session.spawn(self._await_total(chunk, slots)) for chunk in lacking]
        if not has_moved:
            return
        _cancel(self._uploads)
        for chunk, total in self._totals.items():
            self._upload(RestoreTotal(self._ref(chunk), self._rank, live), [total] if total else [])
        for chunk, subtree, body in self._sent:
            self._upload_sum(chunk, subtree, body)

    def _ref(self, chunk: int) -> ChunkRef:
        run = self._session.spec.name
        size = len(self._layout.chunks[chunk])
        codec = self._codec.name if self._codec and chunk else None
        return ChunkRef(run, self._version, self._call.number, self._signature, chunk, size, codec)

    def _contribute(self, chunk: int, body: Body) -> None:
        assert self._subtree is not None
        self._sent.append((chunk, self._subtree, body))
        self._upload_sum(chunk, self._subtree, body)

    def _upload_sum(self, chunk: int, subtree: Span, body: Body) -> None:
        if chunk not in self._totals and self._addresses:
            parts = self._call.parts
            self._upload(Contribute(self._ref(chunk), subtree.start, subtree.stop, parts), body)

    def _upload(self, message: Contribute | RestoreTotal, body: Body) -> None:
        async def upload() -> None:
            async with self._upload_slots:
                await self._request(message, message.chunk, body() if callable(body) else body)

        self._uploads.append(self._session.spawn(upload()))

    async def _await_total(self, chunk: int, slots: asyncio.Semaphore) -> None:
        call, session, span = self._call, self._session, self._layout.chunks[chunk]
        into, label, body = self._buffer[span.start : span.stop].data.cast("B"), "", list[Buffer]()
        if chunk and self._codec:
            into = memoryview(bytearray(payload_size(self._codec, len(span))))
        if not chunk:
            arrays = f"{pluralize(len(call.sizes), 'array')} of {sum(call.sizes):,} numbers"
            label = (
                f"{call.label[: MAX_LABEL_CHARS - 100]} ({pluralize(call.parts, 'part')}, {arrays})"
            )
            newer = session.latest if session.latest.generation > self._plan.generation else None
            body = [encode(CheckIn(self._rank, call.note, newer, call.role))[1]]
        async with slots:
            while True:
                message = AwaitTotal(self._ref(chunk), self._rank, self._live, len(into), label)
                try:
                    reply = await self._request(message, message.chunk, body, into)
                except UserError as error:
                    return session.fail(error)
                if reply.oldest_label is not None and not chunk:
                    oldest = self._plan.members[self._live[0]].name
                    mismatch = UserError(
                        f"the workers' scripts have diverged: {session.me.name} is at {label}, but "
                        f"{oldest} is at {reply.oldest_label}: every worker must take the same path"
                    )
                    return session.fail(mismatch, differs=True)
                if reply.oldest_label is not None:  # chunk 0 reports it
                    return None
                if reply.size is None:
                    continue
                if reply.inline or reply.size in (0, len(into)):
                    return self._received(chunk, reply.inline or into[: reply.size])
                if chunk and not self._codec:
                    raise BadMessage(f"a reducer's total has {reply.size} bytes, not {len(into)}")
                into = memoryview(bytearray(reply.size))

    def _received(self, chunk: int, total: Buffer) -> None:
        if self._previous is not None:  # a chunk has closed, so everybody has the earlier totals
            _cancel(self._previous._uploads)
            self._previous = None
        layout, parts = self._layout, self._call.parts
        if self._codec and chunk and total:
            span = layout.chunks[chunk]
            decompress(self._codec.name, total, self._buffer[span.start : span.stop])
            self._has_overflowed |= not is_bounded(self._buffer[span.start : span.stop])
        self._totals[chunk] = total
        if len(self._totals) < len(layout.chunks):
            return
        if self._has_overflowed and self._residual is not None:
            self._residual.fill(
                0
            )  # the script skips this step, whose finite values may be huge too
        items, kind = unframe(bytes(self._totals[0])), encode(CheckIn(0, b""))[0]
        check_ins: list[CheckIn] = [decode(kind, one, max_size=len(one)) for one in items[parts:]]
        plans = [self._plan, *(one.plan for one in check_ins if one.plan is not None)]
        self.offered = max(plans, key=lambda plan: plan.generation)
        self._roles = {self._plan.members[one.rank]: one.role for one in check_ins}
        arrays = []
        for array, chunks in zip(layout.arrays, layout.chunks_of, strict=True):
            has_total = chunks and all(len(self._totals[chunk]) for chunk in chunks)
            arrays.append(self._buffer[array.start : array.stop] if has_total else None)
        notes = {self._plan.members[one.rank].name: one.note for one in check_ins}
        self._result, self._sent = Total(arrays, items[:parts], notes), []
        self._session.learn(self.offered)

    async def _request(
        self,
        message: RequestMessage[A],
        ref: ChunkRef,
        body: list[Buffer],
        into: memoryview | None = None,
    ) -> A:
        """Send a request to a chunk's reducer, and retry for up to ``recovery_timeout`` seconds."""
        session, spec, backoff = self._session, self._session.spec, Backoff()
        address = self._addresses[ref.number % len(self._addresses)]
        clock: PauseAwareClock | None = None
        try:
            while True:
                try:
                    return await session.peer.pool.request(
                        address,
                        message,
                        body,
                        timeout=spec.timeout,
                        into=[into] if into else None,
                        attempt=spec.attempt,
                    )
                except TRANSIENT_ERRORS as error:
                    now = session.clock()
                    clock = clock or PauseAwareClock(now, 2 * spec.timeout)
                    since, _ = session.failing.setdefault(backoff, (now, str(error)))
                    if clock.read(now) - since > spec.recovery_timeout:
                        raise
                await backoff.sleep()
        finally:
            session.failing.pop(backoff, None)


def _cancel(tasks: list[asyncio.Task[None]]) -> None:
    while tasks:
        tasks.pop().cancel()
