"""Measures a link's round trip and rate: both ends of the exchange of `BytesRequest` messages.

``paramserver doctor`` measures the link to another process on its own machine.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Awaitable, Callable
from functools import cache
from typing import NamedTuple

from paramserver.errors import BadMessage
from paramserver.monitor.doctor.messages import MAX_REPLY_BYTES, BytesReply, BytesRequest
from paramserver.rpc import Channel, Request, Response

TRIPS = 5
FIRST_BYTES = 32 << 10
TRANSFER_SECONDS, TRANSFER_TRIPS = 0.15, 4
"""To measure a link's rate, ever larger transfers are sent until one lasts at least this many seconds
and this many round trips.

By then, TCP's slow start no longer distorts the rate.
"""


class Link(NamedTuple):
    """The speed of a machine's network link.

    ``rate`` is in bytes of payload per second in each direction, and ``round_trip`` is in seconds.
    """

    rate: float
    round_trip: float


@cache
def _zeros() -> memoryview:
    """Return the buffer of zeros that is sent as the payload of every `BytesReply`.

    All replies share it, so replies that a client does not read take no additional memory.
    """
    return memoryview(bytes(MAX_REPLY_BYTES))


def send_bytes(request: Request[object], replicas: int = 1) -> Response:
    """Reply to a `BytesRequest` with that many bytes, and with this peer's ``cluster.replicas``."""
    message = request.message
    if not isinstance(message, BytesRequest) or message.size > MAX_REPLY_BYTES:
        raise BadMessage(f"expected a BytesRequest for at most {MAX_REPLY_BYTES} bytes")
    return Response(BytesReply(replicas), [_zeros()[: message.size]])


async def measure_link(channel: Channel, timeout: float) -> Link:
    """Measure an idle connection's round-trip time, and its rate in the slower direction.

    Raises:
        RequestFailed: A request made no progress for ``timeout`` seconds.
    """
    memory = memoryview(bytearray(MAX_REPLY_BYTES))

    async def seconds(sent: int, received: int) -> float:
        start = time.perf_counter()
        await channel.request(
            BytesRequest(received), [memory[:sent]], into=[memory[:received]], timeout=timeout
        )
        return time.perf_counter() - start

    trip = statistics.median([await seconds(0, 0) for _ in range(TRIPS)])
    down = await measure_rate(lambda size: seconds(0, size), trip)
    return Link(min(down, await measure_rate(lambda size: seconds(size, 0), trip)), trip)


async def measure_rate(transfer: Callable[[int], Awaitable[float]], trip: float) -> float:
    """Return a link's rate in bytes per second.

    ``transfer`` sends the given number of bytes and returns the seconds that this took. ``trip`` is the
    link's round trip in seconds.
    """
    size, enough = FIRST_BYTES, max(TRANSFER_SECONDS, TRANSFER_TRIPS * trip)
    while (seconds := await transfer(size)) < enough and size < MAX_REPLY_BYTES:
        size = min(size * (4 if seconds < enough / 2 else 2), MAX_REPLY_BYTES)
    seconds = min(seconds, await transfer(size))
    return size / max(seconds - trip, seconds / 10)
