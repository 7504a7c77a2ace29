"""The shard's request handlers: pulls, pushes, solver vectors, checkpoints and evictions."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Sequence
from functools import cached_property, partial

import numpy as np

from paramserver.base import Clock, Floats, PeerId, precise_clock, report_interval
from paramserver.cluster import ClusterMap, positions_of, table_bytes
from paramserver.config import Rows, shadow_bytes
from paramserver.errors import (
    BadMessage,
    NonFinite,
    NotReady,
    NotStaged,
    OutOfMemory,
    ParamserverError,
    Rejected,
    WrongAttempt,
)
from paramserver.rpc import (
    DeferredResponse,
    Handler,
    HandlerResult,
    LongPoll,
    Request,
    Response,
    await_response,
    collect_handlers,
    handles,
    size_class,
)
from paramserver.shard import loading, replies
from paramserver.shard.applier import Applier
from paramserver.shard.compression import service as compressed
from paramserver.shard.dense.pushes import SequencedPush, apply_directly
from paramserver.shard.dense.steps import StepWork, accept_sums, unblocked_slices
from paramserver.shard.dense.sums import HeldBodies, HeldBody, Staging
from paramserver.shard.dense.transaction import StepTransaction, is_alone_at
from paramserver.shard.dense.versions import claim_table, next_version, write_version
from paramserver.shard.holds import StepHolds
from paramserver.shard.messages import (
    COMMIT_SLICE,
    AwaitRound,
    AwaitVersion,
    ClaimReply,
    ClaimTable,
    Evict,
    EvictReply,
    HeldSteps,
    HoldStep,
    Initialize,
    InitializeReply,
    JoinRound,
    ListRows,
    Pull,
    PullReply,
    PullRows,
    PullRowsReply,
    PullVersion,
    Push,
    PushedSlice,
    PushReply,
    PushSums,
    PushSumsReply,
    ReleaseStep,
    RoundRules,
    SliceRef,
    StageSums,
    StageSumsReply,
    VersionReply,
    WriteVersion,
)
from paramserver.shard.replication.messages import DedupEntry, EntryKind
from paramserver.shard.rounds.state import (
    RoundWork,
    closes_at,
    join_rounds,
    overtaken,
    slices_without,
)
from paramserver.shard.rows import requests as row_requests
from paramserver.shard.slice import DEMOTED, Slice
from paramserver.shard.store import SliceStore
from paramserver.shard.table import ShardTable, TableReplication
from paramserver.shard.vectors.messages import CombineVectors, ComputeReply
from paramserver.shard.vectors.operations import ComputeWork
from paramserver_kernels.engine.magnitude import euclidean_norm, is_finite
from paramserver_kernels.optimizer import state_count

MAX_INLINE_NORM_SIZE = 1 << 20
"""Largest array, in elements, whose norm is computed on the event loop (about 0.2 ms)."""

AnyRequest = Request[object]
Responder = Callable[[bool], HandlerResult]
"""A function that builds a response after a long poll.

