"""Tries to listen and connect on loopback, and looks up ``localhost``."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Sequence

from paramserver.base.hosts import resolve_host
from paramserver.config.address import is_loopback
from paramserver.doctor.findings import Findings

TIMEOUT = 2.0
"""Seconds for a connection, and for the look-up of a name."""


def check_loopback(host: str) -> str | None:
    """Listen at a free port of ``host`` and connect to it; return what failed, or None."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    doing = "listen"
    try:
        with socket.socket(family, socket.SOCK_STREAM) as listener:
            listener.settimeout(TIMEOUT)
            listener.bind((host, 0))
            listener.listen(1)
            doing = "connect"
            with socket.create_connection(listener.getsockname()[:2], TIMEOUT) as client:
                served, _ = listener.accept()
                with served:
                    served.settimeout(TIMEOUT)
                    client.sendall(b"x")
                    if served.recv(1) != b"x":
                        return "bytes that are sent do not arrive"
    except OSError as error:
        return f"cannot {doing}: {error.strerror or error}"
    return None


async def resolve(name: str) -> Sequence[str]:
    """Return the addresses of a name; empty if it has none, or if the resolver is too slow."""
    with contextlib.suppress(OSError):  # TimeoutError is one
        async with asyncio.timeout(TIMEOUT):
            return [str(one.name[0]) for one in await resolve_host(name)]
    return []


async def check_ports(findings: Findings) -> None:
    """Report whether loopback ports and the name localhost work."""
    problem = check_loopback("127.0.0.1")
    if problem is None:
        findings.ok("ports of 127.0.0.1 can be listened at and connected to")
    else:
        findings.problem(f"ports of 127.0.0.1: {problem}; the peers of one machine need them")
    if (problem := check_loopback("::1")) is not None:
        findings.note(f"no ports of ::1: {problem}; IPv6 is not needed")
    addresses = await resolve("localhost")
    if not addresses:
        findings.note("the name localhost has no address: write 127.0.0.1, or add it to /etc/hosts")
    elif not all(map(is_loopback, addresses)):
        findings.note(f"the name localhost is {', '.join(addresses)}: write 127.0.0.1 instead")
    else:
        findings.ok(f"the name localhost is {', '.join(addresses)}")
