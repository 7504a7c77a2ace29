"""The worker's side of compressed pulls; see `paramserver.shard.compression.shadows`."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from dataclasses import replace
from itertools import accumulate, pairwise

import numpy as np

from paramserver.base import PROBE_TIMEOUT, Floats, call_in_thread, gather_or_cancel
from paramserver.client.routing import GroupCall, Router
from paramserver.errors import BadMessage, ParamserverError, ShadowLost
from paramserver.shard import NO_SHADOW, Bytes, SliceCodec, fits_event_loop, shadow_name
from paramserver.shard.compression.messages import ReleaseShadows
from paramserver.shard.messages import Pull, PullReply, Push, PushReply
from paramserver_kernels.codec import CodecRunner


class ShadowClient:
    """Pulls compressed weights for one worker.

    A shadow is an approximation of a slice that the worker holds and that the shard tracks exactly. The
    shard sends only the compressed difference between the slice and the worker's shadow.
    """

    def __init__(self, codec: SliceCodec, runner: CodecRunner, worker: str) -> None:
        self._codec = codec
        self._runner = runner
        self._worker = worker
        self._shadows: dict[int, Floats] = {}
        self._decoding = asyncio.Lock()  # or many replies would occupy all of the loop's threads
        self._names = [NO_SHADOW] * len(codec.sizes)

    def assume(self, initial: Floats) -> None:
        """Hold a guess at the table's ``initial`` weights. A slice that has others is pulled in full.

        This blocks, and may run on any thread while no pull is in progress.
        """
        weights = np.array(initial, np.float32).reshape(-1)
        for index, (start, stop) in enumerate(pairwise(self._codec.bounds)):
            self._shadows[index] = weights[start:stop]
            self._names[index] = shadow_name(weights[start:stop].data, 0)

    async def pull(self, call: GroupCall, message: Pull, out: Floats) -> PullReply:
        """Pull a group of slices in compressed form, and write their approximate values into ``out``.

        ``out`` is the whole table, float32 [size]. If the worker's shadows are lost, the pull is
        repeated without them.
        """
        try:
            return await self._pull(call, message, out)
        except ShadowLost:
            for index in call.group.indices:
                self._names[index] = NO_SHADOW
        return await self._pull(call, message, out)

    async def _pull(self, call: GroupCall, message: Pull, out: Floats) -> PullReply:
        names = self.names(call.group.indices)
        payloads, body = self._expect(call.group.indices, names)
        message = replace(message, worker=self._worker, shadows=names)
        reply = await call.request(message, into=[body])
        if reply.ready:
            await self._advance(call.group.indices, names, reply.shadows, payloads, out)
        return reply

    async def push(
        self, call: GroupCall, message: Push, body: Sequence[memoryview], out: Floats
    ) -> PushReply:
        """Send a push with the shadows' `names`. If it gets ``versions``, they are in ``out``."""
        names = message.shadows
        payloads, news = self._expect(call.group.indices, names)
        reply = await call.request(message, body, into=[news])
        try:
            if reply.versions:
                await self._advance(call.group.indices, names, reply.shadows, payloads, out)
        except ShadowLost:
            return replace(reply, versions=[])
        return reply

    async def release(self, router: Router) -> None:
        """Free this worker's shadows, here and on the primaries. A later pull starts without any.

        A primary that does not respond at once frees them when the worker's connection closes.
        """
        if not self._shadows:
            return
        self._shadows = {}
        self._names = [NO_SHADOW] * len(self._names)
        message = ReleaseShadows(router.table, self._worker)
        with contextlib.suppress(ParamserverError):
            members = router.source.view.map.members
            addresses = dict.fromkeys(members[b.chain[0]].address for b in router.entry.blocks)
            await gather_or_cancel(
                router.pool.request(address, message, timeout=min(router.timeout, PROBE_TIMEOUT))
                for address in addresses
            )

    def names(self, indices: Sequence[int]) -> tuple[int, ...]:
        """Return the names of the shadows that this worker holds of some slices."""
        return tuple([self._names[index] for index in indices])

    def _expect(
        self, indices: Sequence[int], names: Sequence[int]
    ) -> tuple[list[Bytes], memoryview]:
        """Return the room for the payloads of slices with these shadows, and all of it as one body."""
        bounds = self._codec.bounds
        sizes = [
            4 * (bounds[index + 1] - bounds[index])
            if name == NO_SHADOW
            else self._codec.sizes[index]
            for index, name in zip(indices, names, strict=True)
        ]
        body = np.empty(sum(sizes), np.uint8)
        return [body[a:b] for a, b in pairwise(accumulate(sizes, initial=0))], body.data

    async def _advance(
        self,
        indices: Sequence[int],
        old: Sequence[int],
        new: Sequence[int],
        payloads: Sequence[Bytes],
        out: Floats,
    ) -> None:
        """Update the shadows from a reply, one slice at a time, and copy them into ``out``.

        Other threads only compute new arrays and never modify one, so it is safe to cancel a pull.
        """
        bounds = self._codec.bounds
        if len(new) != len(old):
            raise BadMessage(f"a shard has replied with {len(new)} shadows of {len(old)} slices")
        runner = self._runner.without_waiting(self._codec.name)
        is_small = fits_event_loop(bounds[indices[-1] + 1] - bounds[indices[0]], runner)
        for index, before, after, payload in zip(indices, old, new, payloads, strict=True):
            async with self._decoding:
                if before == NO_SHADOW:
                    shadow = payload.view(np.float32)
                elif before == self._names[index]:
                    shadow = await self._advanced(index, payload, runner)
                else:
                    raise ShadowLost("another pull has replaced the shadow")
                self._names[index] = after
                self._shadows[index] = shadow
                out[bounds[index] : bounds[index + 1]] = shadow
                if not is_small:
                    await asyncio.sleep(0)

    async def _advanced(self, index: int, payload: Bytes, inline: CodecRunner) -> Floats:
        shadow = self._shadows[index]
        if fits_event_loop(len(shadow), inline):
            return self._codec.advance(index, shadow, payload, inline)
        # Not on the compute thread, so that a prefetch still overlaps with computing.
        return await call_in_thread(self._codec.advance, index, shadow, payload, self._runner)
