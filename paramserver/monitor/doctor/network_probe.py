"""The probe process of the network check: it reports its address, and then serves measurements."""

from __future__ import annotations

import asyncio

from paramserver.base import run_loop
from paramserver.monitor.doctor.probe_process import MAX_SILENCE, ProbeChannel
from paramserver.monitor.links.measurement import send_bytes
from paramserver.rpc import Identity, Server


async def serve(channel: ProbeChannel) -> None:
    """Serve over the peers' transport until this process is terminated."""
    server = Server(Identity("doctor", "server", 1), b"", send_bytes)
    channel.send(address=await server.listen("127.0.0.1", 0))
    await asyncio.sleep(MAX_SILENCE)


if __name__ == "__main__":
    run_loop(serve(ProbeChannel()))
