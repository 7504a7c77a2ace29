"""Sends a numbered push, which is an SSP or ASP update, to the primaries.

Retries reuse the push's number and ticket, so that the shards recognize them; see
`paramserver.shard.dedup`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import partial

from paramserver.base import Floats, PeerId
from paramserver.client.results import PulledTable, PushResult
from paramserver.client.routing import GroupCall
from paramserver.client.rows import RowPayload
from paramserver.client.selection import Gradient
from paramserver.client.shadows import ShadowClient
from paramserver.client.window import PushWindow
from paramserver.errors import DeadlineExceeded, ShardFull, StaleSequence
from paramserver.shard import EncodedGradient
from paramserver.shard.messages import Push, PushedSlice, PushReply


@dataclass(slots=True)
class News:
    """Receives the weights that the replies to a push carry.

    Attributes:
        buffer: Where they go.
        shadows: Decodes them; None to get them exactly.
        missing: The pushed slices whose weights have not arrived, and must be pulled.
    """

    buffer: PulledTable
    shadows: ShadowClient | None
    missing: set[int]

    async def request(
        self, call: GroupCall, message: Push, body: Sequence[memoryview]
    ) -> PushReply:
        """Send a push that asks for weights, and store them if the reply has any."""
        if self.shadows is None:
            into = self.buffer.part(call.group.start, call.group.stop)
            reply = await call.request(message, body, into=[into])
        else:
            reply = await self.shadows.push(call, message, body, self.buffer.weights)
        if reply.versions:
            self.buffer.record_versions(call.group.indices, reply.versions)
            self.missing.difference_update(call.group.indices)
        return reply


@dataclass(slots=True)
class NumberedPush:
    """One push, across all of its attempts. `TableClient.push_checked` describes the other fields.

    Attributes:
        sequence: The push's number, which is open in ``window``.
        versions: The version of each slice from which ``values`` were computed.
        result: Adds up the replies of the groups of slices that have succeeded.
        refusals: The reason of each slice that had no room for the push's rows.
    """

    me: PeerId
    window: PushWindow
    sequence: int
    values: Floats | EncodedGradient | Gradient
    versions: Sequence[int]
    scale: float
    learning_rate: float | None
    rows: RowPayload | None
    sets_rows: bool
    is_delta: bool
    workers: int
    length: int
    news: News | None
    result: PushResult = field(default_factory=PushResult)
    refusals: dict[int, str] = field(default_factory=dict)
    _tickets: dict[int, int] = field(default_factory=dict)  # of the slices that it was sent to

    async def send(self, call: GroupCall) -> None:
        """Send the push to a group of slices, and wait until it is committed."""
        if self.rows is None:
            self.result.add(await self._send_part(call, call.group.indices))
            return
        replies = []
        for part in self.rows.split(call.group):
            replies.append(await self._send_part(replace(call, group=part), call.group.indices))
            call.retry.deadline.restart()
        for reply in replies:
            self.result.add(reply)

    async def _send_part(self, call: GroupCall, whole: Sequence[int]) -> PushReply:
        """Send the push to the slices of ``call``, which are some or all of the group ``whole``.

        A shard rejects a push whose ticket is so old that it may have forgotten the push. If the push
        cannot have been applied, it is repeated with a new ticket. The slices of the whole group share
        one ticket, because a retry may divide them differently. It never merges groups.
        """
        group = call.group
        tickets = self._tickets
        if not (is_retry := whole[0] in tickets):
            tickets.update(dict.fromkeys(whole, self.window.ticket))
        if is_retry:
            for index in group.indices:
                self.refusals.pop(index, None)  # there may be room by now
        counts, buffers = self.rows.of(group) if self.rows is not None else ((), [])
        request = call.request if self.news is None else partial(self.news.request, call)
        values = self.values
        dense = (
            values.body(group.start, group.stop)
            if isinstance(values, Gradient)
            else [call.part(values)]
        )
        while True:
            message = self._message(call, tickets[whole[0]], counts)
            try:
                reply = await request(message, [*dense, *buffers])
                break
            # Raising now would cancel the requests to other shards, and leave their outcome unknown.
            except ShardFull as error:
                mask = int(error.detail["refused"], 16)
                self.refusals.update({at: error.text for at in group.indices if mask >> at & 1})
                return PushReply(True, 0, 0, 0)
            except StaleSequence as error:
                ticket = error.detail.get("ticket", 0)
                if ticket <= message.ticket or (is_retry and error.detail["forgotten"]):
                    raise
                tickets.update(dict.fromkeys(whole, ticket))
        self.window.ticket = max(self.window.ticket, reply.ticket)
        if not reply.committed:
            raise DeadlineExceeded(
                f"push {self.sequence} to table {message.table!r} is still in progress at "
                f"{group.member.name}, {group.member.address}"
            )
        return reply

    def _message(self, call: GroupCall, ticket: int, rows: tuple[int, ...]) -> Push:
        group = call.group
        values = self.values
        news = self.news
        selection = values.selection if isinstance(values, Gradient) else None
        return Push(  # keywords would take twice as long
            call.router.table,
            self.me.name,
            self.me.incarnation,
            self.sequence,
            self.window.acknowledged_below,
            self.scale,
            [PushedSlice(index, version, self.versions[index]) for index, version in group.refs],
            ticket,
            self.learning_rate,
            rows,
            isinstance(values, EncodedGradient),
            self.sets_rows,
            self.is_delta,
            self.workers,
            self.length,
            news is not None,
            news.shadows.names(group.indices) if news and news.shadows else (),
            None if selection is None else selection.within(group.start, group.stop),
            None if news is None else news.buffer.ranges(group.start, group.stop),
        )
