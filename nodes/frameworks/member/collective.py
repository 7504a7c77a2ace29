"""One worker's side of a collective: its sums for the reducers, and the totals that return.

A worker sends one request for each chunk, as soon as it has all its sums of that chunk, and the reply
brings the total. If the worker shares its host with others, a request for a reducer on another host
goes through an aggregator; see `paramserver.shard.reducer.aggregator`.

When a worker is evicted or the reducers change, the others cancel their requests and start over. New
reducers know nothing, so the workers also restore the totals that they hold; see
`paramserver.shard.reducer.chunks`.

The script owns the totals of a large collective, and may clip them in place, so they cannot be restored
afterward. A worker therefore checks in to chunk 0 of such a collective only when it has all other
totals. Once that chunk has closed, no member needs them again.

The chunks are cut so that each host with a reducer gets an equal share, and so that they suit the
slowest link. All workers must cut alike, but may know different cluster maps and links. So each gives
its figures when it checks in, and those of the oldest worker apply to the next collective. The first
one under a plan relies on the plan alone, because a newcomer has seen no check-in. If the reducers
change, the chunks stay as they are.

With lossy compression, a worker encodes each chunk with error feedback (Seide et al. 2014): it keeps
the error of the encoding as a *residual*, and adds that to the same chunk of its next contribution.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import cache, partial
from typing import NamedTuple

import numpy as np
import xxhash

from nodes.frameworks.member.interface import Total
from nodes.frameworks.member.layout import (
    Deal,
    first_subtree,
    layout_of,
    parts_of,
    reducer_of,
    reducers_by_host,
)
from nodes.frameworks.member.session import SchedulerSession
from nodes.frameworks.member.totals import TotalWindow, bytes_of
from paramserver.base import Backoff, Floats, PauseAwareClock, PeerId, Span, pluralize
from paramserver.config import ScriptRunSpec
from paramserver.coordination import Member
from paramserver.errors import UserError
from paramserver.rpc import Buffer, RequestMessage, decode, encode
from paramserver.scheduler.messages import CheckIn, MemberPlan, RoleNote
from paramserver.shard import (
    STORAGE_TYPES,
    Elements,
    OutgoingSum,
    check_gathered,
    compress,
    decode_total,
    decompress,
    encode_sums,
    padded_size,
    payload_size,
    round_into,
    total_room,
    widen,
)
from paramserver.shard.reducer.messages import (
    MAX_CHUNK_SIZE,
    MAX_LABEL_CHARS,
    ChunkRef,
    FloatType,
    GroupSubtree,
    ReduceChunk,
    RestoreTotal,
    Route,
    Weighting,
    frame,
    unframe,
)
from paramserver.training import ChunkLimits, bytes_in_flight
from paramserver.worker import TRANSIENT_ERRORS
from paramserver_kernels.codec import Codec, CodecName
from paramserver_kernels.engine.magnitude import is_bounded

Body = list[Buffer] | Callable[[], list[Buffer]]
"""A request's body, or a function that encodes it when its turn comes."""

GATHER_ROOM = 64 << 10
"""The bytes for which a worker has room when it first asks for chunk 0. More cost a round trip."""
END_LABEL = "the end of the script"


class CollectiveCall(NamedTuple):
    """The arguments of `CollectiveSequence.begin`, the collective's number, and the `RoleNote`.

    If ``codec`` is set, the script itself encodes its array and decodes the total; see `BackgroundSum`.
    """

    number: int
    label: str
    parts: int
    sizes: tuple[int, ...]
    dtypes: tuple[FloatType, ...]
    exact: int
    any_order: bool
    note: bytes
    role: RoleNote
    codec: CodecName | None = None

    def describe(self) -> str:
        """Return the label and the sizes, for the error that says that the members have diverged."""
        arrays = f"{pluralize(len(self.sizes), 'array')} of {sum(self.sizes):,} numbers"
        if set(self.dtypes) - {"float32"}:
            arrays += f" in {'/'.join(sorted(set(self.dtypes)))}"
        return f"{self.label[: MAX_LABEL_CHARS - 130]} ({pluralize(self.parts, 'part')}, {arrays})"

    def signature(self, *extra: object) -> int:
        """Return a hash of the arguments that must be equal in all workers, and of ``extra``."""
        shared = (self.label, self.parts, self.sizes, self.dtypes, self.exact, self.any_order)
        return xxhash.xxh3_64_intdigest(repr((shared, self.codec, extra)).encode()) >> 1

    def payload(self, spec: ScriptRunSpec, *, is_compressible: bool) -> int:
        """Return about how many bytes the total of the arrays would have on the network."""
        if self.codec is not None:
            return payload_size(Codec(self.codec), sum(self.sizes))
        lossy = spec.compression
        if is_compressible and lossy is not None and any(self.sizes):
            return payload_size(Codec(lossy.codec, lossy.density), sum(self.sizes))
        arrays = zip(self.sizes, self.dtypes, strict=True)
        return sum(size * (4 if dtype == "float32" else 2) for size, dtype in arrays)


