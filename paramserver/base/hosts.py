"""This machine's addresses, and DNS lookups and connections that a slow name server cannot stall."""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import socket
import threading
from collections.abc import Sequence
from concurrent.futures import Future
from typing import Any, NamedTuple

from aiohappyeyeballs import start_connection

from paramserver.base.threads import call_in_daemon_thread
from paramserver.operating_system import bind_to_interface, bindable_interfaces

HAPPY_EYEBALLS_DELAY = 0.25
"""Seconds before a host's next address is tried in parallel (RFC 8305)."""
LOOKUP_PATIENCE = 0.1
"""Seconds after which a DNS lookup gives way to the previous answer for its name."""
MAX_ANSWERS = 1024
"""The number of DNS answers that are remembered."""
DISCARD_PORT = 9
ELSEWHERE = {socket.AF_INET: "198.51.100.1", socket.AF_INET6: "ff0e::db8:0:1"}
"""A stand-in for the address of another machine, by address family.

It is used to ask the operating system which interface leads to the outside. Both addresses are reserved
for documentation. The IPv6 one is a multicast address, to which every interface has a route.
"""


class Address(NamedTuple):
    """An address family and a socket address in that family's format."""

    family: int
    name: Any


_lookups: dict[tuple[str, int], Future[Sequence[Address]]] = {}
"""The DNS lookups in progress, by host and port."""
_answers: dict[tuple[str, int], Sequence[Address]] = {}
"""The last answer for each host and port, oldest first."""
_lock = threading.Lock()


async def connect_to(host: str, port: int, *, timeout: float) -> socket.socket:
    """Return a TCP socket connected to the first address of ``host`` that accepts.

    Raises:
        ConnectionRefusedError: Every address refused the connection.
        TimeoutError: Resolving and connecting took more than ``timeout`` seconds.
        OSError: The host is unknown or unreachable.
    """
    async with asyncio.timeout(timeout):
        addresses = await resolve_host(host, port)
        infos = [(family, socket.SOCK_STREAM, 0, "", name) for family, name in addresses]
        return await start_connection(infos, happy_eyeballs_delay=HAPPY_EYEBALLS_DELAY)


def local_address(host: str, family: int = socket.AF_UNSPEC, interface: str = "") -> str:
    """Return the IP address of this machine's interface that reaches ``host``. Sends nothing.

    A machine's own name is no substitute: it may resolve to loopback or to another network.

    Args:
        host: A name or an IP address.
        family: The address family to use; by default any.
        interface: The only interface to consider, such as "eth0". Requires Linux.

    Raises:
        OSError: The host is unknown, or no route leads to it.
    """
    errors = []
    for found, _, _, _, name in socket.getaddrinfo(host, DISCARD_PORT, family, socket.SOCK_DGRAM):
        try:
            with socket.socket(found, socket.SOCK_DGRAM) as probe:
                if interface:
                    bind_to_interface(probe, interface)
                probe.connect(name)
                return str(probe.getsockname()[0])
        except OSError as error:
            errors.append(error)
    raise errors[0]


def is_own_host(host: str) -> bool:
    """Return True if ``host`` is a name or an address of this machine. Blocks for DNS lookups."""
    host = host.strip("[]")
    if host == socket.gethostname():
        return True
    try:
        return any(local_address(host) == address.name[0] for address in _getaddrinfo(host, 0))
    except OSError, UnicodeError:
        return False


def reachable_address(toward: Sequence[str] = (), family: int = socket.AF_INET) -> str:
    """Return the address at which other machines most likely reach this one. Blocks for DNS lookups.

    The result is the first of these that is neither a loopback nor a link-local address: the address
    that reaches one of the hosts ``toward``, the address of the machine's own name, that of its default
    route, and that of any interface. If the machine has no such address, the result is its name.
    """
    elsewhere = ELSEWHERE[socket.AddressFamily(family)]
    routes = [(host, "") for host in (*toward, socket.gethostname(), elsewhere)]
    routes += [(elsewhere, name) for name in bindable_interfaces()]
    for host, interface in routes:
        with contextlib.suppress(OSError, UnicodeError):
            address = ipaddress.ip_address(local_address(host, family, interface))
            if not (address.is_loopback or address.is_link_local or address.is_unspecified):
                return str(address)
    return socket.gethostname()


async def resolve_host(host: str, port: int = 0) -> Sequence[Address]:
    """Return the addresses of ``host``, in order of preference.

    A lookup cannot be canceled and is slow if no name server responds. Each name therefore gets its
    own thread instead of one from the event loop's small pool, and delays only its own callers.

    A slow lookup must not make a live host seem dead. For example, if the first of two name servers is
    down, each lookup takes 5 s, which is longer than most attempts to connect. So an answer is kept
    even if its caller has given up, and is used whenever a later lookup outlasts `LOOKUP_PATIENCE`.

    Raises:
        OSError: The host is unknown.
    """
    with contextlib.suppress(socket.gaierror):
        return _getaddrinfo(host, port, socket.AI_NUMERICHOST)  # an IP address needs no DNS
    with _lock:
        previous = _answers.get((host, port))
        lookup = _lookups.get((host, port))
        if lookup is None:
            lookup = call_in_daemon_thread(f"resolve {host}", _look_up, host, port)
            _lookups[host, port] = lookup
            lookup.add_done_callback(lambda _: _lookups.pop((host, port)))
    if previous is None:
        return await asyncio.wrap_future(lookup)
    with contextlib.suppress(TimeoutError):
        return await asyncio.wait_for(asyncio.wrap_future(lookup), LOOKUP_PATIENCE)
    return previous


def _look_up(host: str, port: int) -> Sequence[Address]:
    """Ask the name servers, and remember their answer. Blocks."""
    try:
        addresses = _getaddrinfo(host, port)
    except socket.gaierror as error:
        # Unless the name servers are merely down, the name is gone, and its address may be reassigned.
        if error.errno != socket.EAI_AGAIN:
            with _lock:
                _answers.pop((host, port), None)
        raise
    with _lock:
        _answers.pop((host, port), None)
        _answers[host, port] = addresses
        if len(_answers) > MAX_ANSWERS:
            del _answers[next(iter(_answers))]
    return addresses


def _getaddrinfo(host: str, port: int, flags: int = 0) -> Sequence[Address]:
    result = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=flags)
    return list(dict.fromkeys(Address(family, name) for family, _, _, _, name in result))
