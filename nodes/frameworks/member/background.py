"""A sum of one array from each worker, which goes on while the script trains."""

from __future__ import annotations

import asyncio

import numpy as np

from nodes.frameworks.member.collective import Body, MemberCollective
from nodes.frameworks.member.interface import Contribute, Total
from paramserver.errors import BadMessage
from paramserver.rpc import Buffer
from paramserver.shard import Elements, payload_parts, payload_size


class BackgroundSum(MemberCollective):
    """A collective with one part for each worker, which needs the script only for its result.

    `CollectiveSequence.start_sum` creates it. If the call has a codec, the array and its total are
    payloads of that codec, which are only cut into chunks and joined again, and never decoded.

    No other worker can compute a dead worker's array. Zeros stand in for it, in each chunk that lacks
    it. All survivors get the same total all the same; see `paramserver.shard.reducer.chunks`.
    """

    _seconds: float | None = None

    async def run(self, contribute: Contribute) -> None:
        """Get this worker's array and note from ``contribute``, on a thread, and complete the sum."""
        session = self._session
        array, note = await asyncio.to_thread(contribute)
        started = session.clock()
        self._call = self._call._replace(note=note)
        if array is not None and self._window.is_large:  # whose total would overwrite it
            array = array.copy()
        while self._result is None:
            parts = self._take_subtree()
            self._add_array(0, array)
            array = None
            self._end_subtree([b""] * len(parts))
            await session.until(lambda: self._result or self._next_subtree)
        self._seconds = session.clock() - started
        session.changes.notify()

    async def result(self) -> Total:
        """Wait for the total, and return it. The errors are those of `MemberCollective.next`."""
        await self._wait(lambda: self._seconds is not None)
        assert self._seconds is not None
        return self._pop_result()._replace(seconds=self._seconds)

    def _body(self, chunk: int) -> Body:
        payload = self._arrays[0]
        if self._codec is None or payload is None:
            return super()._body(chunk)
        parts = payload_parts(self._codec.name, payload, self._layout.chunks[chunk])
        return [part.data for part in parts]

    def _store(self, chunk: int, total: Buffer) -> None:
        # The buffer that has received a payload is much larger, so it is not kept.
        is_lossy = self._codec_of(chunk) is not None
        self._window.store(chunk, bytes(total) if is_lossy else total, is_lossy=is_lossy)

    def _take_arrays(self) -> list[Elements | None]:
        if self._codec is None:
            return super()._take_arrays()
        payload = np.zeros(payload_size(self._codec, self._call.sizes[0]), np.uint8)
        for chunk, span in enumerate(self._layout.chunks[1:], 1):
            scales, integers = payload_parts(self._codec.name, payload, span)
            for total in self._window.held[chunk]:  # which is empty for zeros
                if len(total) != scales.size + integers.size:
                    raise BadMessage(
                        f"a reducer's total of {len(span)} numbers has {len(total)} bytes"
                    )
                values = np.frombuffer(total, np.uint8)
                scales[:] = values[: scales.size]
                integers[:] = values[scales.size :]
        return [payload]
