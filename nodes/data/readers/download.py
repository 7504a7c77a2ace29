"""HTTP download with an idle timeout."""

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

CHUNK_BYTES = 1 << 16
"""Bytes per write."""


def download_file(url: str, host: str, target: Path, idle_timeout: float) -> None:
    """Download ``url`` to ``target``. A failed download leaves a partial file.

    The download runs on its own thread and event loop, because DNS resolution has no timeout.

    Args:
        url: The URL to fetch.
        host: The server's name, for error messages.
        target: The file to write.
        idle_timeout: Seconds without receiving a byte after which the download fails.

    Raises:
        DataError: The server is unreachable, returns an HTTP error or times out.
        OSError: The file cannot be written.
    """
    last_progress = time.monotonic()
    done = threading.Event()
    failures: list[Exception] = []

    def on_progress() -> None:
        nonlocal last_progress
        last_progress = time.monotonic()

    def work() -> None:
        try:
            asyncio.run(_fetch(url, target, idle_timeout, on_progress))
        except Exception as error:
            failures.append(error)
        finally:
            done.set()

    # A daemon, so that a hanging resolver does not keep the process alive.
    threading.Thread(target=work, name="download", daemon=True).start()
    while not done.wait(min(0.1, idle_timeout)):
        if time.monotonic() - last_progress > idle_timeout:
            raise DataError(f"{host}: no data received for {idle_timeout:g} s")
    for error in failures:
        if isinstance(error, OSError) and not isinstance(error, aiohttp.ClientError | TimeoutError):
            raise error
        raise DataError(f"{host}: {_reason(error)}") from error


async def _fetch(
    url: str, target: Path, idle_timeout: float, on_progress: Callable[[], None]
) -> None:
    """Stream the response to ``target``, calling ``on_progress`` for each chunk."""
    limits = aiohttp.ClientTimeout(total=None, sock_connect=idle_timeout, sock_read=idle_timeout)
    async with (
        aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(resolver=_BlockingResolver()),
            timeout=limits,
            raise_for_status=True,
            trust_env=True,
        ) as session,
        session.get(url) as response,
    ):
        on_progress()
        with target.open("wb") as file:
            async for chunk in response.content.iter_chunked(CHUNK_BYTES):
                on_progress()
                file.write(chunk)


class _BlockingResolver(AbstractResolver):
    """Resolves host names with a blocking call on the download thread.

    The default resolver uses executor threads, which Python joins at exit even if they hang.
    """

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_UNSPEC
    ) -> list[ResolveResult]:
        flags = socket.AI_ADDRCONFIG
        addresses = socket.getaddrinfo(host, port, family, socket.SOCK_STREAM, flags=flags)
        return [
            ResolveResult(
                hostname=host,
                host=str(address[0]),
                port=int(address[1]),
                family=kind,
                proto=protocol,
                flags=socket.AI_NUMERICHOST | socket.AI_NUMERICSERV,
            )
            for kind, _, protocol, _, address in addresses
        ]

    async def close(self) -> None:
        """Do nothing: the resolver holds no resources."""


def _reason(error: Exception) -> str:
    """Return a short description of a download error."""
    match error:
        case aiohttp.ClientResponseError():
            return f"HTTP status {error.status}"
        case TimeoutError():
            return "timed out"
        case aiohttp.ClientConnectionError():
            return "unreachable"
        case aiohttp.ClientPayloadError():
            return "connection closed during the download"
        case _:
            return type(error).__name__
