"""The limits of a peer's process: the memory that a shard offers, and the number of open files."""

from __future__ import annotations

import contextlib
import resource

from paramserver.errors import NotReady
from paramserver.operating_system import memory_limit

SHARD_MEMORY_FRACTION = 0.8
"""The share of the process's memory that a shard offers by default.

The rest is left for connections, snapshots and a worker.
"""


def default_shard_memory() -> int:
    """Return the default ``cluster.shard_memory`` in bytes."""
    return int(SHARD_MEMORY_FRACTION * memory_limit())


AMPLE_OPEN_FILES = 8192
"""Enough file descriptors for a peer's inbound connections, outbound connections and files."""
MIN_OPEN_FILES = 128
"""The fewest file descriptors that a peer needs."""
OPEN_FILES_PER_PEER = 22
"""The file descriptors that a peer needs for each peer on its machine.

Two such peers share several connections, and the shared memory of each connection.
"""


def raise_open_file_limit(peers: int = 1) -> None:
    """Raise the soft ``RLIMIT_NOFILE`` to `AMPLE_OPEN_FILES`, or to the hard limit if that is lower.

    Args:
        peers: The number of peers that this process starts on its machine. They inherit the limit.

    Raises:
        NotReady: The hard limit is too low.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    needed = max(MIN_OPEN_FILES, OPEN_FILES_PER_PEER * peers)
    ample = max(AMPLE_OPEN_FILES, needed)
    target = ample if hard == resource.RLIM_INFINITY else min(ample, hard)
    if target < needed:
        raise NotReady(
            f"the limit of open files is {hard}, and each peer needs at least {needed}: raise "
            f"it to {ample} with `ulimit -n`, or with LimitNOFILE in a systemd unit"
        )
    if soft != resource.RLIM_INFINITY and soft < target:
        with contextlib.suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (target, hard))