Its argument is True if the awaited condition was met, and False if the long poll timed out.
"""


class Shard:
    """Serves the slices of which this peer is the primary.

    Args:
        me: This peer.
        applier: Executes updates.
        store: The tables and slices.
        wait: Long-poll timeout in seconds: how long a request may wait for a condition.
    """

    def __init__(self, me: PeerId, applier: Applier, store: SliceStore, *, wait: float) -> None:
        self._me = me
        self._applier = applier
        self._store = store
        self._wait = wait
        self._bodies = HeldBodies()
        self._holds = StepHolds()
        applier.published.subscribe(self._apply_unblocked_steps)

    def __repr__(self) -> str:
        return f"<Shard {self._me}: {self._store!r}>"

    @cached_property
    def _now(self) -> Clock:
        return precise_clock()

    @property
    def handlers(self) -> dict[type, Handler]:
        """This service's request handlers by message type."""
        return collect_handlers(self)

    def apply_map(self, cluster_map: ClusterMap) -> None:
        """Serve exactly the slices whose primary is this peer in ``cluster_map``.

        A slice that is being handed off is kept until the new primary's snapshot replaces it, so
        that this peer can serve it again if the new primary fails first.
        """
        assigned = cluster_map.primary_slices(*self._me)
        own = {member.host for member in cluster_map.members if member.id == self._me}
        has_neighbors = sum(member.host in own for member in cluster_map.members) > 1
        for name in set(self._store.tables) - set(cluster_map.tables):
            self._store.drop(name)
        for name, entry in cluster_map.tables.items():
            refs = [SliceRef(i, entry.chain_versions[i]) for i in assigned.get(name, [])]
            table = self._store.tables.get(name)
            if table is not None and table.attempt == entry.attempt:
                refs += [
                    SliceRef(i, DEMOTED)
                    for i, position in positions_of(cluster_map, name, self._me).items()
                    if position.awaits_handoff and i in table.slices
                ]
            if refs:
                table = self._store.assign(name, entry.spec, entry.attempt, refs)
                table.in_transition = any(c.in_transition for c in cluster_map.chains_of(name))
                table.replicas_here = len(positions_of(cluster_map, name, self._me))
                is_shareable = entry.spec.has_dense_steps or entry.spec.is_versioned
                table.buffers.shared = has_neighbors and is_shareable
                if table.buffers.shared:  # the optimizer state is replaced in each step too
                    table.buffers.capacity = (2 + state_count(table.optimizer.name)) * len(refs)
                table.restoring = entry.storage is not None and entry.storage.restoring is not None
            else:
                self._store.drop(name)
        self._holds.release_lost(self._store.tables)
        staging = self._store.staging
        self._store.staging = {}
        for name, entry in cluster_map.tables.items():
            if entry.spec.has_dense_steps:
                kept = staging.get(name)
                if kept is None or kept.attempt != entry.attempt:
                    kept = Staging(entry)
                self._store.staging[name] = kept
        if any(entry.spec.rows or entry.spec.compression for entry in cluster_map.tables.values()):
            self._store.memory.dense = sum(
                table_bytes(entry.spec, entry.replicas)
                * len(positions_of(cluster_map, name, self._me))
                // entry.slices
                + shadow_bytes(entry.spec) * len(assigned.get(name, ())) // entry.slices
                for name, entry in cluster_map.tables.items()
            )
        self._applier.published.notify()

    def begin_steps(
        self, name: str, attempt: int, worker: PeerId, step: int, previous: StepTransaction | None
    ) -> StepTransaction | None:
        """Begin a burst, in which this peer's ``worker`` applies BSP steps without pushing them.

        The burst updates the dense table ``name``, from ``step`` on.

        Returns:
            The transaction, which continues ``previous`` if it can. None if the worker must push the
            step, for example because the table has a replica on another shard.
        """
        table = self._store.tables.get(name)
        if table is None or table.attempt != attempt or not is_alone_at(table, worker, step):
            return None
        if (run_job := self._applier.job_runner(table)) is None:
            return None
        notify = partial(self._applier.published.notify, name)
        try:
            return StepTransaction(table, worker, run_job, notify, previous)
        except OutOfMemory:
            return None

    def _table(self, request: AnyRequest, name: str) -> ShardTable:
        """Return the table ``name`` that a request addresses.

        The method raises `WrongAttempt` if the request is meant for an earlier or later table of that
        name.
        """
        table = self._store.table(name)
        if request.attempt != table.attempt:
            raise WrongAttempt(
                f"table {name!r} is at attempt {table.attempt}, not {request.attempt}",
                attempt=table.attempt,
            )
        return table

    def _find(
        self, request: AnyRequest, name: str, refs: Sequence[SliceRef | PushedSlice]
    ) -> tuple[ShardTable, list[Slice]]:
        table = self._table(request, name)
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

        changes, timeout = self._applier.published, min(wait, self._wait)
        transferred = table.transferred if extend else lambda: 0
        poll = LongPoll(request, is_ready, changes, timeout, transferred, table.name)
        return DeferredResponse(poll, reply)

    def _after_commit(
        self,
        request: AnyRequest,
        table: ShardTable,
        slices: Sequence[Slice],
        reply: Callable[[], Response],
        *,
        confirm: bool = False,
    ) -> HandlerResult:
        """Reply once the slices' current changes are committed on all replicas.

        With ``confirm``, the backups must also confirm that this shard is still the primary.
        """
        if table.replication is None:
            return reply()

        def respond(committed: bool) -> Response:
            if not committed:
                raise NotReady(f"the backups of table {table.name!r} are not responding: retry")
            return reply()

        if confirm:
            confirmed = table.replication.confirm_condition(slices)
            return self._reply_when(request, table, confirmed, respond)
        return self._reply_when(request, table, table.replication.commit_condition(slices), respond)

    # Pulls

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
            if message.shadows:
                spare = compressed.spare_copies(self._store)
                return compressed.pull_reply(
                    self._applier, table, slices, message, uncommitted=uncommitted, spare=spare
                )
            return replies.pull_reply(slices, message.step, uncommitted=uncommitted)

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
        poll = LongPoll(
            request,
            lambda: leased() or committed(),
            changes,
            self._wait,
            table.transferred,
            table.name,
        )
        ready = await poll.wait() and await changes.until(leased, self._wait)
        return await await_response(read(ready))

    # Pushes

    def _body(self, request: AnyRequest, slices: Sequence[Slice], arrays: int = 1) -> Floats:
        expected = 0
        for slice_ in slices:
            expected += slice_.size * 4 * arrays
        if len(request.body) != expected:
            raise BadMessage(f"the body has {len(request.body)} bytes, expected {expected}")
        return np.frombuffer(request.body, np.float32)

    def _pushed(
        self,
        request: AnyRequest,
        table: ShardTable,
        slices: Sequence[Slice],
        counts: Sequence[Sequence[int]],
        decoded: Floats | None,
        *,
        sets_rows: bool = False,
    ) -> tuple[Floats, list[list[Rows]]]:
        """Parse the body of a push into its dense gradient values and its row gradients.

        The row gradients are a nested list, indexed first by gradient and then by slice.
        """
        body, encoded = request.body, decoded is not None
        has_rows = bool(table.spec.rows) or any(counts)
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
        request: Request[Push | JoinRound | PushSums],
        count: int,
        then: Callable[[Floats], HandlerResult],
    ) -> HandlerResult:
        """Decode the ``count`` compressed gradients of a request, and pass them to ``then``."""
        table, slices = self._find(request, request.message.table, request.message.slices)
        return compressed.after_decoding(self._applier, table, slices, count, request.body, then)

    @handles(Push)
    def _push(self, request: Request[Push]) -> HandlerResult:
        if request.message.encoded:
            return self._after_decoding(request, 1, partial(self._decoded_push, request))
        return self._decoded_push(request, None)

    def _decoded_push(self, request: Request[Push], decoded: Floats | None) -> HandlerResult:
        message = request.message
        table = self._table(request, message.table)
        slices = self._store.find(table, message.slices)
        if message.sets_rows and table.spec.size:
            raise BadMessage(f"table {table.name!r} has dense weights, so its rows cannot be set")
        gradient, rows = self._pushed(
            request, table, slices, [message.rows], decoded, sets_rows=message.sets_rows
        )
        if table.update_limit is not None:
            table.raise_if_paused(min(slice_.n for slice_ in slices))
        runner = self._applier.inline_runner(table, gradient.size) if len(slices) == 1 else None
        staleness = apply_directly(table, message, slices[0], gradient, runner) if runner else None
        if staleness is not None:
            response = Response(PushReply(True, 0, staleness, 1, table.dedup.ticket))
            if slices[0].replicated and slices[0].is_committed:  # a chain of one
                return response
            return self._after_commit(request, table, slices, lambda: response)
        push = SequencedPush(table, message, slices, gradient, *rows)
        if push.has_job:
            done = self._applier.submit(push, request.keep().release)
            if done.done():
                return self._applied(request, push, slices, done)
            return self._applied_later(request, push, slices, done)
        if not push.in_flight_mask:
            return self._after_commit(
                request, table, slices, lambda: replies.push_reply(push, committed=True)
            )
        # An earlier attempt is in flight. Once it ends, this retry is either a duplicate or new.
        return self._reply_when(
            request,
            table,
            push.original_finished,
            lambda ended: (
                self._decoded_push(request, decoded)
                if ended
                else replies.push_reply(push, committed=False)
            ),
        )

    @handles(JoinRound)
    def _join_round(self, request: Request[JoinRound]) -> HandlerResult:
        if request.message.encoded:
            return self._after_decoding(request, 1, partial(self._decoded_join, request))
        return self._decoded_join(request, None)

    def _decoded_join(self, request: Request[JoinRound], decoded: Floats | None) -> Response:
        message, now = request.message, asyncio.get_running_loop().time()
        table, slices = self._find(request, message.table, message.slices)
        worker = PeerId(message.worker, message.incarnation)
        if new := slices_without(table, slices, message):
            table.dedup.raise_if_forgotten(worker, message.ticket)
            values, _ = self._pushed(request, table, slices, [()], decoded)
            if not is_finite(values):
                table.rejected += 1
                raise self._rejection(f"a push of {worker} contains NaN or infinity")
            if earlier := overtaken(new, message.rules):
                self._applier.submit(RoundWork(table, earlier))
            join_rounds(table, message, new, values, request.body, now)
        pulled = {ref.slice: ref.n for ref in message.slices}
        staleness = sum(max(s.n - pulled[s.index], 0) for s in new)
        reply = PushReply(False, len(slices) - len(new), staleness, len(new), table.dedup.ticket)
        self._close_rounds(table, slices, message.rules)
        return Response(reply)

    def _close_rounds(self, table: ShardTable, slices: Sequence[Slice], rules: RoundRules) -> float:
        """Close the slices' DiLoCo rounds that are due, and return the seconds until the next one is.

        The shard keeps no timer for a round, so a round whose time is up waits for the next request.
        """
        now = asyncio.get_running_loop().time()
        times = {s: closes_at(s.round, rules, now) for s in slices if s.round is not None}
        if due := [slice_ for slice_, time in times.items() if time <= now]:
            self._applier.submit(RoundWork(table, due))
        return min([time - now for time in times.values() if time > now], default=math.inf)

    @handles(AwaitRound)
    def _await_round(self, request: Request[AwaitRound]) -> HandlerResult:
        message, below = request.message, request.message.acknowledged_below
        table, slices = self._find(request, message.table, message.slices)
        worker, sequence = PeerId(message.worker, message.incarnation), message.sequence
        if slices_without(table, slices, message):
            raise NotReady(f"push {sequence} of {worker} was lost with its round: send it again")
        mask = sum(1 << slice_.index for slice_ in slices)

        def has_ended() -> bool:
            table.raise_if_moved(slices)
            return not table.dedup.in_flight(worker, sequence) & mask

        def reply(ended: bool) -> HandlerResult:
            table.raise_if_stopped()
            if not ended or table.dedup.check(worker, sequence, below).applied & mask != mask:
                return Response(PushReply(False, 0, 0, 0))
            return self._after_commit(
                request, table, slices, lambda: Response(PushReply(True, 0, 0, 0))
            )

        again = report_interval(message.rules.workers) / 2  # the next poll has the current rules
        wait = min(again, self._close_rounds(table, slices, message.rules))
        return self._reply_when(request, table, has_ended, reply, wait)

    async def _applied_later(
        self,
        request: AnyRequest,
        push: SequencedPush,
        slices: Sequence[Slice],
        done: asyncio.Future[None],
    ) -> Response:
        await asyncio.wait((done,))
        return await await_response(self._applied(request, push, slices, done))

    def _applied(
        self,
        request: AnyRequest,
        push: SequencedPush,
        slices: Sequence[Slice],
        done: asyncio.Future[None],
    ) -> HandlerResult:
        # Raising the future's own error would form a reference cycle through this frame.
        if isinstance(error := done.exception(), ParamserverError):
            raise self._rejection(str(error)) if isinstance(error, NonFinite) else error.copy()
        return self._after_commit(
            request,
            push.table,
            slices,
            lambda: replies.push_reply(push, committed=not push.in_flight_mask),
        )

    @handles(StageSums)
    def _stage_sums(self, request: Request[StageSums]) -> Response:
        message, staging = request.message, self._store.staging.get(request.message.table)
        if len(request.body) % 4:
            raise BadMessage(f"staged sums have {len(request.body)} bytes, not a multiple of 4")
        if staging is None or staging.attempt != request.attempt:
            return Response(StageSumsReply(False))
        worker, body = (
            PeerId(message.worker, message.incarnation),
            np.frombuffer(request.body, "f4"),
        )
        stored = staging.put(message.slice, worker, message.step, message.token, body)
        return Response(StageSumsReply(stored))

    def _staged_body(self, request: Request[PushSums]) -> memoryview:
        """Return the body that a push's worker has sent ahead, or raise `NotStaged`."""
        message, worker = (
            request.message,
            PeerId(request.message.worker, request.message.incarnation),
        )
        _, (slice_, *_) = self._find(request, message.table, message.slices)
        staging = self._store.staging.get(message.table)
        body = staging.take(slice_.index, worker, message.step, message.staged) if staging else None
        if body is None:
            raise NotStaged(f"slice {slice_.name} lacks the sums that {worker} has staged")
        return body.data.cast("B")

    @handles(PushSums)
    def _push_sums(self, request: Request[PushSums]) -> HandlerResult:
        message = request.message
        if message.staged:
            request.body = self._staged_body(request)
        if not message.encoded:
            return self._decoded_sums(request, None)
        return self._after_decoding(
            request, len(message.subtrees), partial(self._decoded_sums, request)
        )

    def _decoded_sums(self, request: Request[PushSums], decoded: Floats | None) -> HandlerResult:
        message, arrived = request.message, self._now()
        table, slices = self._find(request, message.table, message.slices)
        counts = [subtree.rows for subtree in message.subtrees]
        values, rows = self._pushed(request, table, slices, counts, decoded)
        if message.bound is not None and request.by_reference and decoded is None:
            norm = message.bound
        elif values.size > MAX_INLINE_NORM_SIZE and decoded is None:  # see `Applier.decode_push`
            return self._push_large_sums(request, values, rows, arrived)
        else:
            norm = euclidean_norm(values)
        return self._accept_sums(request, table, slices, values, rows, norm, arrived)

    async def _push_large_sums(
        self, request: Request[PushSums], values: Floats, rows: list[list[Rows]], arrived: float
    ) -> Response:
        """Accept a large BSP push, after computing its norm on a thread to spare the event loop."""
        norm = await asyncio.get_running_loop().run_in_executor(None, euclidean_norm, values)
        table, slices = self._find(request, request.message.table, request.message.slices)
        return await await_response(
            self._accept_sums(request, table, slices, values, rows, norm, arrived)
        )

    def _accept_sums(
        self,
        request: Request[PushSums],
        table: ShardTable,
        slices: Sequence[Slice],
        values: Floats,
        rows: list[list[Rows]],
        norm: float,
        arrived: float,
    ) -> HandlerResult:
        """Accept the partial sums of a BSP step, and reply once the step has closed.

        A run's worker may ask for an *early reply*, which is sent when the step is applied but not
        yet committed. The worker then computes the next step while this step is replicated. An early
        reply is not an acknowledgment, because a failover can still undo the step. So every reply
        says which steps are committed, and the worker must be ready to compute all later steps again.

        For example, the early reply for step 6 carries the weights of step 7 and ``committed=6``,
        which means that steps 0 to 5 are safe. If the primary dies now, its backup is still at step
        6. It rejects the push for step 7 with `StepNotOpen`, and the worker repeats step 6, with the
        same result. A worker that will not push step 7 would never get that error, so it does not ask
        for an early reply in step 6.
        """
        message = request.message
        if table.update_limit is not None and any(s.step <= message.step for s in slices):
            table.raise_if_paused(message.step)
        if math.isnan(norm):
            table.rejected += 1
            first, last = message.subtrees[0].start, message.subtrees[-1].stop - 1
            what = (
                f"microbatch {first}" if first == last else f"a microbatch from {first} to {last}"
            )
            raise self._rejection(
                f"{what} of step {message.step} for table {table.name!r}, pushed by "
                f"{message.worker}, contains NaN or infinity"
            )
        # Only a body that takes up room in the transport may have to be copied out of it.
        size = 0 if message.staged or request.by_reference else size_class(len(request.body))
        body = HeldBody(self._bodies, size, request.keep().release)
        try:
            encoded = request.body if message.encoded else None
            new = accept_sums(table, message, slices, values, norm, body, rows, encoded)
        finally:
            body.release()
        if new:
            self._advance(table, new)
        if message.norm is not None:
            self._apply_unblocked_steps()
        step, has_solver = message.step, table.spec.combine == "solver"
        early = message.early and table.serves_uncommitted
        if has_solver:
            is_closed = replies.gradient_condition(table, slices, step)
        else:
            is_closed = partial(replies.has_reached, table, slices, step + 1, uncommitted=early)

        def is_measured() -> bool:
            return all(s.step > step or s.sums.square is not None for s in slices)

        # If the request covers only part of the table, the client needs these slices' squares to
        # compute the norm. It must hear from every primary, to notice one that has lost its sums.
        needs_squares = message.measure and len(slices) < table.spec.slices
        ready = (lambda: is_closed() or is_measured()) if needs_squares else is_closed

        def reply(is_ready: bool) -> Response:
            closed = is_ready and (not needs_squares or is_closed())
            has_squares = is_ready and message.measure and is_measured()
            returned = slices if closed and message.return_weights and not has_solver else ()
            versions, weights = replies.weights_of(returned, step + 1, uncommitted=early)
            outcome = PushSumsReply(
                closed,
                committed=step + 1 if closed and has_solver else replies.committed_step(slices),
                duplicates=len(slices) - len(new),
                held=self._now() - arrived,
                versions=versions,
                squares=[s.square_of(step) for s in slices] if has_squares else [],
            )
            return Response(outcome, weights)

        return self._reply_when(request, table, ready, reply, message.wait)

    def _advance(self, table: ShardTable, slices: Sequence[Slice]) -> None:
        """Queue the work that adds up the slices' gradients, and applies each complete BSP step."""
        work = StepWork(table, slices, self._bodies)
        if work.has_job:
            self._applier.submit(work, work.release)

    def _apply_unblocked_steps(self) -> None:
        """Apply the BSP steps that no longer have to wait for replication or for the gradient norm.

        The steps are applied even if the requests that pushed their gradients have ended.
        """
        for table in self._store.tables.values():
            if table.blocked and (slices := unblocked_slices(table)):
                self._advance(table, slices)

    def _rejection(self, reason: str) -> NonFinite:
        return NonFinite(f"{reason}: {self._me.name} did not apply it")

    @handles(Initialize)
    def _initialize(self, request: Request[Initialize]) -> HandlerResult:
        message = request.message
        table, slices = self._find(request, message.table, message.slices)
        table.raise_if_restoring(slices)
        count = loading.initialize(table, slices, self._body(request, slices))
        self._applier.published.notify()
        return self._after_commit(request, table, slices, lambda: Response(InitializeReply(count)))

    # Versioned tables

    def _find_versioned(
        self, request: Request[ClaimTable | WriteVersion | AwaitVersion | PullVersion]
    ) -> tuple[ShardTable, list[Slice]]:
        message = request.message
        table, slices = self._find(request, message.table, message.slices)
        if not table.spec.is_versioned:
            raise Rejected(f"table {table.name!r} has no versions: create it with versioned=True")
        if isinstance(message, ClaimTable | AwaitVersion) and slices[0].index != COMMIT_SLICE:
            raise BadMessage(f"only slice {COMMIT_SLICE} knows the version of table {table.name!r}")
        table.raise_if_restoring(slices)
        return table, slices

    @handles(ClaimTable)
    def _claim_table(self, request: Request[ClaimTable]) -> HandlerResult:
        table, slices = self._find_versioned(request)
        claim_table(table, slices[0], request.message)
        response = Response(ClaimReply(slices[0].vectors.owner, next_version(slices[0])))
        return self._after_commit(request, table, slices, lambda: response)

    @handles(WriteVersion)
    def _write_version(self, request: Request[WriteVersion]) -> HandlerResult:
        table, slices = self._find_versioned(request)
        write_version(table, slices, request.message, self._body(request, slices))
        request.keep().release()  # the next body can arrive while this one is replicated
        self._applier.published.notify(table.name)
        response = Response(VersionReply(request.message.version))
        return self._after_commit(request, table, slices, lambda: response)

    @handles(AwaitVersion)
    def _await_version(self, request: Request[AwaitVersion]) -> HandlerResult:
        message = request.message
        table, slices = self._find_versioned(request)

        def reply(_: bool) -> HandlerResult:
            newest = slices[0].current
            response = Response(VersionReply(None if newest is None else newest.step))
            return self._after_commit(request, table, slices, lambda: response, confirm=True)

        reached = partial(replies.has_reached, table, slices, message.minimum, uncommitted=False)
        return self._reply_when(request, table, reached, reply, message.wait, extend=False)

    @handles(PullVersion)
    def _pull_version(self, request: Request[PullVersion]) -> HandlerResult:
        """Reply with a published version, once the backups confirm that this shard is the primary.

        A read lease would not do. A deposed primary may still have a dead writer's tentative version,
        under the number that the next writer has since published at the new primary.
        """
        table, slices = self._find_versioned(request)
        if any(slice_.current is None for slice_ in slices):
            raise NotReady(f"table {table.name!r} {replies.why_unreadable(table, slices, None)}")
        found, body = replies.weights_of(slices, request.message.version, uncommitted=True)
        is_kept = all(one.step == request.message.version for one in found)
        pulled = Response(PullReply(is_kept, found), body if is_kept else ())
        return self._after_commit(request, table, slices, lambda: pulled, confirm=True)

    # Vectors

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
