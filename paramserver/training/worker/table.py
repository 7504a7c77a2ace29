"""A worker's handle to its run's table, and its BSP pushes to other hosts.

The handle adds BSP sums and compression to the public one. A push to other hosts spares the link
wherever it can.

With two replicas, a peer sends its gradient to the other primaries, the sums of its own slices to their
backups, and its slices' weights to the workers that have no replica on their host. For ``W`` peers and
``B`` bytes, that is ``2 B (W - 1) / W``, the same as ring all-reduce (Patarasuk and Yuan 2009).
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from paramserver.base import Floats, PeerId, gather_or_cancel
from paramserver.client import (
    GroupCall,
    PartialSum,
    PulledTable,
    Router,
    StepOutcome,
    StepPush,
    TableClient,
    body_for,
)
from paramserver.cluster import STAGED_COPIES, Member
from paramserver.errors import NotStaged, ParamserverError
from paramserver.shard import Encoded, ErrorFeedback, SliceCodec
from paramserver.shard.messages import (
    Pull,
    PullReply,
    PushSums,
    PushSumsReply,
    SliceRef,
    SliceVersion,
    StageSums,
)
from paramserver.shard.replication.messages import PullBackup
from paramserver.training.worker.shadows import ShadowClient
from paramserver_kernels.codec import REFERENCE, CodecRunner

log = logging.getLogger(__name__)

MAX_OPEN_SLICES = 64
"""The number of slices for whose step a push waits at a time; a connection limits its open requests.

All workers push the slices in the same order, so they cannot wait for each other in a cycle.
"""
MAX_ORDERING_DELAY = 0.25
"""The seconds for which a worker may hold back requests, so that more urgent bytes get its link."""


@dataclass(slots=True)
class Overlapped:
    """What a push shares with the computations before and after it.

    Attributes:
        staged: For each slice that was sent ahead, the task that returns its token, or 0 if it failed.
        on_weights: Called with a slice's index once it has the next step's weights, and with None if
            weights that were announced in this way may be overwritten.
    """

    staged: dict[int, asyncio.Task[int]] = field(default_factory=dict)
    on_weights: Callable[[int | None], None] = lambda _: None


class RemotePush(StepPush):
    """A `StepPush` with one request per slice, in the order in which the forward pass needs them.

    A slice's weights come from a backup if that is on the worker's host and the primary is not. With
    compression, only replicas on that host return weights, and the worker pulls the other slices.

    Args:
        host: The worker's host.
        overlapped: See `Overlapped`.
        hand_over: Stages a body at the given replica of a slice; see `WorkerTable.stage`.
    """

    def __init__(
        self,
        *arguments: Any,
        host: str | None,
        overlapped: Overlapped,
        hand_over: Callable[[int, int, Sequence[memoryview], Member], Awaitable[int]],
        **options: Any,
    ) -> None:
        super().__init__(*arguments, **options)
        self._host, self._overlapped, self._hand_over = host, overlapped, hand_over
        self._staged = overlapped.staged
        self._unhelpful: set[SliceRef] = set()  # the slices whose backup here has failed to serve
        self._is_resend = False

    async def _round(self) -> float:
        if self._is_resend and self._message.norm is None:
            self._overlapped.on_weights(None)
        self._is_resend = True
        window, router = asyncio.Semaphore(MAX_OPEN_SLICES), self._router
        staging = [task for task in self._staged.values() if not task.done()]

        async def send(index: int) -> None:
            async with window:
                # The first layers are finished last, so they may still be being staged. If this host's
                # slices closed their step now, their replication would compete with them for its link.
                # Other hosts' slices do not wait, because those hosts' links may be idle already.
                if staging and router.groups([index])[0].member.host == self._host:
                    await asyncio.wait(staging, timeout=MAX_ORDERING_DELAY)
                await router.send_to_all(self._send_group, slices=[index])

        await gather_or_cancel(map(send, sorted(self._open)))
        return self._held

    async def _request(self, call: GroupCall, message: PushSums) -> PushSumsReply:
        (ref,), is_near = message.slices, call.group.member.host == self._host
        members = self._router.source.view.map.members
        backups = [members[member] for member in self._router.entry.chains[ref.slice][1:]]
        near = None if is_near else next((m for m in backups if m.host == self._host), None)
        backup = near if message.return_weights and ref not in self._unhelpful else None
        if backup is not None or (message.encoded and not is_near):
            message = replace(message, return_weights=False)
        if ref not in self._delivered and ref.slice in self._staged:
            message = replace(message, staged=await self._staged.pop(ref.slice))
        elif ref not in self._delivered and message.encoded and near and near is backups[0]:
            body = [body_for(call, one.encoded or one.values) for one in self._sums]
            message = replace(
                message, handed=await self._hand_over(ref.slice, message.step, body, near)
            )
        call.raise_if_moved()  # a peer that was removed meanwhile would not answer until the timeout
        try:
            reply = await super()._request(call, message)
        except NotStaged:
            reply = await super()._request(call, replace(message, staged=0))
        if backup is None or not reply.closed:
            return reply
        if versions := await self._pull(call, backup, ref):
            return replace(reply, versions=versions)
        if reply.committed > message.step:
            self._unhelpful.add(ref)
        # The primary may have died before it replicated the step. As long as the step counts as open,
        # the push polls the primary, and follows the slice to its next one.
        return replace(reply, closed=False, squares=[])

    async def _pull(self, call: GroupCall, backup: Member, ref: SliceRef) -> list[SliceVersion]:
        """Pull a slice's next weights from a backup; return their version, or nothing on failure."""
        assert self._into is not None
        router, message = self._router, self._message
        if router.entry.chain_versions[ref.slice] != ref.chain_version:  # it may have been removed
            return []
        try:
            reply = await router.pool.request(
                backup.address,
                PullBackup(message.table, ref, message.step + 1, message.wait),
                timeout=router.timeout,
                into=[call.part(self._into.weights)],
                attempt=call.entry.attempt,
            )
        except ParamserverError as error:
            log.debug("cannot pull slice %s from its backup: %s", ref.slice, error)
            self._unhelpful.add(ref)
            return []
        return reply.versions

    def _record_weights(
        self, into: PulledTable, indices: Sequence[int], versions: Sequence[SliceVersion]
    ) -> None:
        super()._record_weights(into, indices, versions)
        is_next = versions[0].step == self._message.step + 1
        self._overlapped.on_weights(indices[0] if is_next else None)


