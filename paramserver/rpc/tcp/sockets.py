"""Socket options and addresses."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Iterator

from paramserver.config import is_loopback, join_address
from paramserver.operating_system import set_receive_low_watermark

UNIX_SEND_BUFFER = 4 << 20
"""Requested send buffer of a Unix socket, in bytes; the kernel may grant less."""


def tune(transport: asyncio.BaseTransport) -> None:
    """Disable Nagle's algorithm on a TCP socket, or enlarge the send buffer of a Unix socket."""
    raw = transport.get_extra_info("socket")
    if raw is None:
        return
    if raw.family in (socket.AF_INET, socket.AF_INET6):
        raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    else:
        raw.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, UNIX_SEND_BUFFER)


def set_low_watermark(transport: asyncio.BaseTransport, size: int) -> None:
    """Ask Linux to report a TCP socket as readable only once ``size`` bytes wait, or it has closed."""
    raw = transport.get_extra_info("socket")
    if raw is not None and raw.family != socket.AF_UNIX:
        set_receive_low_watermark(raw, size)


def is_unix(transport: asyncio.BaseTransport) -> bool:
    """Return True if the transport's socket is a Unix socket."""
    raw = transport.get_extra_info("socket")
    return raw is not None and raw.family == socket.AF_UNIX


@contextlib.contextmanager
def unix_socket(transport: asyncio.BaseTransport) -> Iterator[socket.socket | None]:
    """Yield a duplicate of the transport's socket if it is a Unix socket, else None."""
    if not is_unix(transport):
        yield None
        return
    with transport.get_extra_info("socket").dup() as copy:
        yield copy


def peer_address(transport: asyncio.BaseTransport) -> str:
    """Return the remote address as host:port, [host]:port or unix:name."""
    name = transport.get_extra_info("peername")
    if isinstance(name, tuple):
        return join_address(name[0], name[1])
    name = name or transport.get_extra_info("sockname") or ""
    if isinstance(name, bytes):
        name = name.lstrip(b"\0").decode(errors="replace")
    return f"unix:{name}"


def is_local(address: str) -> bool:
    """Return True if an address is on this machine."""
    return address.startswith("unix:") or is_loopback(address.rpartition(":")[0])
