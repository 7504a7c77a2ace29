"""A shard on its own thread and event loop, for tests of the blocking client."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Iterator
from concurrent.futures import Future
from functools import partial

from paramserver.base.identity import new_identity
from paramserver.base.loop import run_loop
from paramserver.config.sections import ClusterConfig, PeerConfig
from paramserver.peer.peer import Peer
from paramserver_kernels.factory import open_optimizer_device


@contextlib.contextmanager
def shard_thread() -> Iterator[Peer]:
    """Run a shard that also hosts the coordinator and leads; joining it needs no secret."""
    started: Future[tuple[Peer, asyncio.AbstractEventLoop, asyncio.Event]] = Future()

    async def serve() -> None:
        peer = Peer(
            PeerConfig(cluster=ClusterConfig(timeout=4.0)),
            new_identity("shard"),
            b"",
            shard=True,
            open_optimizer_device=partial(open_optimizer_device, "numpy"),
        )
        over = asyncio.Event()
        async with peer.running():
            started.set_result((peer, asyncio.get_running_loop(), over))
            await over.wait()

    thread = threading.Thread(target=lambda: run_loop(serve()), name="a shard")
    thread.start()
    peer, loop, over = started.result(20.0)
    try:
        yield peer
    finally:
        loop.call_soon_threadsafe(over.set)
        thread.join()