class WorkerTable(TableClient):
    """The handle through which one incarnation of a worker pulls and pushes.

    ``host`` is the host part of the worker's address. Without it, all shards count as local.
    """

    def __init__(self, router: Router, me: PeerId, host: str | None = None) -> None:
        super().__init__(router, me)
        self._host = host
        self._tokens = itertools.count(1)
        self._shadows: ShadowClient | None = None
        self._feedback: ErrorFeedback | None = None

    @property
    def crosses_hosts(self) -> bool:
        """True if the table has dense BSP steps, and a primary on another host than the worker's."""
        entry, members = self.router.entry, self.router.source.view.map.members
        return (
            self._host is not None
            and entry.spec.has_dense_steps
            and any(members[block.chain[0]].host != self._host for block in entry.blocks)
        )

    @property
    def shares_sums(self) -> bool:
        """True if other peers on this host may read the worker's pushes in its own arrays."""
        spec, members = self._spec, self.router.source.view.map.members
        has_neighbors = any(one.host == self._host and one.id != self.me for one in members)
        return has_neighbors and spec.has_dense_steps and spec.compression is None

    def _primary(self, index: int) -> Member:
        return self.router.source.view.map.members[self.router.entry.chains[index][0]]

    def stageable(self, bodies: int) -> set[int]:
        """Return the slices whose primaries are on other hosts, and have room for staged sums.

        ``bodies`` is the number of sums of each slice that must fit, this worker's included. A sum that
        a shard refuses would have to be sent twice.
        """
        entry, members = self.router.entry, self.router.source.view.map.members
        held = Counter(chain[0] for chain in entry.chains)
        return {
            index
            for index, (primary, *_) in enumerate(entry.chains)
            if members[primary].host != self._host
            and bodies * held[primary] <= STAGED_COPIES * entry.slices
        }

    async def wait_for_replication(self, step: int) -> None:
        """Wait, at most `MAX_ORDERING_DELAY`, until this host's primaries have replicated ``step``.

        The wait only orders the traffic on this host's link, so an error merely ends it. It polls the
        last of those slices, which is replicated last, with a push that has no sums.
        """
        entry = self.router.entry
        near = (i for i in reversed(range(entry.slices)) if self._primary(i).host == self._host)
        if step < 0 or (index := next(near, None)) is None:
            return
        refs, router = [SliceRef(index, entry.chain_versions[index])], self.router
        poll = PushSums(self.name, *self.me, step, 1, [], slices=refs, wait=MAX_ORDERING_DELAY)
        with contextlib.suppress(ParamserverError, TimeoutError):
            async with asyncio.timeout(MAX_ORDERING_DELAY):  # progress extends the shard's wait
                address = self._primary(index).address
                await router.pool.request(
                    address, poll, timeout=router.timeout, attempt=router.attempt
                )

    async def stage(
        self, index: int, step: int, body: Sequence[memoryview], replica: Member | None = None
    ) -> int:
        """Send the sums of a slice ahead of their push, to its primary or to another ``replica``.

        Returns:
            The token by which the push refers to the sums, or 0 if the replica does not have them.
        """
        router, token = self.router, next(self._tokens)
        try:
            reply = await router.pool.request(
                (replica or self._primary(index)).address,
                StageSums(self.name, *self.me, step, index, token),
                body,
                timeout=router.timeout,
                attempt=router.attempt,
                on_progress=router.record_progress,
            )
        except ParamserverError as error:
            log.debug("cannot stage slice %s of step %s: %s", index, step, error)
            return 0
        return token if reply.stored else 0

    def use_compression(self, runner: CodecRunner = REFERENCE) -> None:
        """Set up the state for compressing pushes and pulls, if the table uses compression."""
        if (spec := self._spec).compression is not None:
            codec = SliceCodec(spec)
            self._shadows = ShadowClient(codec, runner, str(self.me))
            self._feedback = ErrorFeedback(codec, runner)

    def encode(
        self, gradient: Floats, slices: Sequence[int] | None = None, *, feedback: bool = True
    ) -> Floats | Encoded:
        """Compress slices of a gradient for one push, with error feedback.

        This method blocks. Any thread may call it, but only one at a time.

        Without compression, it returns ``gradient``, float32 [size]. `ErrorFeedback.encode`
        describes ``feedback``.

        Raises:
            NonFinite: The gradient contains NaN or infinity.
        """
        if self._feedback is None:
            return gradient
        return self._feedback.encode(gradient, slices, feedback=feedback)

    def _request_weights(
        self, call: GroupCall, message: Pull, out: Floats, approximate: bool
    ) -> Awaitable[PullReply]:
        if approximate and self._shadows is not None:
            return self._shadows.pull(call, message, out)
        return super()._request_weights(call, message, out, approximate)

    async def push_sums(
        self,
        sums: Sequence[PartialSum],
        *,
        step: int,
        microbatches: int,
        into: PulledTable | None,
        early: bool,
        learning_rate: float | None = None,
        overlapped: Overlapped | None = None,
    ) -> StepOutcome:
        """Push partial sums of a BSP step, and wait for the step as long as the primaries respond.

        The sums are resent to a new primary. Sums for a step that has already closed are treated as
        duplicates, and get the same reply. On a solver's table, the call returns once the step's summed
        gradient is committed.

        Args:
            sums: Disjoint subtrees; single microbatches if the table averages them. The caller has
                checked that they are finite. Their values must not be modified until the call returns.
                If the call fails, they must never be modified again, because a shard in this process
                keeps them without a copy.
            step: The step, counted from 0.
            microbatches: The number of microbatches in the step; the same in all its pushes.
            into: Receives the weights of ``step + 1`` if they are still retained, otherwise the
                newest; see `PulledTable.is_at_step`. A solver's table leaves it unchanged.
            early: True to return once every slice has applied the step, which a failover may undo.
                False to return once the step is committed.
            learning_rate: If given, it replaces the scheduled rate; the same in all the step's pushes.
            overlapped: Given if, and only if, `crosses_hosts` was True when the sums were computed.

        Returns:
            The outcome.

        Raises:
            StepNotOpen: A primary is at an earlier step, because a failover has undone a step.
            NonFinite: The step overflowed.
            Evicted: This worker was evicted from the run.
            RequestFailed: A primary did not respond within the timeout.
        """
        create: Callable[..., StepPush] = StepPush
        if overlapped is not None:
            create = partial(
                RemotePush, host=self._host, overlapped=overlapped, hand_over=self.stage
            )
        push = create(
            self.router,
            self.me,
            sums,
            step=step,
            microbatches=microbatches,
            into=into,
            early=early,
            learning_rate=learning_rate,
            rows_checked=True,
        )
        return await push.send(bounded=False)
