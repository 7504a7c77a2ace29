"""Remembers the cluster's ID on the disk of the peer that hosts the embedded coordinator.

The coordinator keeps its state in memory. With the ID, it restarts as the same cluster: it accepts the
shards that have outlived it even after new tables were created, and refuses those of other clusters.
"""

from __future__ import annotations

import asyncio
import logging
from urllib.parse import quote

from paramserver.checkpoint import Directory, add_cluster_id, cluster_ids, remove_cluster_ids
from paramserver.cluster import MapView
from paramserver.errors import StorageFailed

log = logging.getLogger(__name__)


class IdentityFile:
    """The ID of the cluster that was last hosted under one name at one address.

    Args:
        state: The folder for this machine's state. Several machines may share it.
        cluster: The cluster's name.
        address: The ``host:port`` that the coordinator advertises.
    """

    def __init__(self, state: Directory, cluster: str, address: str) -> None:
        self._folder = state.sub(f"{cluster}/{quote(address.replace(':', '-'), safe='')}")

    async def read(self) -> str | None:
        """Return the ID, or None if there is none or it cannot be read."""
        try:
            ids = await asyncio.get_running_loop().run_in_executor(None, cluster_ids, self._folder)
        except StorageFailed as error:
            log.warning("cannot read the cluster's ID: %s", error)
            return None
        return ids[0] if len(ids) == 1 else None

    async def run(self, view: MapView) -> None:
        """Store the cluster's ID whenever it changes, until canceled."""
        changed, stored = asyncio.Event(), view.map.cluster_id
        view.changes.subscribe(changed.set)
        while True:
            await changed.wait()
            changed.clear()
            if (current := view.map.cluster_id) is not None and current != stored:
                stored = current
                try:
                    await asyncio.get_running_loop().run_in_executor(None, self._write, current)
                except StorageFailed as error:
                    log.warning(
                        "the cluster's ID will not survive a restart of this peer: %s", error
                    )

    def _write(self, cluster_id: str) -> None:
        remove_cluster_ids(self._folder, keep=cluster_id)
        add_cluster_id(self._folder, cluster_id)
