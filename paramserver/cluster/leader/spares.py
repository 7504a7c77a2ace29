"""Decides which spare hosts of a run give up their replicas. No I/O.

The shards of a *vacated* host count as draining, but only for the run's own table and scheduler. So
`paramserver.cluster.leader.failover.repair_chains` copies each replica before it removes it. The leader
decides anew before every repair, and a spare host therefore gets replicas again as soon as a loss makes
that necessary, whether or not the scheduler is alive.

For example, a run with two replicas uses hosts a and b, and c is its spare host. If b dies, c is no
longer vacated, and receives the backups. Only if the scheduler itself goes down to one host do the
chains shrink, because the run has then secured its checkpoints.
"""

from __future__ import annotations

from paramserver.base import PeerId
from paramserver.cluster.leader.admission import fits_on
from paramserver.cluster.leader.view import LeaderView, available_shards
from paramserver.cluster.map import ClusterMap
from paramserver.cluster.map_entries import RunEntry
from paramserver.cluster.messages import SetSpareHosts


def set_spare_hosts(view: LeaderView, request: SetSpareHosts) -> ClusterMap:
    """Return the cluster map with a run's new spare hosts. A deposed scheduler changes nothing."""
    scheduler = view.map.scheduler(request.run)
    if scheduler is None or scheduler.id != PeerId(request.scheduler, request.incarnation):
        return view.map
    if not view.map.has_run(request.run, request.attempt):
        return view.map
    update = {"spare_hosts": tuple(request.hosts), "hosts_in_use": request.hosts_in_use}
    return _with_run(view, view.map.runs[request.run].model_copy(update=update))


def vacate_hosts(view: LeaderView) -> ClusterMap:
    """Return the cluster map with the vacated hosts of one run updated, or else ``view.map`` itself."""
    for run in view.map.runs.values():
        changed = _with_run(view, run)
        if changed is not view.map:
            return changed
    return view.map


def _with_run(view: LeaderView, run: RunEntry) -> ClusterMap:
    """Return the cluster map with a run's entry replaced by ``run``.

    The entry's ``vacated_hosts`` become as many of its spare hosts as the run can do without.
    """
    vacated = run.spare_hosts
    while vacated and not _can_vacate(view, run, vacated):
        vacated = vacated[1:]
    run = run.model_copy(update={"vacated_hosts": vacated})
    if run == view.map.runs[run.name]:
        return view.map
    return view.map.revised(runs=view.map.runs | {run.name: run})


def _can_vacate(view: LeaderView, run: RunEntry, hosts: tuple[str, ...]) -> bool:
    """Return True if the shards outside ``hosts`` suffice for a run's replicas or reducers."""
    others = [shard for shard in available_shards(view) if shard.host not in hosts]
    needed = max((_hosts_needed(view, run, table) for table in run.tables), default=1)
    if len({shard.host for shard in others}) < needed:
        return False
    return not run.tables or fits_on(view, view.map, others)


def _hosts_needed(view: LeaderView, run: RunEntry, table: str) -> int:
    """Return the number of hosts that each chain of a run's table must still span."""
    entry = view.map.tables[table]
    if view.has_explicit_replicas or entry.storage is not None:
        return entry.replicas
    return min(entry.replicas, max(run.hosts_in_use, 1))
