"""When a peer gives its cluster up: the peer that hosts the coordinator is gone, and no run needs it.

Only a new cluster could give such a peer work, and to that it has to be started anew. Over ZooKeeper
peers wait instead: an ensemble comes back with all that it knew.
"""

from __future__ import annotations

import asyncio

from paramserver.base.clock import PauseAwareClock
from paramserver.base.timing import POLL_INTERVAL, PROBE_TIMEOUT
from paramserver.errors import TryAgain
from paramserver.peer.peer import Peer


async def watch_coordinator(peer: Peer) -> None:
    """Watch the coordinator of a peer that joined another, until cancelled.

    Raises:
        TryAgain: it was gone for ``cluster.recovery_timeout``, and no run was under way meanwhile.
    """
    loop, timeout = asyncio.get_running_loop(), peer.config.cluster.recovery_timeout
    awake = PauseAwareClock(loop.time(), PROBE_TIMEOUT + 2 * POLL_INTERVAL)
    since, finished = awake.read(loop.time()), False
    while True:
        await asyncio.sleep(min(POLL_INTERVAL, timeout))
        now = awake.read(loop.time())
        if peer.coordinator.state == "connected":
            since, finished = now, False
        elif now - since > timeout:
            state, was_finished = await peer.runs.fetch_summary(), finished
            finished = state is None or state["phase"] == "finished"
            if finished and (was_finished or (state is None and peer.view.map.run is None)):
                raise TryAgain(
                    f"the coordinator at {peer.join} was gone for {timeout:g} s, and no run is under "
                    "way: start its peer again, and then this one"
                )
            # Once more if the run has finished: its driver may still fetch the model. So too if the
            # scheduler does not answer: it may be busy, and this peer may hold the only copy of slices.
            since = now
