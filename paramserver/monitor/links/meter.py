"""Measures the link of a peer's host while a run is active, and reports it to the schedulers.

A transfer is as slow as the slower of two links, and a busy processor can only delay it. So every
result is a lower bound of this host's own rate. A good result is believed at once, and a bad one only
if further partners confirm it. For example, A measures 50 Mbit/s with B, and then a gigabit with C,
so it reports a gigabit. B measures 50 Mbit/s with everybody.

The meter opens all connections itself, so it also works behind NAT or a tunnel.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from collections import deque
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from itertools import cycle, islice

from paramserver.base import PROBE_TIMEOUT, Clock
from paramserver.cluster import MapView
from paramserver.cluster.messages import LinkUsage
from paramserver.config import is_loopback
from paramserver.coordination import Coordinator, MemberInfo
from paramserver.errors import ParamserverError
from paramserver.monitor.links.measurement import (
    ENOUGH_SECONDS,
    SMALL_TRANSFER,
    TRIP_NOISE,
    InterfaceCounters,
    LinkProbe,
)
from paramserver.monitor.links.schedule import LinkSchedule, Occasion
from paramserver.rpc import ConnectionPool, Network
from paramserver.scheduler.messages import LinkSpeed, ReportLink, ReportLinkReply

log = logging.getLogger(__name__)

REPORT_INTERVAL = 2.0
TRAFFIC_SAMPLES = 10
MAX_PARTNERS = 3
PARTNER_DELAY = 0.2
"""Seconds between measurements against two peers, so that one busy moment does not spoil both."""
TOLERANCE = 1.3
"""The factor by which a measurement may be worse than expected, and still confirm the expectation."""
GIGABIT = LinkSpeed(byte=1 / 110e6)
"""The link speed that a host expects as long as no link has been measured."""
BUSY = 0.2
"""If a peer uses this fraction of a link, its own traffic may have delayed every ping."""
AMPLE_HEADROOM = 20
"""A link cannot have slowed the steps down if its rate is this multiple of the peer's traffic."""


class _BestResults:
    """The best results of one measurement so far. The key of ``rates`` is True for the upload."""

    def __init__(self) -> None:
        self.rates = {False: 0.0, True: 0.0}
        self.round_trip = math.inf

    @property
    def rate(self) -> float:
        return min(self.rates.values())


