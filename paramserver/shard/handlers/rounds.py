"""Handles the pushes of DiLoCo; `paramserver.shard.rounds` has the rules of a round."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Sequence
from functools import partial

from paramserver.base import Floats, PeerId, report_interval
from paramserver.errors import (
    NotReady,
)
from paramserver.rpc import (
    HandlerResult,
    Request,
    Response,
    handles,
)
from paramserver.shard.handlers.base import ShardHandlers
from paramserver.shard.messages import (
    AwaitRound,
    JoinRound,
    PushReply,
    RoundRules,
)
from paramserver.shard.rounds.state import (
    RoundWork,
    closes_at,
    join_rounds,
    overtaken,
    slices_without,
)
from paramserver.shard.slice import Slice
from paramserver.shard.table import ShardTable
from paramserver_kernels.engine.magnitude import is_finite


class RoundHandlers(ShardHandlers):
    """Adds pushes to the open round, and closes the rounds that are due."""

    @handles(JoinRound)
    def _join_round(self, request: Request[JoinRound]) -> HandlerResult:
        return self._after_decoding(request, 1, partial(self._decoded_join, request))

    def _decoded_join(self, request: Request[JoinRound], decoded: Floats | None) -> Response:
        message = request.message
        now = asyncio.get_running_loop().time()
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
        message = request.message
        below = request.message.acknowledged_below
        table, slices = self._find(request, message.table, message.slices)
        worker = PeerId(message.worker, message.incarnation)
        sequence = message.sequence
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
