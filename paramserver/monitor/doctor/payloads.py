"""The payloads of the network benchmark in ``paramserver doctor``."""

from __future__ import annotations

import socket

from paramserver.monitor.doctor.messages import MAX_REPLY_BYTES

SMALL = 1024
LARGE = MAX_REPLY_BYTES
"""Payload sizes in bytes for the latency and throughput measurements."""


def receive(source: socket.socket, view: memoryview) -> bool:
    """Fill ``view`` from a blocking socket; return False on EOF."""
    filled = 0
    while filled < len(view):
        count = source.recv_into(view[filled:])
        if not count:
            return False
        filled += count
    return True
