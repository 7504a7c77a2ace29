"""Hosts by name: their addresses, and a connection to the first of them that answers."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import threading
from collections.abc import Sequence
from typing import Any, NamedTuple

NEXT_AFTER = 0.25
"""Seconds after which the next address of a host is tried beside the one before, as RFC 8305 has it."""


class Address(NamedTuple):
    """A socket's family, and its address as that family has it."""

    family: int
    name: Any


Found = Sequence[Address] | OSError

_asking: dict[tuple[str, int], list[asyncio.Future[Sequence[Address]]]] = {}
"""The names that are being looked up, and who waits for each."""
_lock = threading.Lock()


async def connect_to(host: str, port: int, *, timeout: float) -> socket.socket:
    """Return a socket that is connected to the first of a host's addresses that answers.

    Raises:
        ConnectionRefusedError: no process listens at any of them.
        TimeoutError: none answers within ``timeout`` seconds.
        OSError: none can be reached (the first one's error), or there is no such host.
    """
    errors: list[OSError] = []
    trials: set[asyncio.Task[socket.socket]] = set()
    async with asyncio.timeout(timeout):
        left = [*await resolve_host(host, port)]
        try:
            while left or trials:
                if left:
                    trials.add(asyncio.create_task(_connect(left.pop(0))))
                patience = NEXT_AFTER if left else None
                done, _ = await asyncio.wait(
                    trials, timeout=patience, return_when=asyncio.FIRST_COMPLETED
                )
                for one in done:
                    trials.discard(one)
                    if (error := one.exception()) is None:
                        return one.result()
                    if not isinstance(error, OSError):
                        raise error
                    errors.append(error)
        finally:
            await _end(trials)
    raise next((one for one in errors if not isinstance(one, ConnectionRefusedError)), errors[0])


async def _connect(address: Address) -> socket.socket:
    connection = socket.socket(address.family, socket.SOCK_STREAM)
    connection.setblocking(False)
    try:
        await asyncio.get_running_loop().sock_connect(connection, address.name)
    except BaseException:
        connection.close()
        raise
    return connection


async def _end(trials: set[asyncio.Task[socket.socket]]) -> None:
    """End the other trials; some may have connected meanwhile."""
    for one in trials:
        one.cancel()
    for connection in await asyncio.gather(*trials, return_exceptions=True):
        if isinstance(connection, socket.socket):
            connection.close()


async def resolve_host(host: str, port: int = 0) -> Sequence[Address]:
    """Return a host's addresses, the preferred one first.

    A look-up cannot be cancelled, and takes long if no name server answers. An event loop has few
    threads for all of them, so each name gets its own: it keeps only those waiting that asked for it.

    Raises:
        OSError: there is no such host.
    """
    with contextlib.suppress(socket.gaierror):
        return _look_up(host, port, socket.AI_NUMERICHOST)  # an address needs no look-up
    answer: asyncio.Future[Sequence[Address]] = asyncio.get_running_loop().create_future()
    with _lock:
        waiting = _asking.setdefault((host, port), [])
        waiting.append(answer)
        if len(waiting) == 1:
            name = f"look up {host}"
            threading.Thread(target=_ask, args=(host, port), name=name, daemon=True).start()
    return await answer


def _look_up(host: str, port: int, flags: int = 0) -> Sequence[Address]:
    found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=flags)
    return list(dict.fromkeys(Address(family, name) for family, _, _, _, name in found))


def _ask(host: str, port: int) -> None:
    found: Found
    try:
        found = _look_up(host, port)
    except OSError as error:
        found = error
    with _lock:
        waiting = _asking.pop((host, port))
    for answer in waiting:
        with contextlib.suppress(RuntimeError):  # its loop has closed: the answer came too late
            answer.get_loop().call_soon_threadsafe(_give, answer, found)


def _give(answer: asyncio.Future[Sequence[Address]], found: Found) -> None:
    if answer.done():
        return
    if isinstance(found, OSError):
        answer.set_exception(found)
    else:
        answer.set_result(found)
