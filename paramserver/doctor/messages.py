"""Messages and payload sizes of the network benchmark in ``paramserver doctor``."""

from __future__ import annotations

import socket

from paramserver.wire.registry import RequestMessage, message

SMALL = 1024
LARGE = 16 << 20
"""Payload sizes in bytes for the latency and throughput measurements."""


@message(161)
class BytesReply:
    """Reply to `BytesRequest`; the body carries the payload."""


@message(160)
class BytesRequest(RequestMessage[BytesReply]):
    """Request a reply body of ``size`` bytes."""

    size: int


def receive(source: socket.socket, view: memoryview) -> bool:
    """Fill ``view`` from a blocking socket; return False on EOF."""
    filled = 0
    while filled < len(view):
        count = source.recv_into(view[filled:])
        if not count:
            return False
        filled += count
    return True
