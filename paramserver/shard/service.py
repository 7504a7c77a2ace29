"""The shard's service: answers pulls, pushes and captures of the slices that the map gives it."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Sequence

import numpy as np

from paramserver.base.arrays import Floats
from paramserver.base.identity import PeerId
from paramserver.cluster.map import ClusterMap
from paramserver.errors import BadMessage, NonFinite, NotReady, ParamserverError, WrongAttempt
from paramserver.shard import copies
from paramserver.shard.applier import Applier
from paramserver.shard.computing import ComputeWork
from paramserver.shard.pushes import MicrobatchPush, PushWork, SequencedPush
from paramserver.shard.slice import Slice, SliceCopy
from paramserver.shard.store import SliceStore
from paramserver.shard.table import Chains, ShardTable
from paramserver.transport.requests import (
    Handler,
    HandlerResult,
    Request,
    Response,
    await_response,
    collect_handlers,
    handles,
)
from paramserver.wire.messages.replication import EVICTED, LedgerEntry
from paramserver.wire.messages.shard import (
    Capture,
    Captured,
    CapturedVersion,
    Evict,
    Held,
    Initialize,
    Initialized,
    Pull,
    Pulled,
    Push,
    Pushed,
    PushedSlice,
    PushMicrobatch,
    Restore,
    SliceRef,
    SliceVersion,
    WasEvicted,
)
from paramserver.wire.messages.vectors import Compute, Computed
from paramserver_kernels.engine.magnitude import euclidean_norm
from paramserver_kernels.optimizer import state_count

INLINE_CHECK = 1 << 20
"""Elements at most that are measured on the event loop: some 0.2 ms."""

Answer = Callable[[bool], HandlerResult]
"""Answers a request; it is told whether what the request waited for is there."""


class Shard:
    """Serves the slices of one peer. ``wait`` is the seconds that a request may be kept waiting."""

    def __init__(self, me: PeerId, applier: Applier, store: SliceStore, *, wait: float) -> None:
        self._me = me
        self._applier = applier
        self._store = store
        self._wait = wait

    def __repr__(self) -> str:
        return f"<Shard {self._me}: {self._store!r}>"

    @property
    def handlers(self) -> dict[type, Handler]:
        """The handlers of this service, by message."""
        return collect_handlers(self)

    def adopt(self, placed: ClusterMap) -> None:
        """Hold the slices that a map gives this peer, and no others."""
        mine = placed.held_by(*self._me)
        for name, entry in placed.tables.items():
            indices = mine.get(name, [])
            if indices:
                self._store.adopt(
                    name,
                    entry.spec,
                    entry.attempt,
                    [SliceRef(i, entry.chain_versions[i]) for i in indices],
                )
        for name in set(self._store.tables) - set(mine):
            self._store.drop(name)
        self._applier.published.notify()

    def _table(self, request: Request[object], name: str) -> ShardTable:
        """Return the table that a request means; another attempt's of the same name is none."""
        table = self._store.table(name)
        if request.attempt != table.attempt:
            raise WrongAttempt(
                f"table {name!r} is at attempt {table.attempt}, not {request.attempt}",
                attempt=table.attempt,
            )
        return table

    def _find(
        self, request: Request[object], name: str, wanted: Sequence[SliceRef | PushedSlice]
    ) -> tuple[ShardTable, list[Slice]]:
        table = self._table(request, name)
        return table, self._store.find(table, wanted)

    def _once(self, table: ShardTable, ready: Callable[[], bool], answer: Answer) -> HandlerResult:
        """Answer once updates have brought what a request waits for: at once if that is there."""
        return answer(True) if ready() else self._later(table, ready, answer)

    async def _later(
        self, table: ShardTable, ready: Callable[[], bool], answer: Answer
    ) -> Response:
        """Wait as long as a request may, and answer, whether it is there or not.

        Raises:
            Refused: it is not, and the table takes no more updates.
        """
        published = self._applier.published
        await published.until(lambda: ready() or table.stopped is not None, self._wait)
        found = ready()
        if not found:
            table.refuse_stopped()
        return await await_response(answer(found))

    def _settled(
        self, table: ShardTable, slices: Sequence[Slice], answer: Callable[[], Response]
    ) -> HandlerResult:
        """Answer once every copy of some slices holds what they hold now."""
        if table.chains is None:
            return answer()

        def told(settled: bool) -> Response:
            if not settled:
                raise NotReady(f"other copies of table {table.name!r} do not answer: ask again")
            return answer()

        return self._once(table, table.chains.settled(slices), told)

    # Pulls

    @handles(Pull)
    def _pull(self, request: Request[Pull]) -> HandlerResult:
        ask = request.message
        table, slices = self._find(request, ask.table, ask.slices)
        if ask.step is not None:
            table.refuse_step()
        step, chains = ask.step or 0, table.chains if ask.step is None else None

        def answer(ready: bool) -> HandlerResult:
            if not ready or chains is None or chains.may_show(slices):
                return _pulled(slices if ready else (), ask.step, ready=ready)
            return self._pull_confirmed(chains, slices)

        return self._once(
            table,
            lambda: all(held.shown is not None and held.shown.step >= step for held in slices),
            answer,
        )

    async def _pull_confirmed(self, chains: Chains, slices: Sequence[Slice]) -> Response:
        """Answer a pull once no other peer can have served the slices for long.

        An error that stopped the table does not matter: its weights can still be pulled.
        """
        published = self._applier.published
        ready = await published.until(lambda: chains.may_show(slices), self._wait)
        return _pulled(slices if ready else (), None, ready=ready)

    # Pushes

    def _body(self, request: Request[object], slices: Sequence[Slice]) -> Floats:
        wanted = sum([held.size for held in slices]) * 4
        if len(request.body) != wanted:
            raise BadMessage(f"the body has {len(request.body)} bytes, the slices take {wanted}")
        return np.frombuffer(request.body, dtype=np.float32)

    @handles(Push)
    def _push(self, request: Request[Push]) -> HandlerResult:
        table, slices = self._find(request, request.message.table, request.message.slices)
        push = SequencedPush(table, request.message, slices, self._body(request, slices))
        if push.due:
            done = self._applier.submit(push, request.keep().release)
            if done.done():
                return self._applied(push, slices, done)
            return self._applied_later(push, slices, done)
        if not push.joined:
            return self._settled(table, slices, lambda: _pushed(push, committed=True))
        # The push is in work: once that has ended, this repeat finds it applied, or is new again.
        return self._later(
            table,
            push.has_ended,
            lambda ended: self._push(request) if ended else _pushed(push, committed=False),
        )

    async def _applied_later(
        self, push: SequencedPush, slices: Sequence[Slice], done: asyncio.Future[None]
    ) -> Response:
        await asyncio.wait((done,))
        return await await_response(self._applied(push, slices, done))

    def _applied(
        self, push: SequencedPush, slices: Sequence[Slice], done: asyncio.Future[None]
    ) -> HandlerResult:
        # Raising the future's own error would form a reference cycle through this frame.
        if isinstance(error := done.exception(), ParamserverError):
            raise self._refusal(str(error)) if isinstance(error, NonFinite) else error.copy()
        return self._settled(push.table, slices, lambda: _pushed(push, committed=not push.joined))

    @handles(PushMicrobatch)
    def _push_microbatch(self, request: Request[PushMicrobatch]) -> HandlerResult:
        _, slices = self._find(request, request.message.table, request.message.slices)
        microbatch = self._body(request, slices)
        if microbatch.size > INLINE_CHECK:
            return self._push_large_microbatch(request, microbatch)
        return self._take_microbatch(request, microbatch, euclidean_norm(microbatch))

    async def _push_large_microbatch(
        self, request: Request[PushMicrobatch], microbatch: Floats
    ) -> Response:
        """Measure a microbatch beside the event loop, and take it."""
        norm = await asyncio.get_running_loop().run_in_executor(None, euclidean_norm, microbatch)
        return await await_response(self._take_microbatch(request, microbatch, norm))

    def _take_microbatch(
        self, request: Request[PushMicrobatch], microbatch: Floats, norm: float
    ) -> HandlerResult:
        """Take a microbatch, say that it is held, and answer once its step has closed."""
        message = request.message
        table, slices = self._find(request, message.table, message.slices)
        if math.isnan(norm):
            table.refused += 1
            raise self._refusal(
                f"microbatch {message.microbatch} of step {message.step} for table {table.name!r}, pushed by "
                f"{message.worker}, holds NaN or infinity"
            )
        push = MicrobatchPush(table, message, slices, microbatch, norm)
        release = request.keep().release
        try:
            request.interim(Held(step=message.step, microbatch=message.microbatch))
        finally:
            if push.due:
                self._applier.submit(push, release)
            else:
                release()  # a microbatch that waits holds no memory that an earlier one may need
        return self._once(
            table,
            lambda: all(
                held.shown is not None and held.shown.step > message.step for held in slices
            ),
            lambda closed: _pushed(
                push,
                committed=closed,
                wanted=slices if closed and message.wants else (),
                step=message.step + 1,
            ),
        )

    def _refusal(self, why: str) -> NonFinite:
        return NonFinite(f"{why}: {self._me.name} applied none of it")

    @handles(Initialize)
    def _initialize(self, request: Request[Initialize]) -> HandlerResult:
        message = request.message
        table, slices = self._find(request, message.table, message.slices)
        taken = copies.initialize(table, slices, self._body(request, slices))
        self._applier.published.notify()
        return self._settled(table, slices, lambda: Response(Initialized(taken=taken)))

    # Vectors

    @handles(Compute)
    async def _compute(self, request: Request[Compute]) -> Response:
        message = request.message
        table, slices = self._find(request, message.table, message.slices)
        given = self._body(request, slices if message.given is not None else ())
        work = ComputeWork(table, slices, message, given)
        await self._applier.submit(work, request.keep().release)

        def answer() -> Response:
            return Response(Computed(work.dots), [one.data.cast("B") for one in work.wanted])

        return await await_response(self._settled(table, slices, answer))

    # Checkpoints

    @handles(Capture)
    async def _capture(self, request: Request[Capture]) -> Response:
        ask = request.message
        table, slices = self._find(request, ask.table, ask.slices)
        work = copies.CopyWork(table, slices, ask.step)
        made = work.copies
        try:
            if work.due:
                self._applier.submit(work)  # it may wait long, behind a step that lacks memory
            return await self._later(
                table,
                lambda: all(copy.done for copy in made),
                lambda ready: self._settled(
                    table, slices, lambda: _captured(made if ready else (), ready=ready)
                ),
            )
        finally:
            work.forget()

    @handles(Restore)
    def _restore(self, request: Request[Restore]) -> HandlerResult:
        message = request.message
        table, slices = self._find(request, message.table, message.slices)
        arrays = 1 + state_count(table.optimizer.name)
        size = sum(held.size for held in slices)
        if len(request.body) != size * arrays * 4 or len(message.versions) != len(slices):
            raise BadMessage(
                f"the body has {len(request.body)} bytes and {len(message.versions)} versions, for "
                f"{len(slices)} slices of {size} elements with {arrays - 1} states"
            )
        values = np.frombuffer(request.body, dtype=np.float32).reshape(arrays, size)
        taken = copies.restore(table, slices, values, message.versions)
        self._applier.published.notify()
        return self._settled(table, slices, lambda: Response(Initialized(taken=taken)))

    @handles(Evict)
    def _evict(self, request: Request[Evict]) -> HandlerResult:
        message = request.message
        table = self._table(request, message.table)
        worker, slices = PeerId(message.worker, message.incarnation), [*table.slices.values()]
        is_news = not table.ledger.is_evicted(worker)
        highest = table.ledger.evict(worker)
        if table.chains is not None and is_news:
            entry = LedgerEntry(message.worker, message.incarnation, EVICTED, 0)
            table.chains.record(slices, entry)
        return self._settled(table, slices, lambda: Response(WasEvicted(highest=highest)))


