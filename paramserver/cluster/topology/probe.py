"""Measures the link from this peer to another, and how busy both were meanwhile.

A process that waits for a core or for the GIL replies as late as one behind a slow link. So both
ends watch their own event loops, and a sample says how much of its time the link may not be to
blame for.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable

from paramserver.base.timing import LINK_MEASUREMENT_TIMEOUT
from paramserver.base.waiting import precise_clock
from paramserver.cluster.topology.messages import LinkProbe, LinkProbeReply, LinkSample, MeasureLink
from paramserver.cluster.topology.survey import FAST_LINK, is_reliable
from paramserver.errors import DeadlineExceeded, NotReady
from paramserver.rpc.network import Channel, Network
from paramserver.rpc.requests import Handler, Request, Response, collect_handlers, handles

PROBE_BYTES = 128 * 1024
"""Takes 1 ms at 1 Gbit/s, and 10 ms at 100 Mbit/s."""
MAX_PROBES = 4
LONG_PROBE = 0.5
"""Seconds from which a probe is not repeated."""
DISTANT_RTT = 0.04
"""Round-trip time in seconds from which a link is slow at any bandwidth, and gets no probe."""
TICK, MIN_STALL = 0.001, 0.0025
"""Seconds between a `StallMeter`'s timers, and the gap that their resolution cannot explain."""


class StallMeter:
    """Adds up the time in which the event loop was late for its timers, or was not watched."""

    def __init__(self) -> None:
        self._total = self._deadline = 0.0
        self._last: float | None = None
        self._timer: asyncio.TimerHandle | None = None

    def read(self, watch: float) -> float:
        """Return the total in seconds, and watch the loop for the next ``watch`` seconds."""
        self._deadline = precise_clock()() + watch
        self._tick()
        return self._total

    def _tick(self) -> None:
        now = precise_clock()()
        if self._last is not None and now - self._last > MIN_STALL:
            self._total += now - self._last
        self._last = now
        if self._timer is not None:
            self._timer.cancel()
        if now < self._deadline:
            self._timer = asyncio.get_running_loop().call_later(TICK, self._tick)


class LinkProber:
    """Serves both ends of a measurement. It makes one at a time, because each opens a connection.

    Args:
        network: Opens a connection for each measurement, so that it queues behind no other data.
        address_of: Returns a member's address. No other is dialed, or this would be a port scanner.
    """

    def __init__(self, network: Network, address_of: Callable[[str], str | None]) -> None:
        self._network = network
        self._address_of = address_of
        self._meter = StallMeter()
        self._busy = False

    @property
    def handlers(self) -> dict[type, Handler]:
        """This service's request handlers by message type."""
        return collect_handlers(self)

    @handles(LinkProbe)
    def _reply(self, request: Request[LinkProbe]) -> Response:
        watch = LINK_MEASUREMENT_TIMEOUT if request.message.more else 0.0
        return Response(LinkProbeReply(self._meter.read(watch)))

    @handles(MeasureLink)
    async def _measure(self, request: Request[MeasureLink]) -> Response:
        name = request.message.peer
        if (address := self._address_of(name)) is None:
            raise NotReady(f"cannot measure the link to {name}: its address is unknown here")
        if self._busy:
            raise NotReady(f"cannot measure the link to {name} during another measurement")
        self._busy = True
        try:
            async with asyncio.timeout(LINK_MEASUREMENT_TIMEOUT):
                channel = await self._network.connect(address, LINK_MEASUREMENT_TIMEOUT)
                try:
                    return Response(await measure_link(channel))
                finally:
                    await channel.close()
        except TimeoutError:
            raise DeadlineExceeded(
                f"cannot measure the link to {name} within {LINK_MEASUREMENT_TIMEOUT:g} s"
            ) from None
        finally:
            self._busy = False


async def measure_link(channel: Channel) -> LinkSample:
    """Measure an otherwise unused channel to a peer.

    A fast link costs one probe of `PROBE_BYTES`, and a slower one two, because the first includes
    TCP's slow start. Only a busy peer causes more.

    Raises:
        RequestFailed: The peer did not reply.
    """
    clock, meter = precise_clock(), StallMeter()
    trips: list[float] = []

    async def send(body: bytes = b"", *, more: bool = True) -> tuple[float, float]:
        """Return a request's seconds, and the total stall of both ends after it."""
        started = clock()
        reply = await channel.request(
            LinkProbe(more), [body] if body else [], timeout=LINK_MEASUREMENT_TIMEOUT
        )
        seconds = clock() - started
        trips.append(seconds)
        return seconds, reply.stalled + meter.read(LINK_MEASUREMENT_TIMEOUT)

    try:
        await send()
        _, before = await send()
        # Random, because a tunnel may compress.
        body = random.Random(0).randbytes(PROBE_BYTES) if min(trips) < DISTANT_RTT else b""
        samples: list[LinkSample] = []
        while len(samples) < MAX_PROBES:
            seconds, _ = await send(body)
            _, after = await send()  # the peer may have stalled while it sent the previous reply
            samples.append(LinkSample(min(trips), len(body), seconds, max(after - before, 0.0)))
            before, is_warm = after, len(samples) > 1 or not body
            if not FAST_LINK < seconds < LONG_PROBE or (is_warm and is_reliable(samples[-1])):
                break
        await send(more=False)
    finally:
        meter.read(0.0)
    best = min(samples, key=lambda sample: sample.seconds)
    return LinkSample(min(trips), best.size, best.seconds, best.stalled)
