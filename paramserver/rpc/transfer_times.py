"""Measures how long a process's recent transfers to each host took. No I/O.

A transfer is a request that sends or receives a body, such as a push, a pull or a replication batch.
`paramserver.monitor.health.slow_link` compares these times between hosts.
"""

from __future__ import annotations

import math
from typing import Annotated, NamedTuple

from pydantic import Field

MEMORY = 30.0
"""Seconds after which a transfer's weight in the averages has fallen to 1/e."""
MIN_WEIGHT = 0.1
"""A host's transfers are forgotten once their exponentially decaying count falls below this value."""

Amount = Annotated[float, Field(ge=0, allow_inf_nan=False)]


class TransferAverages(NamedTuple):
    """The averages of one process's recent transfers of one message type to one host.

    Attributes:
        host: The host part of the addresses.
        frequency: Transfers per second.
        seconds: The mean time from a request to its reply.
        size: The mean number of bytes in a request and its reply.
    """

    host: str
    frequency: Amount
    seconds: Amount
    size: Amount


class TransferTimes:
    """Measures how long this process's recent transfers took, in order to detect slow links.

    It keeps exponentially decaying sums, by host and message type.
    """

    def __init__(self) -> None:
        self._sums: dict[tuple[str, type], tuple[float, float, float]] = {}
        self._decayed_at = -math.inf

    def record(self, address: str, kind: type, seconds: float, size: int) -> None:
        """Add a transfer of ``size`` bytes to or from the peer at ``address``."""
        key = address.rpartition(":")[0], kind
        count, total_seconds, total_size = self._sums.get(key, (0.0, 0.0, 0.0))
        self._sums[key] = count + 1, total_seconds + max(seconds, 0.0), total_size + size

    def averages(self, now: float) -> tuple[TransferAverages, ...]:
        """Decay the sums up to ``now``, in monotonic seconds, and return the current averages.

        Call this regularly, because the sums decay only here.
        """
        decay, self._decayed_at = math.exp((self._decayed_at - now) / MEMORY), now
        self._sums = {
            key: (decay * count, decay * seconds, decay * size)
            for key, (count, seconds, size) in self._sums.items()
            if decay * count >= MIN_WEIGHT
        }
        return tuple(
            TransferAverages(host, count / MEMORY, seconds / count, size / count)
            for (host, _), (count, seconds, size) in self._sums.items()
        )