def _pulled(slices: Sequence[Slice], step: int | None, *, ready: bool) -> Response:
    """Answer with the current weights, in bsp those of ``step`` if they are still here."""
    versions, body, unpin = _pin(slices, step)
    return Response(Pulled(ready=ready, versions=versions), body, on_sent=unpin)


def _pin(
    slices: Sequence[Slice], step: int | None
) -> tuple[list[SliceVersion], list[memoryview], Callable[[], None]]:
    """Return versions and weights of slices, unchanged until the function that comes last is called."""
    pinned = [(held, held.pin(step)) for held in slices]

    def unpin() -> None:
        for held, version in pinned:
            held.unpin(version)

    versions = [
        SliceVersion(held.chain_version, version.n, version.step) for held, version in pinned
    ]
    return versions, [version.array.data.cast("B") for _, version in pinned], unpin


def _pushed(
    push: PushWork, *, committed: bool, wanted: Sequence[Slice] = (), step: int | None = None
) -> Response:
    """Answer a push, with the weights of ``step`` of the slices for which they are ``wanted``.

    Staleness is that of the slices which have applied the push now.
    """
    versions, body, unpin = _pin(wanted, step)
    answer = Pushed(committed, push.repeats, sum(push.staleness), len(push.new), versions)
    return Response(answer, body, on_sent=unpin)


def _captured(copies: Sequence[SliceCopy], *, ready: bool) -> Response:
    """Answer with copies: the weights of all slices, then each optimizer state."""
    arrays = zip(*(copy.arrays for copy in copies), strict=True)
    body = [array.data.cast("B") for one_of_each in arrays for array in one_of_each]
    return Response(Captured(ready, [CapturedVersion(copy.n, copy.step) for copy in copies]), body)
