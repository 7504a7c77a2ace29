"""A raw-socket HTTP client that sends arbitrary bytes and reads only on demand."""

from __future__ import annotations

import asyncio
import socket

from paramserver.monitor.status.server import StatusServer


async def open_socket(server: StatusServer) -> socket.socket:
    """Return a non-blocking socket connected to `server`."""
    sock = socket.socket()
    await connect(sock, server)
    return sock


async def connect(sock: socket.socket, server: StatusServer) -> None:
    assert server.address is not None
    host, port = server.address.split(":")
    sock.setblocking(False)
    await asyncio.get_running_loop().sock_connect(sock, (host, int(port)))


async def raw_get(sock: socket.socket, path: str) -> bytes:
    """GET `path`; return the start of the response, or nothing if the server disconnected."""
    loop = asyncio.get_running_loop()
    async with asyncio.timeout(10):
        try:
            await loop.sock_sendall(
                sock, f"GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode()
            )
            return await loop.sock_recv(sock, 4096)
        except ConnectionError:
            return b""


async def exchange(sock: socket.socket, text: bytes) -> bytes:
    """Send `text`; return everything that the server sends until it closes the connection."""
    loop = asyncio.get_running_loop()
    response = b""
    async with asyncio.timeout(10):
        await loop.sock_sendall(sock, text)
        while chunk := await loop.sock_recv(sock, 65536):
            response += chunk
    return response
