"""Unix sockets between processes of one machine and user; faster than TCP on loopback.

A peer's socket is named after its advertised address, in Linux's abstract namespace. Such names
vanish with their process and are private to a network namespace, so containers do not collide. They
have no file permissions, so both ends check the other's user ID. On other systems all peers use
TCP.
"""

from __future__ import annotations

import os
import socket
import struct
import sys

HAS_ABSTRACT_SOCKETS = sys.platform == "linux"
MAX_NAME_LENGTH = 107
"""Maximum length of a Unix socket name, in bytes."""


def _name(address: str) -> bytes:
    return b"\0paramserver/" + address.encode()


def bind(address: str) -> socket.socket | None:
    """Return a Unix socket bound to the name for ``address``, or None if that is not possible."""
    if not HAS_ABSTRACT_SOCKETS or len(_name(address)) > MAX_NAME_LENGTH:
        return None
    bound = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        bound.bind(_name(address))
    except OSError:  # the name is in use
        bound.close()
        return None
    bound.setblocking(False)
    return bound


def connect(address: str) -> socket.socket | None:
    """Return a Unix socket connected to the peer at ``address``, or None if it is not local."""
    if not HAS_ABSTRACT_SOCKETS or len(_name(address)) > MAX_NAME_LENGTH:
        return None
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    sock.setblocking(False)
    try:
        sock.connect(_name(address))
    except OSError:
        sock.close()
        return None
    if not is_same_user(sock):
        sock.close()
        return None
    return sock


def is_same_user(connected: socket.socket) -> bool:
    """Return True if the process at the other end of a Unix socket runs as our user."""
    return _peer_credentials(connected)[1] == os.geteuid()


def peer_pid(connected: socket.socket) -> int:
    """Return the PID of a Unix socket's other end, or 0 if it is in another PID namespace."""
    return _peer_credentials(connected)[0]


def _peer_credentials(connected: socket.socket) -> tuple[int, int]:
    size = struct.calcsize("3i")
    process, user, _ = struct.unpack(
        "3i", connected.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, size)
    )
    return process, user
