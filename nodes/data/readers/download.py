"""Fetch a file over HTTP, and give up a server that falls silent."""

from __future__ import annotations

import asyncio
import socket
import threading
import time
from collections.abc import Callable
from pathlib import Path

import aiohttp
from aiohttp.abc import AbstractResolver, ResolveResult

from nodes.errors import DataError

PIECE = 1 << 16
"""Bytes written at once."""


def retrieve(url: str, host: str, target: Path, patience: float) -> None:
    """Download ``url`` into the file ``target``; ``host`` names the server in errors.

    A failed download leaves part of the file there. The download has a thread and an event loop of
    its own, because name resolution has no timeout.

    Raises:
        DataError: the server cannot be reached, refuses, or sends no byte for ``patience`` seconds.
        OSError: the file cannot be written.
    """
    heard = time.monotonic()
    done = threading.Event()
    failures: list[Exception] = []

    def hear() -> None:
        nonlocal heard
        heard = time.monotonic()

    def work() -> None:
        try:
            asyncio.run(_fetch(url, target, patience, hear))
        except Exception as error:
            failures.append(error)
        finally:
            done.set()

    # A daemon, so that a hanging resolver does not keep the process alive.
    threading.Thread(target=work, name="download", daemon=True).start()
    while not done.wait(min(0.1, patience)):
        if time.monotonic() - heard > patience:
            raise DataError(f"{host}: silent for {patience:g} s")
    for error in failures:
        if isinstance(error, OSError) and not isinstance(error, aiohttp.ClientError | TimeoutError):
            raise error
        raise DataError(f"{host}: {_reason(error)}") from error


async def _fetch(url: str, target: Path, patience: float, hear: Callable[[], None]) -> None:
    """Stream the answer into the file, and call ``hear`` for each piece of it."""
    limits = aiohttp.ClientTimeout(total=None, sock_connect=patience, sock_read=patience)
    async with (
        aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(resolver=_OwnThreadResolver()),
            timeout=limits,
            raise_for_status=True,
            trust_env=True,
        ) as session,
        session.get(url) as answer,
    ):
        hear()
        with target.open("wb") as file:
            async for piece in answer.content.iter_chunked(PIECE):
                hear()
                file.write(piece)


class _OwnThreadResolver(AbstractResolver):
    """Resolves names on the download's own thread.

    The event loop's own resolver uses threads that Python joins at its exit, however long they hang.
    """

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_UNSPEC
    ) -> list[ResolveResult]:
        flags = socket.AI_ADDRCONFIG
        found = socket.getaddrinfo(host, port, family, socket.SOCK_STREAM, flags=flags)
        return [
            ResolveResult(
                hostname=host,
                host=str(address[0]),
                port=int(address[1]),
                family=kind,
                proto=protocol,
                flags=socket.AI_NUMERICHOST | socket.AI_NUMERICSERV,
            )
            for kind, _, protocol, _, address in found
        ]

    async def close(self) -> None:
        """Nothing is held."""


def _reason(error: Exception) -> str:
    """Say in a few words why a download failed."""
    match error:
        case aiohttp.ClientResponseError():
            return f"answered {error.status}"
        case TimeoutError():
            return "no answer in time"
        case aiohttp.ClientConnectionError():
            return "cannot be reached"
        case aiohttp.ClientPayloadError():
            return "broke off in the middle of the file"
        case _:
            return type(error).__name__
