"""Forwards a TCP port, as one end of ``ssh -L`` does. Usage: ``forward.py HOST:PORT:HOST:PORT``."""

import asyncio
import contextlib
import sys


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.closing(writer), contextlib.suppress(OSError):
        while data := await reader.read(1 << 16):
            writer.write(data)
            await writer.drain()


async def forward(host: str, port: str, target_host: str, target_port: str) -> None:
    """Connect each client of the first address to the second, until the process is killed."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError):
            replies, requests = await asyncio.open_connection(target_host, target_port)
            await asyncio.gather(_copy(reader, requests), _copy(replies, writer))

    server = await asyncio.start_server(serve, host, port)
    await server.serve_forever()


if __name__ == "__main__":
    asyncio.run(forward(*sys.argv[1].split(":")))
