"""Tracks the addresses that a process keeps failing to connect to."""

from __future__ import annotations

from dataclasses import dataclass

from paramserver.base import FORGET_FAILED_DIAL_AFTER, Clock
from paramserver.rpc.network import Channel, Network


@dataclass(slots=True)
class _Dials:
    """Consecutive attempts to connect to one address, of which none has succeeded."""

    first_started: float
    last_ended: float
    pending: int = 0


class DialMonitor:
    """Wraps a `Network` to find the addresses to which this process keeps failing to connect.

    Attempts in progress count as failing, because a firewall that drops packets makes each one last
    for its whole timeout.

    Args:
        network: The network that makes the connections.
        clock: Returns monotonic seconds.
        failure_timeout: Seconds of failed attempts after which an address is unreachable.
    """

    def __init__(self, network: Network, clock: Clock, failure_timeout: float) -> None:
        self._failure_timeout = failure_timeout
        self._network = network
        self._clock = clock
        self._dials: dict[str, _Dials] = {}

    async def connect(self, address: str, timeout: float) -> Channel:
        """Connect to ``address``, and keep track of how long attempts to reach it have been failing."""
        now = self._clock()
        self._forget_abandoned(now)
        dials = self._dials.setdefault(address, _Dials(now, now))
        dials.pending += 1
        try:
            channel = await self._network.connect(address, timeout)
        finally:
            dials.pending -= 1
            dials.last_ended = self._clock()
        self._dials.pop(address, None)
        return channel

    def unreachable(self) -> list[str]:
        """Return the addresses that have been unreachable for `cluster.failure_timeout`."""
        now = self._clock()
        self._forget_abandoned(now)
        return sorted(
            address
            for address, dials in self._dials.items()
            if (now if dials.pending else dials.last_ended) - dials.first_started
            >= self._failure_timeout
        )

    def _forget_abandoned(self, now: float) -> None:
        self._dials = {
            address: dials
            for address, dials in self._dials.items()
            if dials.pending or now - dials.last_ended < FORGET_FAILED_DIAL_AFTER
        }
