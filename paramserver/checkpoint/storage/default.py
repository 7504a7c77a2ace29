"""The storage of a cluster on loopback that has no ``cluster.storage``: a private folder of its user.

The peer that hosts the coordinator chooses the folder by its address, and names it in its member entry.
The shards that join it use the same one. It holds only tables: a detached run would leave a copy of its
data there, which its user has not asked for.
"""

from __future__ import annotations

import contextlib
import fcntl
import logging
import os
from collections.abc import Iterator
from pathlib import Path

from paramserver.checkpoint.storage.identity import NO_STORAGE, init_storage
from paramserver.config import ClusterConfig, is_loopback
from paramserver.errors import AddressInUse, StorageFailed
from paramserver_kernels.device.cache import preferred_directory, user_directory
from paramserver_kernels.errors import NoWritableDirectory

log = logging.getLogger(__name__)

FOLDER = "storage"


@contextlib.contextmanager
def default_storage(cluster: ClusterConfig) -> Iterator[str | None]:
    """Initialize and lock the default storage of an embedded coordinator, and yield its root.

    The result is None if ``cluster.storage`` is set, or if the cluster may span several machines. It is
    also None for port 0, where a restart has another address.

    Raises:
        AddressInUse: Another peer with this cluster name and address uses the folder.
        StorageFailed: The folder exists, but cannot be used.
    """
    is_local = is_loopback(cluster.host) and is_loopback(cluster.advertise_host or cluster.host)
    wanted = cluster.storage is None and is_local and cluster.port
    if not wanted or (root := _find_root(cluster)) is None:
        yield None
        return
    with contextlib.ExitStack() as stack:
        try:
            root.mkdir(mode=0o700, exist_ok=True)
            root.chmod(0o700)
            # The port alone excludes no peer of another machine or container that shares the home.
            lock = stack.enter_context((root / f".{cluster.name}.lock").open("a"))
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise AddressInUse(
                f"port {cluster.port} of {cluster.host} is in use by another peer, which keeps its "
                f"tables in {root}: choose another cluster.port, or stop that peer"
            ) from None
        except OSError as error:
            raise StorageFailed(
                f"cannot keep the tables in {root}: {error.strerror}: make it writable, or set "
                f"cluster.storage={NO_STORAGE} to start without its tables"
            ) from error
        init_storage(root)
        yield str(root)


def _find_root(cluster: ClusterConfig) -> Path | None:
    """Return the path of the default storage, or None if this user can write nowhere."""
    host = "127.0.0.1" if cluster.host == "localhost" else cluster.host
    name = f"{host.replace(':', '_')}-{cluster.port}"
    # A home that has become full or read-only must not make the cluster start empty somewhere else.
    preferred = preferred_directory("state", FOLDER)
    if preferred is not None and os.path.exists(preferred / name):
        return preferred / name
    try:
        return user_directory("state", FOLDER) / name
    except NoWritableDirectory as error:
        log.warning("the tables will not survive a restart: %s", error)
        return None
