"""Visitors of a status page that say what they like, and read only when told to."""

from __future__ import annotations

import asyncio
import socket

from paramserver.status.server import StatusServer


async def connected(server: StatusServer) -> socket.socket:
    """Connect to a server by a socket that reads only when told to."""
    visitor = socket.socket()
    await connect(visitor, server)
    return visitor


async def connect(visitor: socket.socket, server: StatusServer) -> None:
    assert server.address is not None
    host, port = server.address.split(":")
    visitor.setblocking(False)
    await asyncio.get_running_loop().sock_connect(visitor, (host, int(port)))


async def asked(visitor: socket.socket, path: str) -> bytes:
    """Ask for a path; return the beginning of the answer, nothing if the server ended before."""
    loop = asyncio.get_running_loop()
    async with asyncio.timeout(10):
        try:
            await loop.sock_sendall(
                visitor, f"GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode()
            )
            return await loop.sock_recv(visitor, 4096)
        except ConnectionError:
            return b""


async def said(visitor: socket.socket, text: bytes) -> bytes:
    """Send a text; return all that the server sends until it ends the connection."""
    loop = asyncio.get_running_loop()
    answer = b""
    async with asyncio.timeout(10):
        await loop.sock_sendall(visitor, text)
        while piece := await loop.sock_recv(visitor, 65536):
            answer += piece
    return answer
