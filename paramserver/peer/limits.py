"""The limits of a peer's process: the memory that a shard offers, and the number of open files."""

from __future__ import annotations

import contextlib
import os
import resource
from pathlib import Path

SHARD_MEMORY_FRACTION = 0.8
"""The share of the process's memory that a shard offers by default.

The rest is left for connections, snapshots and a worker.
"""

CGROUP_LIMITS = (
    Path("/sys/fs/cgroup/memory.max"),
    Path("/sys/fs/cgroup/memory/memory.limit_in_bytes"),
)
"""The files that hold a container's memory limit in cgroup v2 and in cgroup v1."""


def default_shard_memory() -> int:
    """Return the default ``cluster.shard_memory`` in bytes."""
    limits = [os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")]
    for path in CGROUP_LIMITS:
        with contextlib.suppress(OSError, ValueError):  # absent, or "max"
            limits.append(int(path.read_text()))
    return int(SHARD_MEMORY_FRACTION * min(limits))


MIN_OPEN_FILES = 4096
"""Enough file descriptors for a peer's inbound connections, outbound connections and files."""


def raise_open_file_limit() -> None:
    """Raise the soft ``RLIMIT_NOFILE`` to `MIN_OPEN_FILES`, or to the hard limit if that is lower."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    target = MIN_OPEN_FILES if hard == resource.RLIM_INFINITY else min(MIN_OPEN_FILES, hard)
    if soft != resource.RLIM_INFINITY and soft < target:
        with contextlib.suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (target, hard))
