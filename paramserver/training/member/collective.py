"""One worker's side of a collective: its contributions to the reducers, and the totals that return.

Everything that a worker has sent is valid only under one version of the run's reducers. When that
changes, the worker cancels its requests and starts over. For each chunk, it then either contributes and
waits again, or restores the total that it holds; see `paramserver.shard.reducer.chunks`.

The script owns the totals of a large collective, and may clip them in place, so they cannot be restored
afterward. A worker therefore checks in to chunk 0 of such a collective only when it has all other
totals. Once that chunk has closed, no member needs them again.

The chunks are cut so that each host with a reducer gets an equal share. All workers must cut alike, but
may have different cluster maps. So each names its number of such hosts when it checks in, and the
oldest worker's number applies to the next collective. The first one under a plan assumes a host for
each worker, because a newcomer has seen no check-in. If the reducers change, the chunks stay as they
are.

With compression, a worker encodes each chunk with error feedback (Seide et al. 2014): it keeps the
error of the encoding as a *residual*, and adds that to the same chunk of its next contribution.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import NamedTuple, TypeVar

import numpy as np
import xxhash

from paramserver.base import Backoff, Floats, PauseAwareClock, PeerId, Span, pluralize
from paramserver.config import ScriptRunSpec
from paramserver.errors import BadMessage, UserError
from paramserver.rpc import Buffer, RequestMessage, decode, encode
from paramserver.scheduler.messages import CheckIn, MemberPlan, RoleNote
from paramserver.shard import (
    STORAGE_TYPES,
    Elements,
    check_gathered,
    compress,
    decompress,
    payload_size,
    round_into,
    widen,
)
from paramserver.shard.reducer.messages import (
    MAX_CHUNK_SIZE,
    MAX_LABEL_CHARS,
    AwaitTotal,
    ChunkRef,
    Contribute,
    FloatType,
    RestoreTotal,
    Weighting,
    frame,
    unframe,
)
from paramserver.training.member.interface import Total
from paramserver.training.member.layout import (
    addresses_by_host,
    first_subtree,
    layout_of,
    parts_of,
    reducer_of,
)
from paramserver.training.member.session import SchedulerSession
from paramserver.training.member.totals import TotalWindow, bytes_of
from paramserver.training.worker.reporter import TRANSIENT_ERRORS
from paramserver_kernels.codec import Codec
from paramserver_kernels.engine.magnitude import is_bounded

A = TypeVar("A")
Body = list[Buffer] | Callable[[], list[Buffer]]
"""A request's body, or a function that encodes it when its turn comes."""

MAX_UPLOADS = 4
MAX_POLLS = 64
"""The most chunks of a collective that are being sent at once, and that are awaited at once. A poll
queues behind the uploads on its connection, so their limit keeps the other direction busy. With more
hosts than that, a worker sends a chunk for each, or else the links of the others would be idle.
"""
END_LABEL = "the end of the script"


class CollectiveCall(NamedTuple):
    """The arguments of `ScriptMember.begin`, the collective's number, and the `RoleNote`."""

    number: int
    label: str
    parts: int
    sizes: tuple[int, ...]
    dtypes: tuple[FloatType, ...]
    note: bytes
    role: RoleNote
    exact: int = 0

    def describe(self) -> str:
        """Return the label and the sizes, for the error that says that the members have diverged."""
        arrays = f"{pluralize(len(self.sizes), 'array')} of {sum(self.sizes):,} numbers"
        if set(self.dtypes) - {"float32"}:
            arrays += f" in {'/'.join(sorted(set(self.dtypes)))}"
        return f"{self.label[: MAX_LABEL_CHARS - 130]} ({pluralize(self.parts, 'part')}, {arrays})"

    def payload(self, spec: ScriptRunSpec, *, is_compressible: bool) -> int:
        """Return about how many bytes the total of the arrays would have on the network."""
        lossy = spec.compression
        if is_compressible and lossy is not None and any(self.sizes):
            return payload_size(Codec(lossy.codec, lossy.density), sum(self.sizes))
        arrays = zip(self.sizes, self.dtypes, strict=True)
        return sum(size * (4 if dtype == "float32" else 2) for size, dtype in arrays)


