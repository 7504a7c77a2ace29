"""Checks that loopback connections work and that ``localhost`` resolves."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Sequence

from paramserver.base import resolve_host
from paramserver.config import is_loopback
from paramserver.monitor.doctor.findings import Findings

TIMEOUT = 2.0
"""Seconds allowed for a connection or a DNS lookup."""


def check_loopback(host: str) -> str | None:
    """Listen on a free port of ``host`` and connect to it; return an error message, or None."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    operation = "listen"
    try:
        with socket.socket(family, socket.SOCK_STREAM) as listener:
            listener.settimeout(TIMEOUT)
            listener.bind((host, 0))
            listener.listen(1)
            operation = "connect"
            with socket.create_connection(listener.getsockname()[:2], TIMEOUT) as client:
                served, _ = listener.accept()
                with served:
                    served.settimeout(TIMEOUT)
                    client.sendall(b"x")
                    if served.recv(1) != b"x":
                        return "sent data was not received"
    except OSError as error:
        return f"cannot {operation}: {error.strerror or error}"
    return None


async def resolve(name: str) -> Sequence[str]:
    """Return a host name's addresses; empty if the lookup fails or times out."""
    with contextlib.suppress(OSError):  # includes TimeoutError
        async with asyncio.timeout(TIMEOUT):
            return [str(one.name[0]) for one in await resolve_host(name)]
    return []


async def check_ports(findings: Findings) -> None:
    """Report whether loopback ports and the name localhost work."""
    problem = check_loopback("127.0.0.1")
    if problem is None:
        findings.ok("can listen and connect on 127.0.0.1")
    else:
        findings.problem(f"127.0.0.1: {problem}; local peers need loopback connections")
    if (problem := check_loopback("::1")) is not None:
        findings.note(f"::1: {problem}; IPv6 is optional")
    addresses = await resolve("localhost")
    if not addresses:
        findings.note("localhost does not resolve: use 127.0.0.1, or add it to /etc/hosts")
    elif not all(map(is_loopback, addresses)):
        findings.note(f"localhost resolves to {', '.join(addresses)}: use 127.0.0.1 instead")
    else:
        findings.ok(f"localhost resolves to {', '.join(addresses)}")
