"""Brings the main worker's files into the working copies of the other hosts.

At a barrier, the main worker uploads its output files to the driver, which *shares* those that the
script has closed. One worker of each host then downloads them.

A newcomer gets the files of the last barrier.
"""

from __future__ import annotations

import asyncio
import contextlib
import os

from nodes.frameworks.project.client import ProjectClient
from nodes.frameworks.project.copy import WorkingCopy
from nodes.frameworks.project.manifest import FileChanges, blob_sizes
from nodes.frameworks.project.store import BlobStore
from paramserver.base import write_atomic
from paramserver.errors import BlobUnavailable, TryAgain

MAX_TRIES = 5


async def fetch_shared_files(
    copy: WorkingCopy, client: ProjectClient, patience: float, *, at_barrier: bool
) -> None:
    """Update a working copy with the shared files, unless the main worker writes in that copy.

    Args:
        copy: The working copy.
        client: Connects to the driver.
        patience: The seconds for which another worker of this host may make no progress.
        at_barrier: True if the driver is to share all closed files that it has by now.

    Raises:
        ParamserverError: The files cannot be fetched or stored.
    """
    with copy.cache.writing():
        async with copy.updating(patience):
            for _ in range(MAX_TRIES):
                with contextlib.suppress(BlobUnavailable):  # a later barrier has replaced a file
                    await _fetch(copy, client, at_barrier)
                    return
    raise TryAgain("the main worker's files change faster than this worker can fetch them")


async def _fetch(copy: WorkingCopy, client: ProjectClient, at_barrier: bool) -> None:
    listing = await client.list_shared(at_barrier=at_barrier)
    if not listing.size or (listing.term and copy.outputs_folder(listing.term).exists()):
        return
    shared = await asyncio.to_thread(FileChanges.decode, await client.read_list(listing))
    # Each version is applied once, so that a later barrier does not undo this host's own writes.
    known = await asyncio.to_thread(_read_record, copy)
    if shared == known:
        return
    new = dict(item for item in shared.files.items() if item not in known.files.items())
    stale = await asyncio.to_thread(copy.find_stale, new)
    store = BlobStore(copy.folder / "incoming", copy.note_progress)
    store.directory.mkdir(exist_ok=True)
    missing = await asyncio.to_thread(store.missing, blob_sizes(stale.values()))
    await client.download(missing, store.add)

    def apply() -> None:
        copy.restore(stale, shared.directories, store)
        for directory in sorted({*known.directories} - {*shared.directories}, reverse=True):
            with contextlib.suppress(OSError):  # it has files of this host
                os.rmdir(copy.locate(directory))
        skipped = copy.open_files() & new.keys()
        applied = {path: one for path, one in shared.files.items() if path not in skipped}
        write_atomic(copy.shared_record, shared.model_copy(update={"files": applied}).encode())
        store.keep_only(())

    await asyncio.to_thread(apply)


def _read_record(copy: WorkingCopy) -> FileChanges:
    if not copy.shared_record.exists():
        return FileChanges(files={})
    return FileChanges.decode(copy.shared_record.read_bytes())
