"""Checks a shard for leaks under client churn: ``scripts/chaos clients``.

The shard runs in this process and the clients in another, so this process's memory, file
descriptors and tasks are the shard's.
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
from tests.harness.faults.churn_clients import run_session
from tests.harness.faults.footprint import Footprint, FootprintMonitor

MAX_MEMORY_SLOPE = 0.2
"""Allowed memory growth in MB per minute."""
DISCONNECT_DELAY = 1.0
"""Seconds to wait for the warm-up session's connection to close."""


@dataclass(frozen=True, slots=True)
class ChurnResult:
    """The number of client sessions, and the shard's resource usage."""

    sessions: int
    seconds: float
    footprint: Footprint
    failures: list[str]


async def run_trial(seconds: float) -> ChurnResult:
    """Run a shard under client churn for ``seconds``."""
    peer = Peer(
        PeerConfig(cluster=ClusterConfig()),
        new_identity("shard"),
        b"",
        shard=True,
        open_optimizer_device=partial(open_optimizer_device, "cpu"),
    )
    async with peer.running():
        await run_session(peer.address)  # warm up: opens the kernel cache, for example
        await asyncio.sleep(DISCONNECT_DELAY)
        monitor = FootprintMonitor()
        sessions = 0
        command = (sys.executable, "-m", "tests.harness.faults.churn_clients", peer.address)
        clients = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
        assert clients.stdout is not None
        try:
            while monitor.seconds < seconds:
                if not await clients.stdout.readline():
                    raise RuntimeError("the client process exited: see its error above")
                sessions += 1
                monitor.sample()
        finally:
            clients.kill()
            await clients.wait()
        footprint = await monitor.finish()
    return ChurnResult(sessions, seconds, footprint, footprint.failures(MAX_MEMORY_SLOPE))