class _Contribution(NamedTuple):
    """One chunk of a subtree's sum, which a worker keeps until it has the chunk's total."""

    subtree: Span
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

    `ScriptMember.begin` creates it. The work is divided into parts, such as microbatches. Call `next`
    to get some parts, compute them, pass their sums to `send`, and call `finish`. Repeat that until
    `next` returns the `Total`. Call all methods on the peer's event loop.

    A worker that is alone uses no reducer: its result consists of the arrays that it has sent.

    Args:
        session: This worker's link to its scheduler.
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
        session: SchedulerSession,
        plan: MemberPlan,
        call: CollectiveCall,
        buffer: Floats,
        shares: Sequence[int],
        previous: MemberCollective | None,
        residual: Floats | None,
        on_result: Callable[[dict[PeerId, RoleNote]], None],
    ) -> None:
        lossy = session.spec.compression if residual is not None else None
        self._codec = Codec(lossy.codec, lossy.density) if lossy else None
        self._residual = residual
        self._shares = shares
        self._session = session
        self._plan = plan
        self._call = call
        self._rank = plan.members.index(session.me)
        self._live = session.live(plan)
        self._is_alone = len(self._live) == 1
        self._previous = None if self._is_alone else previous
        self._hosts: int = len(plan.members)
        if previous is not None and previous._plan.generation == plan.generation:
            self._hosts = previous._next_hosts
        self._next_hosts: int = self._hosts
        apart = call.exact if self._codec else 0
        self._layout = layout_of(call.sizes, call.dtypes, len(plan.members), self._hosts, apart)
        self._window = TotalWindow(self._layout, buffer)
        self._signature = xxhash.xxh3_64_intdigest(repr(call[1:5]).encode()) >> 1
        self.offered = plan
        self._roles = {session.me: call.role}
        self._on_result = on_result
        self._computed: set[int] = set()
        self._subtree: Span | None = None
        self._arrays: dict[int, Elements | None] = {}  # of the current subtree
        self._weighting: Weighting | None = None  # of the current subtree
        self._missing: list[int] = []  # for each chunk, the arrays that the subtree has yet to send
        self._sent: dict[int, list[_Contribution]] = {}  # by chunk
        self._result: Total | None = None
        self._has_overflowed = False
        self._version = -1
        self._addresses: list[list[str]] = []  # of the reducers, by host
        self._uploads: list[asyncio.Task[None]] = []
        self._polls: dict[int, asyncio.Task[None]] = {}  # by chunk
        self._poll_slots = asyncio.Semaphore(MAX_POLLS)
        self._upload_slots = asyncio.Semaphore(max(MAX_UPLOADS, self._hosts))
        if self._window.is_large and self._unassigned() is None:
            for chunk in range(len(self._layout.chunks)):
                self._window.enqueue(chunk)
        self._window.advance()
        self.follow()

    # The script's side

    async def next(self) -> Span | Total:
        """Return the next subtree of parts that this worker must compute, or the result.

        Raises:
            UserError: The oldest worker has begun a different collective, or the parts are too large.
            ParamserverError: See `ScriptMember`.
        """
        session = self._session
        layout = self._layout
        session.set_activity("ending" if self._call.label == END_LABEL else "waiting")
        try:
            await session.until(lambda: self._result or self._unassigned())
        finally:
            session.observe()
        if self._result is not None:
            session.set_activity("script")
            self._on_result(self._roles)
            result = self._result
            self._result = result._replace(arrays=())  # so that the script can free them
            return result
        self._subtree = self._unassigned()
        self._arrays = {}
        self._weighting = None
        self._missing = [len(pieces) for pieces in layout.pieces]
        session.set_activity("computing")
        assert self._subtree is not None
        return self._subtree

    def _unassigned(self) -> Span | None:
        """Return the next subtree of parts that this worker has to compute, or None if none is left."""
        own = parts_of(self._rank, self._shares, self._live, self._call.parts)
        return first_subtree((part for part in own if part not in self._computed), self._call.parts)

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
        self._arrays[index] = array
        if self._is_alone or self._result is not None:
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
        subtree = self._subtree
        indices = range(len(self._call.sizes))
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
            arrays = [self._arrays[index] for index in indices]
            self._result = Total(arrays, [*parts], notes, is_borrowed=False)
        elif self._result is None:
            self._contribute(0, [frame(parts)])
        self._computed.update(range(subtree.start, subtree.stop))
        self._subtree = None
        self._arrays = {}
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
        self._addresses = addresses_by_host(cluster_map.reducers(run.name))
        for chunk in range(len(self._layout.chunks)):
            if chunk in self._window:
                self._poll(chunk)
        if not has_moved:
            return
        _cancel(self._uploads)
        for chunk, total in self._window.held.items():
            self._upload(RestoreTotal(self._ref(chunk), self._rank, live), total)
        for chunk, contributions in self._sent.items():
            self._upload_sums(chunk, contributions)

    def _poll(self, chunk: int) -> None:
        """Wait for a chunk's total in a task, which replaces any earlier one."""
        if chunk in self._polls:
            self._polls[chunk].cancel()
        if self._addresses:
            self._polls[chunk] = self._session.spawn(self._await_total(chunk))

    def _advance(self) -> None:
        """Start the requests of the chunks for which the window has room now."""
        for chunk in self._window.advance():
            self._poll(chunk)
            self._upload_sums(chunk, self._sent.get(chunk, ()))

    def _ref(self, chunk: int) -> ChunkRef:
        """Return the reference by which a request names a chunk to its reducer."""
        run = self._session.spec.name
        size = len(self._layout.chunks[chunk])
        lossy = self._codec_of(chunk)
        codec = lossy.name if lossy else None
        dtype = self._layout.chunk_types[chunk]
        hosts = self._hosts if chunk else 0
        return ChunkRef(
            run, self._version, self._call.number, self._signature, chunk, size, codec, dtype, hosts
        )

    def _contribute(self, chunk: int, body: Body) -> None:
        """Queue the current subtree's sum of a chunk for sending, unless the total has arrived."""
        assert self._subtree is not None
        if chunk in self._window.held:
            return
        weighting = None if self._layout.chunk_types[chunk] == "float32" else self._weighting
        contribution = _Contribution(self._subtree, weighting, body)
        self._sent.setdefault(chunk, []).append(contribution)
        self._upload_sums(chunk, [contribution])
        self._window.enqueue(chunk)
        self._advance()

    def _upload_sums(self, chunk: int, contributions: Sequence[_Contribution]) -> None:
        if chunk in self._window and self._addresses:
            ref = self._ref(chunk)
            for subtree, weighting, body in contributions:
                message = Contribute(ref, subtree.start, subtree.stop, self._call.parts, weighting)
                self._upload(message, body)

    def _upload(self, message: Contribute | RestoreTotal, body: Body) -> None:
        async def upload() -> None:
            async with self._upload_slots:
                if isinstance(message, Contribute) and message.chunk.number not in self._window:
                    return  # the total has arrived, and may have overwritten the body
                await self._request(message, message.chunk, body() if callable(body) else body)

        self._uploads.append(self._session.spawn(upload()))

    async def _await_total(self, chunk: int) -> None:
        """Check in to a chunk, and poll its reducer until the total arrives.

        Chunk 0 has no array elements. It gathers the parts' bytes and each member's `CheckIn`.
        """
        call = self._call
        session = self._session
        span = self._layout.chunks[chunk]
        window = self._window
        into = bytes_of(window.room(chunk))
        label = ""
        body: list[Buffer] = []
        checks_in = bool(chunk) or not window.is_large or window.has_arrays
        codec = self._codec_of(chunk)
        if codec:
            into = memoryview(bytearray(payload_size(codec, len(span))))
        if not chunk:
            label = call.describe()
            if checks_in:
                body = self._check_in_body()
        # A large collective's window is its limit. A second one could keep out the first chunk.
        async with contextlib.nullcontext() if window.is_large else self._poll_slots:
            while True:
                message = AwaitTotal(
                    self._ref(chunk),
                    self._rank,
                    self._live,
                    len(into),
                    label,
                    window.first_lacking,
                    checks_in,
                )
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
                if chunk and not codec:
                    raise BadMessage(f"a reducer's total has {reply.size} bytes, not {len(into)}")
                into = memoryview(bytearray(reply.size))

    def _check_in_body(self) -> list[Buffer]:
        """Encode this worker's `CheckIn`, which tells the other members of any newer plan."""
        latest = self._session.latest
        newer = latest if latest.generation > self._plan.generation else None
        call = self._call
        check_in = CheckIn(self._rank, call.note, newer, call.role, len(self._addresses))
        return [encode(check_in)[1]]

    def _received(self, chunk: int, total: Buffer) -> None:
        """Store a chunk's total, and then request further chunks or complete the collective."""
        if self._previous is not None:  # a chunk has closed, so everybody has the earlier totals
            _cancel(self._previous._uploads)
            self._previous = None
        window = self._window
        codec = self._codec_of(chunk)
        if codec and total:
            room = window.room(chunk)
            values = room if room.dtype == np.float32 else np.empty(room.size, np.float32)
            decompress(codec.name, total, values)
            self._has_overflowed |= not is_bounded(values)
            if values is not room:
                round_into(room, values)
        window.store(chunk, total, is_compressed=codec is not None)
        self._sent.pop(chunk, None)
        if not window.has_arrays:
            self._advance()
        elif 0 in window.held:
            self._complete()
        elif window.is_large:
            self._poll(0)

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
        self._next_hosts = check_ins[0].hosts
        self._roles = {self._plan.members[one.rank]: one.role for one in check_ins}
        notes = {self._plan.members[one.rank].name: one.note for one in check_ins}
        self._result = Total(window.take_arrays(), items[:parts], notes, not window.is_large)
        self._session.learn(self.offered)

    async def _request(
        self,
        message: RequestMessage[A],
        ref: ChunkRef,
        body: list[Buffer],
        into: memoryview | None = None,
    ) -> A:
        """Send a request to a chunk's reducer, and retry for up to ``recovery_timeout`` seconds."""
        session = self._session
        spec = self._session.spec
        backoff = Backoff()
        address = reducer_of(self._layout.turns[ref.number], self._addresses)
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
