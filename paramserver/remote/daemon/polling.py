"""Sends one round of requests to a run's daemons, for the user's command or for an election."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping

from paramserver.base import gather_or_cancel
from paramserver.config import ClusterConfig
from paramserver.errors import ParamserverError
from paramserver.rpc import ConnectionPool, RequestMessage

MAX_REPORT_TIMEOUT = 5.0
"""The most seconds to wait for a host's report, which delays the news of all others."""


def report_timeout(cluster: ClusterConfig) -> float:
    """Return the seconds for which a round waits for a host."""
    return min(cluster.timeout, MAX_REPORT_TIMEOUT)


async def ask_daemons[A](
    pool: ConnectionPool,
    addresses: Mapping[str, str],
    requests: Mapping[str, RequestMessage[A]],
    timeout: float,
) -> dict[str, A]:
    """Send each host that has an address its request, and return the replies that come in time."""
    replies: dict[str, A] = {}

    async def ask(host: str) -> None:
        with contextlib.suppress(ParamserverError):
            replies[host] = await pool.request(addresses[host], requests[host], timeout=timeout)

    await gather_or_cancel(ask(host) for host in requests if host in addresses)
    return replies
