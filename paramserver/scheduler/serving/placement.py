"""Tells the leader a run's spare hosts, and watches the run's replicas and reducers follow.

Both sides keep their state where it survives a failover: the scheduler in its replicated run, and the
leader in the cluster map. The scheduler repeats its request for as long as the two differ.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from paramserver.base import PROBE_TIMEOUT, PeerId
from paramserver.cluster import ClusterMap, MapView
from paramserver.cluster.messages import SetSpareHosts
from paramserver.errors import ParamserverError
from paramserver.rpc import ConnectionPool
from paramserver.scheduler.machine.run import BaseRun

log = logging.getLogger(__name__)

CHECK_INTERVAL = 0.25
"""Seconds between two comparisons of a run's spare hosts with the cluster map."""


def is_moving(run: BaseRun, cluster_map: ClusterMap) -> bool:
    """Return True if a run's replicas or reducers are not yet where the leader will leave them."""
    name = run.spec.name
    if name not in cluster_map.runs:
        return False
    entry = cluster_map.runs[name]
    chains = cluster_map.chains_of_run(name)
    if not _is_known(run, cluster_map) or any(chain.in_transition for chain in chains):
        return True
    shards = [member for chain in chains for member in chain.members] + cluster_map.reducers(name)
    return any(shard.host in entry.vacated_hosts for shard in shards)


async def report_spare_hosts(
    run: BaseRun, me: PeerId, pool: ConnectionPool, view: MapView, leader: Callable[[], str | None]
) -> None:
    """Keep the cluster map's copy of a run's spare hosts up to date, until cancelled.

    Args:
        run: The run.
        me: The primary of its scheduler.
        pool: Connections to other peers.
        view: The current cluster map.
        leader: Returns the leader's address, or None while there is no leader.
    """
    while True:
        await asyncio.sleep(CHECK_INTERVAL)
        if _is_known(run, view.map):
            continue
        address = leader()
        if address is None:
            continue
        request = SetSpareHosts(run.spec.name, run.spec.attempt, *me, *_wanted(run))
        try:
            await pool.request(address, request, timeout=PROBE_TIMEOUT)
        except ParamserverError as error:
            log.debug("cannot report the spare hosts of run %s, retrying: %s", run.spec.name, error)


def _wanted(run: BaseRun) -> tuple[list[str], int]:
    """Return the values that `RunEntry.spare_hosts` and `RunEntry.hosts_in_use` should have."""
    hosts = run.workers.spare_hosts
    if not hosts:
        return [], 0
    return sorted(hosts), run.hosts_in_use


def _is_known(run: BaseRun, cluster_map: ClusterMap) -> bool:
    entry = cluster_map.runs.get(run.spec.name)
    return entry is None or ([*entry.spare_hosts], entry.hosts_in_use) == _wanted(run)
