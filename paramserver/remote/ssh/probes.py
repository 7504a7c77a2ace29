"""Finds out at which of its addresses a host can be reached by the others.

This module runs in the agent, so it imports only the standard library.

A successful connection alone proves nothing. For example, every host with Docker has the address
172.17.0.1. A host therefore greets each connection with a random token, which the others compare.
"""

from __future__ import annotations

import contextlib
import ipaddress
import os
import socket
import threading

from paramserver.operating_system import bind_to_interface, bindable_interfaces

PROBE_TIMEOUT = 1.5
"""Seconds to wait for a TCP connection, which allow for one lost packet."""
GREETING_TIMEOUT = 10.0
"""Seconds to wait for the token of a host that has accepted the connection, but may be busy."""
_ELSEWHERE = ("198.51.100.1", 9)  # reserved for documentation; nothing is sent there


def own_addresses() -> list[str]:
    """Return this host's addresses without loopback, in the order in which peers should use them.

    Private addresses come first, so that hosts on one switch do not talk through the VPN or the public
    address by which the user logs in. Otherwise the address of that login is preferred.
    """
    found = os.environ.get("SSH_CONNECTION", "").split()[2:3]
    for interface in ("", *bindable_interfaces()):
        with contextlib.suppress(OSError), socket.socket(type=socket.SOCK_DGRAM) as route:
            if interface:
                bind_to_interface(route, interface)
            route.connect(_ELSEWHERE)
            found.append(route.getsockname()[0])
    usable = []
    for text in dict.fromkeys(found):
        with contextlib.suppress(ValueError):  # a server that was started by inetd says UNKNOWN
            address = ipaddress.ip_address(text)
            if not (address.is_loopback or address.is_link_local or address.is_unspecified):
                usable.append(address)
    return [str(one) for one in sorted(usable, key=lambda one: not one.is_private)]


def offer_token(addresses: list[str], token: str) -> list[tuple[str, int]]:
    """Greet connections with ``token`` until the process exits, and return each address and port."""
    listening = []
    for address in addresses:
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        with contextlib.suppress(OSError):
            listener = socket.create_server((address, 0), family=family)
            threading.Thread(target=_greet, args=(listener, token), daemon=True).start()
            listening.append((address, listener.getsockname()[1]))
    return listening


def _greet(listener: socket.socket, token: str) -> None:
    while True:
        with contextlib.suppress(ConnectionError), listener.accept()[0] as connection:
            connection.sendall(token.encode())


def finds_token(address: str, port: int, token: str) -> bool:
    """Return True if this host can connect to the one that offers ``token`` at an address."""
    try:
        with socket.create_connection((address, port), PROBE_TIMEOUT) as connection:
            connection.settimeout(GREETING_TIMEOUT)
            return connection.recv(len(token)) == token.encode()
    except OSError:
        return False
