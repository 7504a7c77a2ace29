"""How much memory a shard offers for slices."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

SHARD_MEMORY_FRACTION = 0.8
"""The default share of the process's memory; the rest is for connections, snapshots and a worker."""
CGROUP_LIMITS = (
    Path("/sys/fs/cgroup/memory.max"),
    Path("/sys/fs/cgroup/memory/memory.limit_in_bytes"),
)
"""A container's memory limit with cgroup v2 and v1."""


def default_shard_memory() -> int:
    """Return the default ``cluster.shard_memory`` in bytes."""
    limits = [os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")]
    for path in CGROUP_LIMITS:
        with contextlib.suppress(OSError, ValueError):  # absent, or "max"
            limits.append(int(path.read_text()))
    return int(SHARD_MEMORY_FRACTION * min(limits))
