"""A worker's pulls from a table with compression; see `paramserver.shard.compression.views`."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from paramserver.base.arrays import Floats
from paramserver.client.retry import RetryState
from paramserver.client.routing import SliceGroup
from paramserver.errors import BadMessage, ViewLost
from paramserver.rpc.pool import ConnectionPool
from paramserver.shard.compression.slices import Bytes, SliceCodec, fits_event_loop
from paramserver.shard.compression.views import NO_VIEW
from paramserver.shard.messages import Pull, PullReply
from paramserver_kernels.codec import CodecRunner


class ViewClient:
    """Keeps a worker's view of each slice, and advances it by compressed differences."""

    def __init__(
        self, pool: ConnectionPool, codec: SliceCodec, runner: CodecRunner, worker: str
    ) -> None:
        self._pool, self._codec, self._runner, self._worker = pool, codec, runner, worker
        self._views: dict[int, Floats] = {}
        self._decoding = asyncio.Lock()  # or many replies would occupy all of the loop's threads
        self._names = [NO_VIEW] * len(codec.sizes)

    async def pull(
        self, message: Pull, group: SliceGroup, out: Floats, attempt: int, retry: RetryState
    ) -> PullReply:
        """Send a pull, and copy the group's new view into its place in ``out``, float32 [size]."""
        try:
            return await self._pull(message, group, out, attempt, retry)
        except ViewLost:
            for index in group.indices:
                self._names[index] = NO_VIEW
        return await self._pull(message, group, out, attempt, retry)

    async def _pull(
        self, message: Pull, group: SliceGroup, out: Floats, attempt: int, retry: RetryState
    ) -> PullReply:
        bounds, names = self._codec.bounds, [self._names[index] for index in group.indices]
        sizes = [
            4 * (bounds[index + 1] - bounds[index]) if name == NO_VIEW else self._codec.sizes[index]
            for index, name in zip(group.indices, names, strict=True)
        ]
        body = np.empty(sum(sizes), np.uint8)
        reply = await self._pool.request(
            group.member.address,
            replace(message, worker=self._worker, views=tuple(names)),
            timeout=retry.remaining,
            on_progress=retry.on_progress,
            into=[body.data],
            attempt=attempt,
        )
        if not reply.ready:
            return reply
        if len(reply.views) != len(names):
            raise BadMessage(f"{group.member.name} replied for other slices of {message.table!r}")
        payloads = np.split(body, np.cumsum(sizes)[:-1])
        await self._advance(group.indices, names, reply.views, payloads, out)
        return reply

    async def _advance(
        self,
        indices: Sequence[int],
        old: Sequence[int],
        new: Sequence[int],
        payloads: Sequence[np.ndarray],
        out: Floats,
    ) -> None:
        """Apply one slice at a time. A thread changes no array, so a pull may be canceled."""
        for at, (index, payload) in enumerate(zip(indices, payloads, strict=True)):
            async with self._decoding:
                if old[at] == NO_VIEW:
                    view = payload.view(np.float32)
                elif old[at] == self._names[index]:
                    view = await self._advanced(index, payload)
                else:
                    raise ViewLost("another pull has replaced the view")
                self._names[index], self._views[index] = new[at], view
                out[slice(*self._codec.bounds[index : index + 2])] = view
                await asyncio.sleep(0)

    async def _advanced(self, index: int, payload: Bytes) -> Floats:
        view = self._views[index]
        if fits_event_loop(len(view)):
            return self._codec.advance(index, view, payload)
        # Not on the compute thread, so that a prefetch still overlaps with computing.
        return await asyncio.get_running_loop().run_in_executor(
            None, self._codec.advance, index, view, payload, self._runner
        )