@dataclass(eq=False, repr=False)
class LinkMeter:
    """Keeps the figures of this host's link up to date, if no other peer of the host does.

    Args:
        network: Opens the connections to measure on.
        pool: Connections to the schedulers.
        view: The cluster map.
        counters: Reads the counters of this machine's network interfaces.
        clock: Returns monotonic seconds.
    """

    network: Network
    pool: ConnectionPool
    view: MapView
    counters: InterfaceCounters
    clock: Clock

    def __post_init__(self) -> None:
        self._link: LinkSpeed | None = None
        self._schedule = LinkSchedule()
        self._sent = deque([(self.clock(), 0)], maxlen=TRAFFIC_SAMPLES)
        self._traffic = 0.0
        self._cost = 0

    def usage(self) -> LinkUsage | None:
        """Return the link's figures for the health report, or None if this peer has none."""
        if self._link is None:
            return None
        return LinkUsage(1 / self._link.byte, self._link.round_trip, self._traffic)

    async def run(self, coordinator: Coordinator) -> None:
        """Measure and report until cancelled."""
        while True:
            await asyncio.sleep(REPORT_INTERVAL)
            self._sample_traffic()
            me = coordinator.members.own_info
            members = list(coordinator.members.current.values())
            if me is not None and self.view.map.runs and measures_for_host(me, members):
                await self._update(me, members)
            else:
                self._link = None

    def _sample_traffic(self) -> None:
        now = self.clock()
        sent = self.network.traffic.bytes
        self._schedule.record_traffic(sent - self._sent[-1][1])
        since, earlier = self._sent[0]
        self._traffic = (sent - earlier) / max(now - since, REPORT_INTERVAL)
        self._sent.append((now, sent))

    async def _update(self, me: MemberInfo, members: Collection[MemberInfo]) -> None:
        run = await self._report(me.host)
        if run is None:
            return
        partners = choose_partners(me, members, run.slow_hosts)
        if not partners:  # all other hosts only connect to this one, so they have measured its link
            self._link = run.fastest
            return
        is_slow = me.host in run.slow_hosts
        occasion = self._schedule.next_occasion(
            run, self.clock(), is_known=self._link is not None, is_slow=is_slow
        )
        if occasion is not None:
            self._cost = 0
            await self._refresh(occasion, partners, run.fastest or GIGABIT)
            self._schedule.record_measurement(occasion, self._cost, self.clock())
            log.debug("link: %s after a %s of %d bytes", self.usage(), occasion, self._cost)
            await self._report(me.host)

    async def _report(self, host: str) -> ReportLinkReply | None:
        """Send this host's link speed to the scheduler of every run, and return one of the replies.

        A run in which the host is a spare takes precedence, and then the run with the longest steps.
        """
        replies = []
        for name in sorted(self.view.map.runs):
            if (scheduler := self.view.map.scheduler(name)) is not None:
                report = ReportLink(name, host, self._link)
                with contextlib.suppress(ParamserverError):  # the next report replaces this one
                    replies.append(
                        await self.pool.request(scheduler.address, report, timeout=PROBE_TIMEOUT)
                    )
        return max(replies, key=lambda reply: (reply.is_spare, reply.step), default=None)

    async def _refresh(self, occasion: Occasion, partners: Sequence[str], usual: LinkSpeed) -> None:
        expected = self._link or usual
        good = 1 / expected.byte / TOLERANCE
        typical = 1 / usual.byte / TOLERANCE
        found = _BestResults()
        largest = self._schedule.largest_transfer
        attempts = [(address, largest) for address in islice(cycle(partners), MAX_PARTNERS)]
        if occasion == "check":
            attempts.insert(0, (partners[0], SMALL_TRANSFER))
        for index, (address, size) in enumerate(attempts):
            if occasion == "check" and index == 1 and found.rate * ENOUGH_SECONDS < SMALL_TRANSFER:
                continue  # the check was slow enough to be a full measurement with this partner
            try:
                await self._measure(address, size, expected.round_trip, found)
            except ParamserverError as error:
                log.debug("cannot measure the link to %s: %s", address, error)
            if self._link is not None and self._traffic >= BUSY * found.rate:
                found.round_trip = min(found.round_trip, self._link.round_trip)
            if found.round_trip <= TOLERANCE * expected.round_trip + TRIP_NOISE:
                if size == SMALL_TRANSFER and found.rate > AMPLE_HEADROOM * self._traffic:
                    return
                # A link that has recovered may be as fast as the other hosts' links.
                if good <= found.rate <= 2 / expected.byte or found.rate >= max(good, typical):
                    break
            await asyncio.sleep(PARTNER_DELAY)
        if found.rate:
            byte = 1 / found.rate
            if self._link is not None and found.rate >= good:  # noise must not wear the rate down
                byte = min(byte, self._link.byte)
            self._link = LinkSpeed(byte, found.round_trip)

    async def _measure(self, address: str, largest: int, trip: float, found: _BestResults) -> None:
        """Measure the link to the peer at ``address``, and keep the best results in ``found``.

        ``largest`` limits the bytes of a transfer, and ``trip`` is the expected round trip in seconds.
        """
        channel = await self.network.connect(address, PROBE_TIMEOUT)
        probe = LinkProbe(channel, PROBE_TIMEOUT, self.clock, self.counters)
        try:
            if found.round_trip > trip + TRIP_NOISE:
                found.round_trip = min(found.round_trip, await probe.round_trip(trip))
            rates = found.rates
            for upload in sorted(rates, key=rates.__getitem__):
                rate = await probe.rate(found.round_trip, largest, upload=upload)
                rates[upload] = max(rates[upload], rate)
                if rates[upload] < TOLERANCE * rates[not upload]:
                    break  # a better rate in the other direction would hardly change the result
        finally:
            self._cost += probe.cost
            await channel.close()


def _preference(member: MemberInfo) -> tuple[bool, str]:
    """Order the peers of a host with shards first, because a script can block a worker's process."""
    return "shard" not in member.roles, member.name


def measures_for_host(me: MemberInfo, members: Collection[MemberInfo]) -> bool:
    """Return True if ``me`` is the one peer that measures its host's link to the other hosts."""
    hosts = {member.host for member in members if member.roles}
    if len(hosts) < 2 or all(map(is_loopback, hosts)):
        return False
    neighbors = [member for member in members if member.host == me.host and member.roles]
    return bool(neighbors) and min(neighbors, key=_preference).name == me.name


def choose_partners(
    me: MemberInfo, members: Collection[MemberInfo], slow_hosts: Collection[str]
) -> list[str]:
    """Return the address of a shard on each other host, in the order in which to try them.

    Each host starts with its successor in a ring, which spreads the load. Slow hosts come last.
    """
    shards = {
        member.host: member.address
        for member in sorted(members, key=_preference)
        if "shard" in member.roles and member.host != me.host
    }
    hosts = sorted(shards, key=lambda host: (host in slow_hosts, host < me.host, host))
    return [shards[host] for host in hosts]
