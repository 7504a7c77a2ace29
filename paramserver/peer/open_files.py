"""The number of files that a peer may have open: each connection takes one."""

from __future__ import annotations

import contextlib
import resource

MIN_OPEN_FILES = 4096
"""Enough for as many connections as a peer accepts, those that it makes, and its files."""


def raise_open_file_limit() -> None:
    """Raise this process's own limit of open files to `MIN_OPEN_FILES`, or as far as the system allows."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    target = MIN_OPEN_FILES if hard == resource.RLIM_INFINITY else min(MIN_OPEN_FILES, hard)
    if soft != resource.RLIM_INFINITY and soft < target:
        with contextlib.suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (target, hard))
