"""The leader's decisions about durable tables: create, restore, and record checkpoints. No I/O."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from functools import partial

from paramserver.base import PeerId
from paramserver.cluster.leader.admission import place_table
from paramserver.cluster.leader.view import LeaderView, available_shards
from paramserver.cluster.map import ClusterMap
from paramserver.cluster.map_entries import TableStorage
from paramserver.cluster.messages import StoredTable
from paramserver.config import parse_table_spec
from paramserver.coordination import Member
from paramserver.errors import NotReady, WrongCluster

RESTORE_PENDING = (
    "the cluster has not restored its tables from cluster.storage yet: retry shortly, or see "
    "`paramserver status` and the leader's log for what it waits for"
)


def storage_shards(view: LeaderView) -> list[Member]:
    """Return the available shards that are configured with storage for durable tables."""
    return [shard for shard in available_shards(view) if view.present[shard.name].storage]


def storage_conflicts(cluster_map: ClusterMap, identities: Mapping[str, str | None]) -> list[str]:
    """Describe how the shards' storages differ from each other, or from those of the tables.

    The leader cannot tell which storage is the right one, so it waits for the operator.

    Args:
        cluster_map: The cluster map.
        identities: The ID of each shard's storage, by the shard's name.
    """
    names = {identity: name for name, identity in sorted(identities.items(), reverse=True)}
    if len(names) > 1:
        found = ", ".join(sorted(f"{name} has storage {one}" for one, name in names.items()))
        return [
            f"no table can be created or restored, because {found}: cluster.storage must be the "
            "same folder or bucket on all shards"
        ]
    return [
        f"table {name} is in storage {entry.storage.identity}, but the shards have storage "
        f"{identity}: restart them with the table's storage, or drop the table"
        for identity in names
        for name, entry in cluster_map.tables.items()
        if entry.storage is not None and entry.storage.identity != identity
    ]


def _all_shards_have(view: LeaderView, identity: str) -> bool:
    return all(view.present[shard.name].storage == identity for shard in storage_shards(view))


def with_durable_table(view: LeaderView, created: ClusterMap, name: str, now: float) -> ClusterMap:
    """Return the map ``created`` with a checkpoint folder assigned to its new table ``name``.

    The map is returned unchanged if no shard has storage for checkpoints.

    Raises:
        NotReady: The storage may hold a table of that name, or the shards have different storages.
    """
    if name in view.map.tables or not storage_shards(view):
        return created
    if not created.restored or not _all_shards_have(view, created.restored):
        raise NotReady(RESTORE_PENDING)
    readable = re.sub(r"[^A-Za-z0-9_-]", "_", name)[:100]
    folder = f"{readable}-{created.revision:x}-{created.tables[name].creation:08x}"
    storage = TableStorage(identity=created.restored, folder=folder, checkpointed=now)
    return _with_storage(created, {name: storage})


def with_checkpoints(
    cluster_map: ClusterMap, times: Iterable[tuple[str, int, float]]
) -> ClusterMap:
    """Return a map that records new checkpoints, or ``cluster_map`` if none of them applies.

    Each item of ``times`` has a table's name, its attempt, and the Unix time of its newest checkpoint.
    """
    changed = {}
    for name, attempt, time in times:
        entry = cluster_map.tables.get(name)
        if entry and entry.storage and entry.attempt == attempt:
            changed[name] = entry.storage.model_copy(
                update={"checkpointed": time, "restoring": None}
            )
    return _with_storage(cluster_map, changed).revised() if changed else cluster_map


def absent_chains(
    cluster_map: ClusterMap, registered: Collection[PeerId]
) -> list[tuple[str, tuple[Member, ...]]]:
    """Return the chains of durable tables that have no registered member left.

    Each item of the result is the table's name and the chain's members.
    """
    if all(member.id in registered for member in cluster_map.all_replicas):
        return []
    return [
        (name, chain.members)
        for name, entry in cluster_map.tables.items()
        if entry.storage is not None
        for chain in cluster_map.chains_of(name)
        if not any(member.id in registered for member in chain.members)
    ]


def tables_to_restore(
    cluster_map: ClusterMap, stored: Iterable[StoredTable], lost: Collection[str]
) -> tuple[dict[str, StoredTable], list[str]]:
    """Choose which tables to restore from the checkpoints that ``stored`` lists.

    A table is restored if the cluster map lacks it, or if it is in ``lost`` because all replicas of one
    of its slices are gone.

    If several stored tables have the same name, and the map has no table of that name, none of them is
    chosen. The newest could be an untrained table that would hide the trained table.

    Returns:
        The tables to restore by name, and an error message for each ambiguous name.
    """

    def is_needed(table: StoredTable) -> bool:
        entry = cluster_map.tables.get(table.name)
        if entry is None or entry.storage is None:
            return entry is None
        return table.name in lost and entry.storage.folder == table.folder

    found: dict[str, list[StoredTable]] = {}
    for table in filter(is_needed, sorted(stored, key=lambda table: table.folder)):
        found.setdefault(table.name, []).append(table)
    errors = [
        f"the folders {', '.join(table.folder for table in tables)} all hold a "
        f"table {name!r}: move all but one out of cluster.storage"
        for name, tables in found.items()
        if len(tables) > 1
    ]
    return {name: tables[0] for name, tables in found.items() if len(tables) == 1}, errors


def with_stored_id(view: LeaderView, cluster_id: str | None) -> ClusterMap:
    """Return the cluster map with its cluster ID set to the one found in ``cluster.storage``.

    Raises:
        WrongCluster: This is another cluster, which has had tables of its own.
    """
    if view.map.cluster_id == cluster_id:
        return view.map
    if view.map.founded:
        raise WrongCluster(
            f"cluster.storage belongs to cluster {cluster_id}, but this is cluster "
            f"{view.map.cluster_id}: give each its own cluster.name or, if the other one is gone for "
            "good, delete its map.json in the storage"
        )
    return view.map.revised(cluster_id=cluster_id)


def restore_tables(
    view: LeaderView,
    before: ClusterMap,
    tables: Mapping[str, StoredTable],
    identity: str,
    *,
    complete: bool,
) -> ClusterMap:
    """Return a cluster map in which ``tables`` are placed on shards to be restored from storage.

    Each table gets a new attempt, and a new segment of its checkpoint log.

    The whole table goes back to its checkpoint. This includes the slices that survived, because they
    would not match the restored slices.

    Args:
        view: The leader's view of the cluster.
        before: The map from before the storage was listed.
        tables: The tables to restore by name, as returned by `tables_to_restore`.
        identity: The ID of the storage that was listed.
        complete: True if the storage holds no further table that must be restored.

    Raises:
        NotReady: The cluster has changed, so the storage must be listed again.
    """
    cluster_map = view.map
    shards = storage_shards(view)
    if not _all_shards_have(view, identity):
        raise NotReady("a shard with another storage has joined")
    registered = [peer.id for peer in view.present.values()]
    absent = {name for name, _ in absent_chains(cluster_map, registered)}
    for name, table in tables.items():
        old = before.tables.get(name)
        entry = cluster_map.tables.get(name)
        is_same = (old and old.attempt) == (entry and entry.attempt)
        is_lost = entry is None or (name in absent and not cluster_map.recovering)
        if not shards or not is_same or not is_lost:
            raise NotReady(f"the cluster changed before table {name!r} could be restored")
        segment = max(table.segment, entry.storage.segment if entry and entry.storage else 0) + 1
        spec = parse_table_spec(name, table.spec)
        cluster_map = cluster_map.without_table(name)
        place = partial(
            cluster_map.with_table, name, spec, replicas=view.replicas, layout=table.layout
        )
        cluster_map = place_table(view, name, shards, place)
        storage = TableStorage(
            identity=identity,
            folder=table.folder,
            segment=segment,
            checkpointed=table.time,
            restoring=table.manifest,
            shutdowns=table.shutdowns,
        )
        cluster_map = _with_storage(cluster_map, {name: storage})
    if complete and cluster_map.restored != identity:
        return cluster_map.revised(restored=identity)
    if not complete and not cluster_map.founded:  # it has a table, although that cannot be read
        return cluster_map.revised(founded=True)
    return cluster_map


def _with_storage(cluster_map: ClusterMap, storage: Mapping[str, TableStorage]) -> ClusterMap:
    changed = {
        n: cluster_map.tables[n].model_copy(update={"storage": s}) for n, s in storage.items()
    }
    return cluster_map.model_copy(update={"tables": cluster_map.tables | changed})
