"""Measures a connection's round trip and rate: both ends of the exchange of `BytesRequest` messages."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from functools import cache

from paramserver.base import Clock
from paramserver.errors import BadMessage
from paramserver.monitor.doctor.messages import MAX_REPLY_BYTES, BytesRequest
from paramserver.rpc import Channel, Done, Request, Response

InterfaceCounters = Callable[[], Mapping[str, tuple[int, int]]]
"""Returns the bytes that each network interface of this machine has received and sent, by its name."""

SMALL_TRANSFER = 256 << 10
SIZES = (32 << 10, 96 << 10, SMALL_TRANSFER, 1 << 20, 4 << 20, MAX_REPLY_BYTES)
"""The bytes of successive transfers. The first two use up a rate limiter's burst."""
ENOUGH_SECONDS = 0.03
"""The seconds that a transfer must last to give a reliable rate."""
ENOUGH_TRIPS = 4
"""The number of round-trip times that a transfer must last to give a reliable rate."""
SLOW_SECONDS = 0.5
"""The seconds that a transfer below `SMALL_TRANSFER` bytes must last to give a reliable rate."""
SHARED_FACTOR = 1.2
"""A link counts as busy if its interface carries more than this multiple of a transfer's bytes."""
MIN_PINGS = 3
PING_INTERVAL = 0.03
PING_SECONDS = 0.5
TRIP_NOISE = 0.002


@cache
def _zeros() -> memoryview:
    """Return the buffer of zeros that every transfer sends.

    All replies share it, so replies that a client does not read take no additional memory.
    """
    return memoryview(bytes(MAX_REPLY_BYTES))


def send_bytes(request: Request[object]) -> Response:
    """Reply to a `BytesRequest` with that many bytes."""
    message = request.message
    if not isinstance(message, BytesRequest) or message.size > MAX_REPLY_BYTES:
        raise BadMessage(f"expected a BytesRequest for at most {MAX_REPLY_BYTES} bytes")
    return Response(Done(), [_zeros()[: message.size]])


class LinkProbe:
    """Times transfers on a connection that nothing else uses.

    The methods raise `RequestFailed` if a request makes no progress for ``timeout`` seconds.

    Attributes:
        cost: The bytes that the transfers have moved so far, in both directions.
    """

    def __init__(
        self, channel: Channel, timeout: float, clock: Clock, counters: InterfaceCounters = dict
    ) -> None:
        self._channel = channel
        self._timeout = timeout
        self._clock = clock
        self._counters = counters
        self.cost = 0

    async def round_trip(self, expected: float = 0.0) -> float:
        """Return the seconds of the shortest of several round trips.

        While that is longer than ``expected``, further pings look for a moment with empty queues.
        """
        deadline = self._clock() + PING_SECONDS
        shortest = min([await self._time(0, upload=True) for _ in range(MIN_PINGS)])
        while shortest > expected + TRIP_NOISE and self._clock() < deadline:
            await asyncio.sleep(PING_INTERVAL)
            shortest = min(shortest, await self._time(0, upload=True))
        return shortest

    async def rate(self, trip: float, largest: int, *, upload: bool) -> float:
        """Return the bytes per second in one direction, from transfers of up to ``largest`` bytes.

        A transfer gets only a share of a busy link, such as an eighth beside pushes to seven shards.
        So the result counts all the bytes that the network interface has carried meanwhile. An
        interface counts only if it has seen every transfer. That rules out the other interfaces, and
        a driver that updates its counters once a second.
        """
        interfaces = set(self._counters())
        best = 0.0
        for size in SIZES:
            started = self._clock()
            before = self._counters()
            seconds = await self._time(size, upload=upload)
            after = self._counters()
            elapsed = self._clock() - started
            interfaces &= before.keys() & after.keys()
            carried = {name: after[name][upload] - before[name][upload] for name in interfaces}
            interfaces = {name for name in interfaces if carried[name] >= size}
            enough = ENOUGH_SECONDS if size >= SMALL_TRANSFER else SLOW_SECONDS
            total = min((carried[name] for name in interfaces), default=0)
            trip = min(trip, seconds)
            if size >= largest or seconds >= max(enough, ENOUGH_TRIPS * trip):
                break
            if total >= 2 * SMALL_TRANSFER:
                best = max(best, total / elapsed)
        if total <= SHARED_FACTOR * size:  # on a busy link, ``trip`` may include a queue
            best = max(best, size / max(seconds - trip, seconds / 4))
        return max(best, total / elapsed)

    async def _time(self, size: int, *, upload: bool) -> float:
        """Return the seconds that a transfer of ``size`` bytes takes, including one round trip."""
        received = 0 if upload else size
        body = [_zeros()[: size - received]]
        into = [memoryview(bytearray(received))]
        self.cost += size
        started = self._clock()
        await self._channel.request(BytesRequest(received), body, into=into, timeout=self._timeout)
        return self._clock() - started