class _Contribution(NamedTuple):
    """One chunk of a subtree's sum, which a worker keeps until it has the chunk's total."""

    subtree: GroupSubtree
    weighting: Weighting | None
    body: Body


@cache
def _zeros(dtype: FloatType) -> Elements:
    """Return negative zeros. Unlike positive ones, adding them changes no bit of any number."""
    if dtype == "float32":
        return np.full(MAX_CHUNK_SIZE, -0.0, np.float32)
    return np.full(MAX_CHUNK_SIZE, 0x8000, np.uint16).view(STORAGE_TYPES[dtype])


class MemberCollective:
    """One worker's side of a collective, such as the addition of all workers' gradients in a step.

    `CollectiveSequence.begin` creates it. The work is divided into parts, such as microbatches. Call
    `next` to get some parts, compute them, pass their sums to `send`, and call `finish`. Repeat that
    until `next` returns the `Total`. Call all methods on the peer's event loop.

    A worker that is alone uses no reducer: its result consists of the arrays that it has sent.

    Args:
        session: This worker's link to its scheduler.
        plan: The plan that the workers have adopted.
        call: What the workers compute.
        buffer: Receives the totals. It may be that of ``previous``; see `paramserver.shard.reducer`.
        dealt: How the workers divide the parts.
        previous: The last collective, whose totals others may lack until a chunk of this one closes.
        residual: The error of earlier compression, which is added to what this worker sends; float32
            [sum of the sizes]. If it is None, the chunks are not compressed.
        on_result: Receives the `RoleNote` of each worker when the script gets the result.

    Attributes:
        offered: Once there is a result, the newest plan that any worker knew when it checked in.
    """

    def __init__(
        self,
        session: SchedulerSession,
        plan: MemberPlan,
        call: CollectiveCall,
        buffer: Floats,
        dealt: Deal,
        previous: MemberCollective | None,
        residual: Floats | None,
        on_result: Callable[[dict[PeerId, RoleNote]], None],
    ) -> None:
        lossy = session.spec.compression if residual is not None else None
        self._codec = Codec(lossy.codec, lossy.density) if lossy else None
        if call.codec is not None:
            self._codec = Codec(call.codec)
        self._residual = residual
        self._dealt = dealt
        self._session = session
        self._plan = plan
        self._call = call
        self._rank = plan.members.index(session.me)
        self._live = session.live(plan)
        self._is_alone = len(self._live) == 1
        self._previous = None if self._is_alone else previous
        # The oldest worker's `CheckIn.hosts` and `CheckIn.in_flight`, for the next collective.
        self._figures: tuple[int, int] = (len(set(plan.hosts)), 0)
        if previous is not None and previous._plan.generation == plan.generation:
            self._figures = previous._figures
        hosts, in_flight = self._figures
        payload = call.payload(session.spec, is_compressible=bool(lossy))
        limits = ChunkLimits(hosts, in_flight * sum(call.sizes) // max(payload, 1))
        apart = call.exact if self._codec else 0
        unit = padded_size(call.codec, 1)
        self._layout = layout_of(
            call.sizes, call.dtypes, len(plan.members), hosts, apart, limits.chunk_size, unit
        )
        largest = max(map(len, self._layout.chunks))
        self._open_chunks = limits.open_chunks(largest)
        self._window = TotalWindow(
            self._layout, buffer, self._open_chunks, is_decoded=call.codec is None
        )
        self._signatures = (
            call.signature(),
            call.signature(limits),
        )  # of chunk 0, and of the others
        self._groups = [Span(0, call.parts)]
        if call.any_order and not self._is_alone:
            self._groups = dealt.groups
        own_host = plan.hosts[self._rank]
        self._neighbors = [rank for rank, host in enumerate(plan.hosts) if host == own_host]
        self._host = session.peer.address.rpartition(":")[0]
        self.offered = plan
        self._roles = {session.me: call.role}
        self._on_result = on_result
        self._taken: set[int] = set()  # the parts that the script has computed, or is computing
        self._subtree: GroupSubtree | None = None
        self._next_subtree = self._first_untaken()
        self._arrays: dict[int, Elements | None] = {}  # of the current subtree
        self._weighting: Weighting | None = None  # of the current subtree
        self._missing: list[int] = []  # for each chunk, what the current subtree has yet to send
        self._sums: dict[int, list[_Contribution]] = {}  # by chunk
        self._result: Total | None = None
        self._has_overflowed = False
        self._version = -1
        self._reducers: list[Member] = []
        self._reducers_by_host: dict[str, list[int]] = {}
        self._exchanges: dict[int, asyncio.Task[None]] = {}  # by chunk
        self._restores: list[asyncio.Task[None]] = []
        self.follow()

    # The script's side

    async def next(self) -> Span | Total:
        """Return the next subtree of parts that this worker must compute, or the result.

        Raises:
            UserError: The oldest worker has begun a different collective, or the parts are too large.
            ParamserverError: See `ScriptMember`.
        """
        await self._wait(lambda: self._result or self._next_subtree)
        if self._result is not None:
            return self._pop_result()
        self._session.set_activity("computing")
        return self._take_subtree()

    async def _wait(self, predicate: Callable[[], object]) -> None:
        """Let the script wait until a condition holds."""
        session = self._session
        session.set_activity("ending" if self._call.label == END_LABEL else "waiting")
        try:
            await session.until(predicate)
        finally:
            session.observe()

    def _pop_result(self) -> Total:
        """Hand the result over to the script."""
        result = self._result
        assert result is not None
        self._session.set_activity("script")
        self._on_result(self._roles)
        self._result = result._replace(arrays=())  # so that the script can free them
        return result

    def _take_subtree(self) -> Span:
        """Begin the next subtree that this worker has to compute, and return its parts."""
        layout = self._layout
        subtree = self._subtree = self._next_subtree
        assert subtree is not None
        offset = self._groups[subtree.group].start
        parts = Span(offset + subtree.start, offset + subtree.stop)
        self._taken.update(range(parts.start, parts.stop))
        self._next_subtree = self._first_untaken()
        self._weighting = None
        self._missing = [max(len(pieces), 1) for pieces in layout.pieces]  # chunk 0 awaits `finish`
        return parts

    def _first_untaken(self) -> GroupSubtree | None:
        """Return the next subtree of parts that this worker has to compute, or None if none is left."""
        own = parts_of(self._rank, self._dealt, self._live)
        return first_subtree((part for part in own if part not in self._taken), self._groups)

    def weigh(self, weighting: Weighting) -> None:
        """Give the current subtree's weights, by which the reducers scale the 16-bit totals.

        Call this before the first 16-bit array is sent. A subtree that has all parts may reach no
        reducer, so the caller scales and rounds its arrays instead.
        """
        self._weighting = weighting

    def send(self, index: int, array: Elements | None) -> None:
        """Start sending the current subtree's sum of array ``index``. None stands for zeros.

        The array is contiguous, and is float32 or has its total's type. It belongs to the collective,
        which may overwrite it, until `next` has returned the result.
        """
        size = self._call.sizes[index]
        dtype = self._call.dtypes[index]
        if self._subtree is None or index in self._arrays:
            raise ValueError(f"array {index} was sent twice, or outside a subtree")
        if array is not None:
            if array.dtype not in (np.float32, STORAGE_TYPES[dtype]) or array.size != size:
                raise ValueError(f"array {index} must have {size} {dtype} elements")
            array = array.reshape(-1)
        self._add_array(index, array)

    def _add_array(self, index: int, array: Elements | None) -> None:
        """Add a valid, flat array to the current subtree, and send the chunks that it completes."""
        self._arrays[index] = array
        if self._is_alone:
            return
        if array is not None and self._window.is_large:
            self._window.offer(index, array)
        for chunk in self._layout.chunks_of[index]:
            self._missing[chunk] -= 1
            if not self._missing[chunk]:
                self._contribute(chunk, self._body(chunk))

    def _body(self, chunk: int) -> Body:
        """Return the current subtree's sum of a chunk whose arrays have all been sent."""
        dtype = self._layout.chunk_types[chunk]
        pieces = self._layout.pieces[chunk]
        if all(self._arrays[index] is None for index, _, _ in pieces):
            return []
        views: list[Elements] = []
        for index, start, stop in pieces:
            array = self._arrays[index]
            if array is None:
                views.append(_zeros(dtype)[: stop - start])
            else:
                views.append(array[start:stop])
        if self._codec_of(chunk):  # a retry must not use the residual again
            return cache(partial(self._encode, chunk, views))
        if len({view.itemsize for view in views}) > 1:
            return lambda: [bytes_of(widen(view)) for view in views]
        return [bytes_of(view) for view in views]

    def _codec_of(self, chunk: int) -> Codec | None:
        """Return the codec of a chunk, or None if the chunk is not compressed."""
        if not chunk:
            return None
        array, _, _ = self._layout.pieces[chunk][0]
        return self._codec if array < len(self._call.sizes) - self._call.exact else None

    def _encode(self, chunk: int, views: list[Elements]) -> list[Buffer]:
        """Compress a chunk, and keep the error of that in the residual."""
        assert self._codec is not None and self._residual is not None  # noqa: PT018
        span = self._layout.chunks[chunk]
        values = np.concatenate([widen(view) for view in views])
        return [compress(self._codec, values, self._residual[span.start : span.stop]).data]

    def finish(self, parts: Sequence[bytes], examples: int) -> None:
        """Complete the subtree that `next` has returned, after passing its arrays to `send`.

        ``parts`` has the bytes to share for each of its parts, such as a microbatch's metrics, and
        ``examples`` is the number of examples computed. Arrays that were not sent count as zeros.
        """
        self._end_subtree(parts)
        self._session.set_activity("script", examples)

    def _end_subtree(self, parts: Sequence[bytes]) -> None:
        subtree = self._subtree
        indices = range(len(self._call.sizes))
        if subtree is None or len(parts) != len(subtree.span):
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
            arrays = [self._arrays[index] for index in indices]
            self._result = Total(arrays, [*parts], notes, is_borrowed=False)
        else:
            self._missing[0] = 0
            self._contribute(0, [frame(parts)])
        self._subtree = None
        self._arrays = {}

    # The reducers' side

    def follow(self) -> None:
        """Update this collective's requests after a change of the cluster map or of the live workers.

        The worker sends its sums again. If the reducers have changed, they have discarded their state,
        so it also sends the totals that it has received.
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
        self._next_subtree = self._first_untaken()
        self._version = run.script.reducers_version
        self._reducers = cluster_map.reducers(run.name)
        self._reducers_by_host = reducers_by_host(self._reducers)
        _cancel(self._exchanges.values())
        self._exchanges = {}
        if not self._reducers:
            _cancel(self._restores)
            return
        if has_moved:
            _cancel(self._restores)
            held = [*self._window.held.items()]
            totals = iter(held)  # the tasks share it, so that only a window of totals is in flight
            count = min(len(held), self._open_chunks)
            self._restores = [session.spawn(self._restore(totals)) for _ in range(count)]
        if self._result is None:
            for chunk in range(1, len(self._layout.chunks)):
                self._offer(chunk)
            self._offer(0)

    def _contribute(self, chunk: int, body: Body) -> None:
        """Keep the current subtree's sum of a chunk for sending, unless the total has arrived."""
        assert self._subtree is not None
        if chunk not in self._window.held:
            weighting = None if self._layout.chunk_types[chunk] == "float32" else self._weighting
            self._sums.setdefault(chunk, []).append(_Contribution(self._subtree, weighting, body))
            self._offer(chunk)

    def _is_ready(self, chunk: int) -> bool:
        """Return True if this worker has all its sums of a chunk."""
        return self._next_subtree is None and not (self._missing and self._missing[chunk])

    def _offer(self, chunk: int) -> None:
        """Send a chunk if it is ready, as soon as the window has room for it."""
        if self._is_ready(chunk):
            self._window.enqueue(chunk)
            self._start([*self._window.advance(), chunk])

    def _start(self, chunks: Iterable[int]) -> None:
        """Start the exchange of each of these chunks that is ready and in the window."""
        for chunk in chunks:
            is_due = (
                chunk in self._window and chunk not in self._exchanges and self._is_ready(chunk)
            )
            if is_due and self._reducers:
                self._exchanges[chunk] = self._session.spawn(self._exchange(chunk))

    def _ref(self, chunk: int) -> ChunkRef:
        """Return the reference by which a request names a chunk to its reducer."""
        lossy = self._codec_of(chunk)
        return ChunkRef(
            run=self._session.spec.name,
            reducers_version=self._version,
            collective=self._call.number,
            signature=self._signatures[bool(chunk)],
            number=chunk,
            size=len(self._layout.chunks[chunk]),
            codec=lossy.name if lossy else None,
            dtype=self._layout.chunk_types[chunk],
        )

    def _reducer(self, chunk: int, host: str | None = None) -> int:
        """Return the position of a chunk's reducer, or of its aggregator on ``host``."""
        return reducer_of(self._layout.turns[chunk], self._reducers_by_host, host)

    def _route(self, chunk: int) -> Route | None:
        """Return the route through this host's aggregator, or None if a chunk goes to its reducer."""
        if not chunk or len(self._neighbors) == 1 or self._host not in self._reducers_by_host:
            return None
        reducer = self._reducer(chunk)
        if reducer == self._reducer(chunk, self._host):
            return None
        return Route(reducer, self._neighbors, may_round=self._call.any_order)

    async def _restore(self, totals: Iterable[tuple[int, list[Buffer]]]) -> None:
        """Send new reducers the totals of these chunks, which this worker holds."""
        for chunk, total in totals:
            message = RestoreTotal(self._ref(chunk), self._rank, self._live)
            await self._request(self._reducer(chunk), message, total)
            if route := self._route(chunk):
                aggregator = self._reducer(chunk, self._host)
                await self._request(aggregator, replace(message, route=route), [])

    async def _exchange(self, chunk: int) -> None:
        """Send this worker's sums of a chunk, and poll until the total arrives.

        Chunk 0 has no array elements. It gathers the parts' bytes and each member's `CheckIn`.
        """
        window = self._window
        ref = self._ref(chunk)
        route = self._route(chunk)
        crosses_network = self._reducers[self._reducer(chunk)].host != self._host
        may_compress = bool(chunk) and crosses_network and not ref.codec
        compresses = may_compress and self._session.compression.is_on
        sums = [
            OutgoingSum(subtree, weighting, body() if callable(body) else body)
            for subtree, weighting, body in self._sums.get(chunk, ())
        ]
        headers, body = encode_sums(ref, sums, compresses=compresses and not route)
        checks_in = bool(chunk) or not window.is_large or window.has_arrays
        note = self._check_in_body() if checks_in and not chunk else []
        if chunk and not ref.codec:
            into = bytes_of(window.room(chunk))
        else:
            into = np.empty(total_room(ref) or GATHER_ROOM, np.uint8).data
        receiver = self._reducer(chunk, self._host if route else None)
        while True:
            message = ReduceChunk(
                chunk=ref,
                ranks=[self._rank],
                live=self._live,
                room=len(into),
                sums=headers,
                first_lacking=window.first_lacking,
                compresses=compresses,
                route=route,
                label="" if chunk else self._call.describe(),
                checks_in=checks_in,
            )
            try:
                reply = await self._request(receiver, message, [*body, *note], into)
            except UserError as error:
                return self._session.fail(error)
            headers = []
            body = []
            if reply.oldest_label is not None:
                return self._report_divergence(reply.oldest_label)
            if reply.size is not None and reply.size > len(into) and not chunk:
                into = np.empty(reply.size, np.uint8).data
            elif reply.size is not None:
                return self._received(chunk, decode_total(ref, reply, into))

    def _report_divergence(self, oldest_label: str) -> None:
        """Fail this worker, because the oldest one has begun another collective."""
        session = self._session
        oldest = self._plan.members[self._live[0]].name
        mismatch = UserError(
            f"the workers' scripts have diverged: {session.me.name} is at {self._call.describe()}, "
            f"but {oldest} is at {oldest_label}: every worker must take the same path"
        )
        session.fail(mismatch, differs=True)

    def _check_in_body(self) -> list[Buffer]:
        """Encode this worker's `CheckIn`, which tells the other members of any newer plan."""
        latest = self._session.latest
        newer = latest if latest.generation > self._plan.generation else None
        call = self._call
        hosts = len(self._reducers_by_host)
        in_flight = bytes_in_flight(self._session.state.link)
        check_in = CheckIn(self._rank, call.note, newer, call.role, hosts, in_flight)
        return [encode(check_in)[1]]

    def _received(self, chunk: int, total: Buffer) -> None:
        """Store a chunk's total, and then request further chunks or complete the collective."""
        if self._previous is not None:  # a chunk has closed, so everybody has the earlier totals
            _cancel(self._previous._restores)
            self._previous = None
        window = self._window
        self._store(chunk, total)
        self._sums.pop(chunk, None)
        del self._exchanges[chunk]
        if not window.has_arrays:
            self._start(window.advance())
        elif 0 in window.held:
            self._complete()
        elif window.is_large:  # the first exchange of chunk 0 has not checked in
            _cancel(self._exchanges.values())
            self._exchanges = {}
            self._start([0])

    def _store(self, chunk: int, total: Buffer) -> None:
        """Put a chunk's total into the window, and decode it if it is compressed."""
        window = self._window
        codec = self._codec_of(chunk)
        if codec and total:
            total = bytes(total)  # the buffer that has received it is much larger
            room = window.room(chunk)
            values = room if room.dtype == np.float32 else np.empty(room.size, np.float32)
            decompress(codec.name, total, values)
            self._has_overflowed |= not is_bounded(values)
            if values is not room:
                round_into(room, values)
        window.store(chunk, total, is_lossy=codec is not None)

    def _take_arrays(self) -> list[Elements | None]:
        """Return the total of each array, once all chunks have arrived."""
        return self._window.take_arrays()

    def _complete(self) -> None:
        """Set the result, now that all totals have arrived."""
        window = self._window
        parts = self._call.parts
        if self._has_overflowed and self._residual is not None:
            # The script skips this step, whose finite values may be huge too.
            self._residual.fill(0)
        items = unframe(b"".join(window.held[0]))
        kind = encode(CheckIn(0, b""))[0]
        check_ins: list[CheckIn] = [decode(kind, one, max_size=len(one)) for one in items[parts:]]
        plans = [self._plan, *(one.plan for one in check_ins if one.plan is not None)]
        self.offered = max(plans, key=lambda plan: plan.generation)
        self._figures = (check_ins[0].hosts, check_ins[0].in_flight)
        self._roles = {self._plan.members[one.rank]: one.role for one in check_ins}
        notes = {self._plan.members[one.rank].name: one.note for one in check_ins}
        self._result = Total(self._take_arrays(), items[:parts], notes, not window.is_large)
        self._session.learn(self.offered)

    async def _request[A](
        self,
        reducer: int,
        message: RequestMessage[A],
        body: list[Buffer],
        into: memoryview | None = None,
    ) -> A:
        """Send a request to the reducer at a position, and retry for up to ``recovery_timeout``."""
        session = self._session
        spec = self._session.spec
        backoff = Backoff()
        address = self._reducers[reducer].address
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


def _cancel(tasks: Iterable[asyncio.Task[None]]) -> None:
    for task in tasks:
        task.cancel()
