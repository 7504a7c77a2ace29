"""A copy of the cluster map that outlives the coordinator: on its peer's disk, and in the storage.

A restarted coordinator takes the cluster's ID from the copy, but not its tables: after an ordinary
restart, their shards are gone. The tables matter only if a peer returns with a map. The copy then shows
whether that map is out of date, even if all peers that knew better are dead. The file is written in the
background, so it may itself lack the last change. The functions block.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from urllib.parse import quote

from paramserver.base import POLL_INTERVAL, StoredFormat
from paramserver.checkpoint.storage.directory import Directory
from paramserver.cluster import ClusterMap, MapView, read_map
from paramserver.errors import InvalidDocument, ParamserverError
from paramserver.migrations import migrate_saved_map

log = logging.getLogger(__name__)

FILE = "map.json"
FORMAT = StoredFormat("paramserver-map", version=6, oldest=3, migrate=migrate_saved_map)
MAX_BYTES = 1 << 20


def coordinator_directory(state: Directory, cluster: str, address: str) -> Directory:
    """Return the folder in ``state`` where the coordinator at ``address`` saves its cluster map.

    The path includes the address, because several machines may share ``state``.
    """
    return state.sub(f"{cluster}/{quote(address.replace(':', '-'), safe='')}")


def read_saved_map(directory: Directory) -> ClusterMap | None:
    """Return the cluster map that is saved in ``directory``, or None if it is missing or damaged.

    Raises:
        StorageFailed: The directory cannot be read.
        UnsupportedFormat: A newer release has written the copy.
    """
    if (content := directory.read(FILE, MAX_BYTES)) is None:
        return None
    try:
        return read_map(FORMAT.decode(content, f"{directory.location}/{FILE}")["map"])
    except (ValueError, KeyError, TypeError, RecursionError, InvalidDocument) as error:
        log.debug("%s/%s is damaged: %s", directory.location, FILE, error)
    return None


def write_saved_map(directory: Directory, cluster_map: ClusterMap) -> None:
    """Save a cluster map in ``directory``, replacing the previous one, or raise `StorageFailed`."""
    directory.write(FILE, FORMAT.encode({"map": cluster_map.dump()}))


async def keep_map_saved(
    view: MapView, write: Callable[[ClusterMap], Awaitable[None]], identity: str | None = None
) -> None:
    """Keep a saved copy of the cluster map up to date, so that a restarted cluster can read it.

    Run this as a background task. Until it is canceled, it calls ``write`` whenever a table is created,
    dropped or moved.

    Args:
        view: The cluster map.
        write: Saves a map. It is called again if it raises `ParamserverError`.
        identity: If set, only maps that have all tables of the storage with this ID are saved.
    """
    cluster_map = view.map
    saved = None
    failing = False
    while True:
        await view.changes.until(lambda: view.map is not cluster_map, POLL_INTERVAL)  # noqa: B023
        cluster_map = view.map
        # What `last_change` depends on, which is too slow to call for each table after each change.
        state = (
            {name: (e.timeline, e.chain_version) for name, e in cluster_map.tables.items()},
            {name: run.chain_version for name, run in cluster_map.runs.items() if run.tables},
        )
        is_settled = cluster_map.founded and not cluster_map.recovering
        if state == saved or not is_settled or identity not in (None, cluster_map.restored):
            continue
        try:
            await write(cluster_map)
            saved = state
            failing = False
        except ParamserverError as error:
            level = logging.DEBUG if failing else logging.WARNING
            failing = True
            log.log(level, "cannot save the cluster's ID and map for a restart: %s", error)
