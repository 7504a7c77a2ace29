"""Fits the traffic of a step to the slowest link between the run's hosts.

A script's workers take the size of their chunks and their window from here. A built-in model's slices
are fixed, so its BSP workers only limit how many of them share a request.
"""

from __future__ import annotations

import math
from typing import NamedTuple

from paramserver.operating_system import idle_seconds
from paramserver.scheduler.messages import LinkSpeed, Speed
from paramserver.shard import lossless_seconds_per_byte

QUEUE_SECONDS = 0.1
"""A host keeps a round trip's worth of bytes in flight, and this many seconds' worth more.

With less, a link would run dry whenever a process is late. With much more, the queues of the switches
overflow, and TCP's acknowledgments wait in them too.
"""
MAX_BYTES_IN_FLIGHT = 64 << 20
"""The most bytes in flight on any link, which is as much as a script's buffer for totals holds."""
ROUNDS = 2
"""The least chunks in flight for each host. Totals of one round return while the next round leaves."""
MIN_CHUNK_SIZE = 1 << 12
"""The elements below which a chunk's fixed cost outweighs a shorter queue."""
MAX_OPEN_CHUNKS = 64
"""The most chunks in flight, unless there are so many hosts that `ROUNDS` needs more."""
CODEC_HEADROOM = 4
"""Lossless compression needs this multiple of its own CPU time to be idle, on a single core.

It runs on the event loop, which meanwhile needs about twice as long again for TLS and the sockets.
"""
MIN_LINK_SHARE = 0.25
"""A link limits the steps if their bytes keep it busy for this fraction of the time."""
IDLE_INTERVAL = 1.0
"""The seconds over which the idle time of the cores is measured."""


def bytes_in_flight(link: LinkSpeed | None) -> int:
    """Return the bytes of the chunks that a host may have in flight, or 0 if the link is unknown.

    The result is a power of two, so that a slightly different measurement gives the same chunks.
    """
    if link is None or not link.byte:
        return 0
    size = (QUEUE_SECONDS + link.round_trip) / link.byte
    return 1 << round(math.log2(min(max(size, 1), MAX_BYTES_IN_FLIGHT)))


class ChunkLimits(NamedTuple):
    """How the workers cut a collective, and how much of it they keep in flight.

    Attributes:
        hosts: The number of hosts with a reducer.
        elements: The elements that a worker may have in flight, or 0 if only its memory limits them.
    """

    hosts: int
    elements: int

    @property
    def chunk_size(self) -> int:
        """The most elements in a chunk with which all links stay busy, or 0 for no such limit."""
        if not self.elements:
            return 0
        return max(self.elements // (ROUNDS * self.hosts), MIN_CHUNK_SIZE)

    def open_chunks(self, chunk_size: int) -> int:
        """Return how many chunks of this size a worker may have in flight."""
        count = self.elements // max(chunk_size, 1) if self.elements else MAX_OPEN_CHUNKS
        return max(min(count, MAX_OPEN_CHUNKS), ROUNDS * self.hosts)


class CompressionSwitch:
    """Turns lossless compression on if the link limits the steps, and a core has time for it.

    It then stays on while the link limits the steps, since its own work uses that idle time up.
    Each worker decides for itself, because the results are the same either way.

    Args:
        setting: The user's choice, or None to decide by that rule.

    Attributes:
        is_on: True if this worker compresses what it exchanges with other hosts.
    """

    def __init__(self, setting: bool | None) -> None:
        self._setting = setting
        self._idle: tuple[float, float] | None = None  # a time, and the `idle_seconds` until then
        self.is_on = bool(setting)

    def review(self, link: LinkSpeed | None, hosts: int, speed: Speed, now: float) -> None:
        """Decide again after a step, given the slowest link and this worker's recent steps."""
        if self._setting is not None:
            return
        link_seconds = 2 * (hosts - 1) / hosts * speed.payload * (link.byte if link else 0)
        if link is None or link_seconds <= MIN_LINK_SHARE * speed.step:
            self.is_on = False
            self._idle = None
        elif self._idle is None:
            self._idle = (now, idle_seconds())
        elif not self.is_on and now - self._idle[0] >= IDLE_INTERVAL:
            since, before = self._idle
            self._idle = (now, idle_seconds())
            idle_cores = (self._idle[1] - before) / (now - since)
            share = lossless_seconds_per_byte() / link.byte  # of a core, to keep up with the link
            self.is_on = CODEC_HEADROOM * share <= min(idle_cores, 1)
