"""Reads individual files of a run, such as its model, from an object store."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

from nodes.builtin.data.remote.mirror import Mirror
from nodes.errors import NoSuchObject
from paramserver.checkpoint import Bucket, ObjectUrl


@contextlib.contextmanager
def local_run_file(url: ObjectUrl) -> Iterator[Path]:
    """Yield a local copy of an object.

    Raises:
        NoSuchObject: The object is missing.
        UserError: Access is denied.
        NotReady: The store is unreachable, or the disk is full.
    """
    if Bucket(url.bucket).head(url.key) is None:
        raise NoSuchObject(f"{url}: no such object")
    with Mirror(url).open() as path:
        yield path
