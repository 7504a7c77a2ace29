"""Clients that come and go, and what they leave behind in a shard: ``scripts/chaos clients``.

The shard runs in this process and the clients in another, so that this one's memory, descriptors and
tasks are the shard's.
"""

from __future__ import annotations

import asyncio
import sys
from dataclasses import dataclass
from functools import partial

from paramserver.base.identity import new_identity
from paramserver.config.sections import ClusterConfig, PeerConfig
from paramserver.peer.peer import Peer
from paramserver_kernels.factory import open_optimizer_device
from tests.harness.faults.footprint import Footprint, FootprintWatch
from tests.harness.faults.visitors import visit

LARGEST_SLOPE = 0.2
"""MB a minute."""
SETTLES_WITHIN = 1.0
"""Seconds after the first visit in which its connection has ended."""


@dataclass(frozen=True, slots=True)
class Visited:
    """What was counted."""

    visits: int
    seconds: float
    footprint: Footprint
    wrong: list[str]


async def receive(seconds: float) -> Visited:
    """Run a shard with clients that come and go for so many seconds."""
    peer = Peer(
        PeerConfig(cluster=ClusterConfig()),
        new_identity("shard"),
        b"",
        shard=True,
        open_optimizer_device=partial(open_optimizer_device, "cpu"),
    )
    async with peer.running():
        await visit(peer.address)  # so that what a peer opens once, as its kernels' cache, is open
        await asyncio.sleep(SETTLES_WITHIN)
        watch, visits = FootprintWatch(), 0
        clients = await asyncio.create_subprocess_exec(
            sys.executable,
            "-m",
            "tests.harness.faults.visitors",
            peer.address,
            stdout=asyncio.subprocess.PIPE,
        )
        assert clients.stdout is not None
        try:
            while watch.seconds < seconds:
                if not await clients.stdout.readline():
                    raise RuntimeError("the clients ended: see their error above")
                visits += 1
                watch.look()
        finally:
            clients.kill()
            await clients.wait()
        footprint = await watch.finish()
    return Visited(visits, seconds, footprint, footprint.wrong(LARGEST_SLOPE))
