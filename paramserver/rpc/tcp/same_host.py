"""Unix sockets between processes of one machine and user; faster than TCP on loopback.

A peer's socket is named after its advertised address, in Linux's abstract namespace. Such names
vanish with their process and are private to a network namespace, so containers do not collide. They
have no file permissions, so both ends check the other's user ID. On other systems all peers use
TCP.
"""

from __future__ import annotations

import os
import socket

from paramserver.operating_system import abstract_address, peer_credentials


def _name(address: str) -> bytes | None:
    return abstract_address(f"paramserver/{address}")


def bind(address: str) -> socket.socket | None:
    """Return a Unix socket bound to the name for ``address``, or None if that is not possible."""
    if (name := _name(address)) is None:
        return None
    bound = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        bound.bind(name)
    except OSError:  # the name is in use
        bound.close()
        return None
    bound.setblocking(False)
    return bound


def connect(address: str) -> socket.socket | None:
    """Return a Unix socket connected to the peer at ``address``, or None if it is not local."""
    if (name := _name(address)) is None:
        return None
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    sock.setblocking(False)
    try:
        sock.connect(name)
    except OSError:
        sock.close()
        return None
    if not is_same_user(sock):
        sock.close()
        return None
    return sock


def is_same_user(connected: socket.socket) -> bool:
    """Return True if the process at the other end of a Unix socket runs as our user."""
    return peer_credentials(connected)[1] == os.geteuid()


def peer_pid(connected: socket.socket) -> int:
    """Return the PID of a Unix socket's other end, or 0 if it is in another PID namespace."""
    return peer_credentials(connected)[0]
