"""A worker's pulls from a table with compression; see `paramserver.shard.compression.shadows`."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from paramserver.base.arrays import Floats
from paramserver.client.retry import RetryState
from paramserver.client.routing import SliceGroup
from paramserver.errors import BadMessage, ShadowLost
from paramserver.rpc.pool import ConnectionPool
from paramserver.shard.compression.shadows import NO_SHADOW
from paramserver.shard.compression.slices import Bytes, SliceCodec, fits_event_loop
from paramserver.shard.messages import Pull, PullReply
from paramserver_kernels.codec import CodecRunner


class ShadowClient:
    """Keeps a worker's shadow of each slice, and advances it by compressed differences."""

    def __init__(
        self, pool: ConnectionPool, codec: SliceCodec, runner: CodecRunner, worker: str
    ) -> None:
        self._pool, self._codec, self._runner, self._worker = pool, codec, runner, worker
        self._shadows: dict[int, Floats] = {}
        self._decoding = asyncio.Lock()  # or many replies would occupy all of the loop's threads
        self._names = [NO_SHADOW] * len(codec.sizes)

    async def pull(
        self, message: Pull, group: SliceGroup, out: Floats, attempt: int, retry: RetryState
    ) -> PullReply:
        """Send a pull, and copy the group's new shadow into its place in ``out``, float32 [size]."""
        try:
            return await self._pull(message, group, out, attempt, retry)
        except ShadowLost:
            for index in group.indices:
                self._names[index] = NO_SHADOW
        return await self._pull(message, group, out, attempt, retry)

    async def _pull(
        self, message: Pull, group: SliceGroup, out: Floats, attempt: int, retry: RetryState
    ) -> PullReply:
        bounds, names = self._codec.bounds, [self._names[index] for index in group.indices]
        sizes = [
            4 * (bounds[index + 1] - bounds[index])
            if name == NO_SHADOW
            else self._codec.sizes[index]
            for index, name in zip(group.indices, names, strict=True)
        ]
        body = np.empty(sum(sizes), np.uint8)
        reply = await self._pool.request(
            group.member.address,
            replace(message, worker=self._worker, shadows=tuple(names)),
            timeout=retry.remaining,
            on_progress=retry.on_progress,
            into=[body.data],
            attempt=attempt,
        )
        if not reply.ready:
            return reply
        if len(reply.shadows) != len(names):
            raise BadMessage(f"{group.member.name} replied for other slices of {message.table!r}")
        payloads = np.split(body, np.cumsum(sizes)[:-1])
        await self._advance(group.indices, names, reply.shadows, payloads, out)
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
                if old[at] == NO_SHADOW:
                    shadow = payload.view(np.float32)
                elif old[at] == self._names[index]:
                    shadow = await self._advanced(index, payload)
                else:
                    raise ShadowLost("another pull has replaced the shadow")
                self._names[index], self._shadows[index] = new[at], shadow
                out[slice(*self._codec.bounds[index : index + 2])] = shadow
                await asyncio.sleep(0)

    async def _advanced(self, index: int, payload: Bytes) -> Floats:
        shadow = self._shadows[index]
        if fits_event_loop(len(shadow)):
            return self._codec.advance(index, shadow, payload)
        # Not on the compute thread, so that a prefetch still overlaps with computing.
        return await asyncio.get_running_loop().run_in_executor(
            None, self._codec.advance, index, shadow, payload, self._runner
        )
