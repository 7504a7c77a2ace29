"""The push of a BSP step to shards on other hosts, which spares the link wherever it can.

With two replicas, a peer sends its gradient to the other primaries, the sums of its own slices to their
backups, and its slices' weights to the workers that have no replica on their host. For ``W`` peers and
``B`` bytes, that is ``2 B (W - 1) / W``, the same as ring all-reduce (Patarasuk and Yuan 2009).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from paramserver.base import gather_or_cancel
from paramserver.client import GroupCall, PulledTable, StepPush, body_for
from paramserver.cluster import Member
from paramserver.errors import NotStaged, ParamserverError
from paramserver.shard.messages import PushSums, PushSumsReply, SliceRef, SliceVersion
from paramserver.shard.replication.messages import PullBackup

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
