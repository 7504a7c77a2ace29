"""Shuts a peer down when its embedded coordinator is gone and nothing needs the peer.

A shard with replicas of a client's table stays, however long the coordinator is away. With
ZooKeeper, all peers keep waiting, because an ensemble recovers with its state intact.
"""

from __future__ import annotations

import asyncio

from paramserver.base import POLL_INTERVAL, PROBE_TIMEOUT, PauseAwareClock, connect_to
from paramserver.config import split_address
from paramserver.errors import TryAgain
from paramserver.peer.peer import Peer


async def watch_driver(peer: Peer) -> None:
    """Monitor the driver for which a cluster manager started this peer, until cancelled.

    The driver hosts the coordinator, so nothing can use this peer once it is gone.

    Raises:
        TryAgain: The driver's port refuses connections, or the driver was unreachable for
            ``cluster.recovery_timeout``.
    """
    assert peer.join is not None
    loop = asyncio.get_running_loop()
    timeout = peer.config.cluster.recovery_timeout
    awake = PauseAwareClock(loop.time(), PROBE_TIMEOUT + 2 * POLL_INTERVAL)
    since = awake.read(loop.time())
    while True:
        await asyncio.sleep(min(POLL_INTERVAL, timeout))
        now = awake.read(loop.time())
        if peer.coordinator.state == "connected":
            since = now
            continue
        if now - since > timeout:
            raise TryAgain(f"the driver at {peer.join} was unreachable for {timeout:g} s")
        try:
            (await connect_to(*split_address(peer.join), timeout=PROBE_TIMEOUT)).close()
        except ConnectionRefusedError:
            raise TryAgain(f"the driver at {peer.join} has exited") from None
        except OSError:
            continue  # a partition may heal


def _holds_a_table(peer: Peer) -> bool:
    """Return True if the peer is a replica of a table that belongs to no run."""
    cluster_map = peer.view.map
    return any(
        member.id == peer.me
        for name in cluster_map.tables
        if cluster_map.run_of(name) is None
        for chain in cluster_map.chains_of(name)
        for member in chain.members
    )


async def watch_coordinator(peer: Peer) -> None:
    """Monitor the connection to a coordinator that another peer hosts, until cancelled.

    Raises:
        TryAgain: The coordinator was unreachable for ``cluster.recovery_timeout``, no run is
            active, and this peer holds no table.
    """
    loop = asyncio.get_running_loop()
    timeout = peer.config.cluster.recovery_timeout
    awake = PauseAwareClock(loop.time(), PROBE_TIMEOUT + 2 * POLL_INTERVAL)
    since = awake.read(loop.time())
    finished = False
    while True:
        await asyncio.sleep(min(POLL_INTERVAL, timeout))
        now = awake.read(loop.time())
        if peer.coordinator.state == "connected" or _holds_a_table(peer):
            since = now
            finished = False
        elif now - since > timeout:
            states = await asyncio.gather(*map(peer.runs.fetch_summary, peer.view.map.runs))
            was_finished = finished
            finished = all(state is None or state["phase"] == "finished" for state in states)
            if finished and (was_finished or not peer.view.map.runs):
                if (refusal := peer.coordinator.refusal) is not None:
                    raise TryAgain(f"this peer is refused at {peer.join}, because {refusal}")
                raise TryAgain(
                    f"the coordinator at {peer.join} was unreachable for {timeout:g} s and no run "
                    "is active: restart the peer that hosts it, then this peer"
                )
            # Wait one more period: the driver of a finished run may still fetch the model, and an
            # unresponsive scheduler may just be busy while this peer holds a last replica.
            since = now
