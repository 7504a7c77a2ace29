"""The trial process for the network: ``python -m paramserver.doctor.network_probe served|raw``.

It sends its port, then answers until its parent closes the lifeline: ``served`` through the
transport that peers use, ``raw`` with blocking calls on a plain socket.
"""

from __future__ import annotations

import asyncio
import socket
import sys

from paramserver.base.loop import run_loop
from paramserver.doctor.messages import LARGE, SMALL, BytesReply, BytesRequest
from paramserver.doctor.probe_process import MAX_LIFETIME, ProbeChannel
from paramserver.errors import BadMessage
from paramserver.transport.requests import Request, Response
from paramserver.transport.tcp.server import Server
from paramserver.wire.handshake import Identity

IDENTITY = Identity("doctor", "served", 1)
BODY = bytes(LARGE)


def answer(request: Request[object]) -> Response:
    """Answer with as many bytes as the request asks for."""
    message = request.message
    if not isinstance(message, BytesRequest) or not 0 <= message.size <= LARGE:
        raise BadMessage(f"the doctor's pair serves {LARGE} bytes at most")
    return Response(BytesReply(), [memoryview(BODY)[: message.size]])


async def serve(channel: ProbeChannel) -> None:
    """Serve through the transport until this process is ended."""
    server = Server(IDENTITY, b"", answer)
    channel.send(address=await server.listen("127.0.0.1", 0))
    await asyncio.sleep(MAX_LIFETIME)


def serve_raw(channel: ProbeChannel) -> None:
    """Serve one connection: a request is `SMALL` bytes; its first byte is 1 for a `LARGE` answer."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        channel.send(port=listener.getsockname()[1])
        client, _ = listener.accept()
    with client:
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        request = bytearray(SMALL)
        while receive(client, memoryview(request)):
            client.sendall(BODY if request[0] else request)


def receive(source: socket.socket, view: memoryview) -> bool:
    """Fill ``view`` from a blocking socket; return False if the other side ended first."""
    filled = 0
    while filled < len(view):
        count = source.recv_into(view[filled:])
        if not count:
            return False
        filled += count
    return True


def main() -> None:
    """Serve as the argument says."""
    channel = ProbeChannel()
    if sys.argv[1] == "raw":
        serve_raw(channel)
    else:
        run_loop(serve(channel))


if __name__ == "__main__":
    main()
