"""Network benchmark server: ``python -m paramserver.monitor.doctor.network_probe transport|raw``.

Reports its address, then serves until the parent closes its stdin. ``transport`` uses the peers'
TCP transport; ``raw`` uses a blocking socket.
"""

from __future__ import annotations

import asyncio
import socket
import sys

from paramserver.base.loop import run_loop
from paramserver.monitor.doctor.measurement import send_bytes
from paramserver.monitor.doctor.payloads import LARGE, SMALL, receive
from paramserver.monitor.doctor.probe_process import MAX_LIFETIME, ProbeChannel
from paramserver.rpc.tcp.server import Server
from paramserver.rpc.wire.handshake import Identity

IDENTITY = Identity("doctor", "server", 1)
BODY = bytes(LARGE)


async def serve(channel: ProbeChannel) -> None:
    """Serve over the transport until this process is terminated."""
    server = Server(IDENTITY, b"", send_bytes)
    channel.send(address=await server.listen("127.0.0.1", 0))
    await asyncio.sleep(MAX_LIFETIME)


def serve_raw(channel: ProbeChannel) -> None:
    """Serve one connection. Requests are `SMALL` bytes; a first byte of 1 asks for `LARGE` bytes."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        channel.send(port=listener.getsockname()[1])
        client, _ = listener.accept()
    with client:
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        request = bytearray(SMALL)
        while receive(client, memoryview(request)):
            client.sendall(BODY if request[0] else request)


def main() -> None:
    """Run the server that the command line argument selects."""
    channel = ProbeChannel()
    if sys.argv[1] == "raw":
        serve_raw(channel)
    else:
        run_loop(serve(channel))


if __name__ == "__main__":
    main()
