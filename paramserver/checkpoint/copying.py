"""Copies the files of a checkpoint into another log's directory. All calls block.

Every copy of a checkpoint passes through `copy_checkpoint_files`, whether it goes to a standby, to a
peer, to the user's machine or to an object store. Files from another machine are first collected in a
local *staging folder*, under their keys. Nothing in that folder is trusted.
"""

from __future__ import annotations

from collections.abc import Container
from pathlib import Path

from blake3 import blake3

from paramserver.checkpoint.log import READ_BYTES
from paramserver.checkpoint.manifest import FileDigest, Manifest
from paramserver.checkpoint.storage.directory import Content, Directory, OnProgress
from paramserver.errors import BadCheckpoint, storage_error


def digest_of(path: Path) -> FileDigest:
    """Return the size and the BLAKE3 hash of a local file, as a manifest lists them."""
    hasher = blake3()
    size = 0
    with path.open("rb") as file:
        while piece := file.read(READ_BYTES):
            hasher.update(piece)
            size += len(piece)
    return FileDigest(size, hasher.hexdigest())


def stage_range(path: Path, offset: int, content: Content) -> None:
    """Write a range of a file in a staging folder, or raise `StorageFailed`."""
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
        with path.open("r+b") as file:
            file.seek(offset)
            file.write(content)
    except OSError as error:
        raise storage_error(f"cannot write {path}: {error.strerror}", error) from None


def copy_checkpoint_files(
    manifest: Manifest,
    source: Path,
    target: Directory,
    on_progress: OnProgress,
    *,
    folder: str | None = None,
    optional: Container[str] = (),
) -> set[str]:
    """Verify and copy the files of a checkpoint that ``target`` lacks, as hard links where possible.

    A file gets its key only once it is verified and whole, so an interrupted copy can be continued.

    Args:
        manifest: The checkpoint.
        source: The local folder with its files. The folders of its chain must be beside it.
        target: The directory of the log in which the caller then commits the checkpoint.
        on_progress: Receives the number of bytes that were copied since its last call.
        folder: The folder in ``target`` for all the files. By default, they keep their keys.
        optional: The names of the files that may be left out.

    Returns:
        The names of the optional files that are missing or corrupt.

    Raises:
        BadCheckpoint: Another file is missing or corrupt.
    """
    present = target.list(folder or "")
    folders = manifest.folders
    left_out = set()
    for name, digest in manifest.files.items():
        key = f"{folder or folders[name]}/{name}"
        if present.get(key) == digest.size:
            continue
        is_own = folders[name] == manifest.folder
        path = (source if is_own else source.with_name(folders[name])) / name
        if not digest.size:  # no range of it has arrived
            target.write(key)
        elif path.is_file() and digest_of(path) == digest:
            target.write_file(key, path, on_progress)
        elif name in optional:
            left_out.add(name)
        else:
            raise BadCheckpoint(f"{path} is damaged or missing")
    return left_out
