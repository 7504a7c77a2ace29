"""Raises the file descriptor limit, since every connection uses a descriptor."""

from __future__ import annotations

import contextlib
import resource

MIN_OPEN_FILES = 4096
"""Enough file descriptors for a peer's inbound connections, outbound connections and files."""


def raise_open_file_limit() -> None:
    """Raise the soft ``RLIMIT_NOFILE`` to `MIN_OPEN_FILES`, or to the hard limit if that is lower."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    target = MIN_OPEN_FILES if hard == resource.RLIM_INFINITY else min(MIN_OPEN_FILES, hard)
    if soft != resource.RLIM_INFINITY and soft < target:
        with contextlib.suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (target, hard))
