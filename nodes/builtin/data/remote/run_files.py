"""Reads individual files of a run, such as its model, from an object store."""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from blake3 import blake3

from nodes.builtin.data.blocks.cache import Cache
from nodes.builtin.data.remote.mirror import Mirror
from nodes.run import show_transfer
from paramserver.checkpoint import CHECKPOINTS_DIR, Bucket, ObjectUrl, download, read_index, run_url
from paramserver.errors import UserError


@contextlib.contextmanager
def local_run_file(url: ObjectUrl) -> Iterator[Path]:
    """Yield a verified copy of a file of a run or of a checkpoint, or a copy of any other object.

    Raises:
        UserError: It is missing or corrupt, or access is denied.
        NotReady: The store is unreachable, or the disk is full.
    """
    bucket, folder = Bucket(url.bucket), url.parent
    if run_url(folder) != folder:
        with Cache.default().scratch() as scratch:
            with show_transfer(f"downloading {url}") as on_progress:
                download(bucket, folder, scratch, on_progress, only=url.name)
            yield scratch / url.name
        return
    index, advice = None, ""
    with contextlib.suppress(UserError):  # a policy may allow reading only the model
        index = read_index(bucket, folder)
    if index is not None and index.checkpoints:
        advice = f": use the checkpoint {folder / CHECKPOINTS_DIR / index.checkpoints[0]}"
    if bucket.head(url.key) is None:
        raise UserError(f"{url}: no such object{advice}")
    with Mirror(url).open() as path:
        if index is not None and url.name in index.files and _hash(path) != index.files[url.name]:
            raise UserError(f"{url} is corrupt, or its upload has not finished{advice}")
        yield path


def _hash(path: Path) -> str:
    algorithm: Any = blake3
    with path.open("rb") as file:
        return str(hashlib.file_digest(file, algorithm).hexdigest())
