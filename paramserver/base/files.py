"""File I/O that cannot hang on special files, atomic writes, file modes, and content hashes."""

from __future__ import annotations

import contextlib
import errno
import os
import stat
from collections.abc import Iterator
from functools import partial
from io import BufferedReader, BufferedWriter, BytesIO
from pathlib import Path

from blake3 import blake3

from paramserver.errors import storage_error
from paramserver.operating_system import sync_to_disk

PRIVATE = 0o600
"""The mode of a new file that may hold a user's data, or a script's arguments or output."""
_SPECIAL_FILES = {
    stat.S_IFIFO: "a pipe",
    stat.S_IFSOCK: "a socket",
    stat.S_IFCHR: "a device",
    stat.S_IFBLK: "a device",
}


def content_hash(content: bytes | bytearray | memoryview) -> str:
    """Return the BLAKE3 hash of ``content`` in hexadecimal, as ``b3sum`` prints it."""
    return blake3(content).hexdigest()


def regular_file_size(path: Path) -> int:
    """Return the size of a regular file in bytes.

    Raises:
        OSError: The path is missing, or is a directory, pipe, socket or device. Reading one of the
            last three could block or never reach EOF.
    """
    status = path.stat()
    kind = stat.S_IFMT(status.st_mode)
    if kind == stat.S_IFDIR:
        raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), str(path))
    if kind != stat.S_IFREG:
        raise OSError(
            errno.EINVAL,
            f"it is {_SPECIAL_FILES.get(kind, 'a special file')}, not a file",
            str(path),
        )
    return status.st_size


def open_file(path: Path) -> BufferedReader | BytesIO:
    """Open a regular file for binary reading.

    Raises:
        OSError: The path is not a regular file (see `regular_file_size`), or it is a pseudo-file such
            as those in /proc, which report size 0 and may never reach EOF.
    """
    if regular_file_size(path):
        return path.open("rb")
    descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
    try:
        if os.read(descriptor, 1):
            raise OSError(errno.EINVAL, "it is a pseudo-file that may never end", str(path))
    finally:
        os.close(descriptor)
    return BytesIO()


def private_opener(path: str, flags: int) -> int:
    """Open a file, which is `PRIVATE` if it is new. Pass this function to ``open`` as ``opener``."""
    return os.open(path, flags, PRIVATE)


def writers_mode(directory: Path) -> int:
    """Return the mode for a folder in a shared ``directory``: only those who may write there get in.

    A team's processes may run as several users, and each of them needs the right to write. That right
    means nothing in a public directory such as /tmp.
    """
    mode = directory.stat().st_mode
    if mode & stat.S_IWOTH:
        return 0o700 if mode & stat.S_ISVTX else 0o777
    return 0o770 if mode & stat.S_IWGRP else 0o700


def keep_access(new: int | Path, replaced: str | Path) -> None:
    """Give a ``new`` file or folder the mode and the group of the one that it replaces, if any."""
    with contextlib.suppress(OSError):  # some file systems have no modes
        old = os.stat(replaced)
        mode = old.st_mode & (0o7777 if stat.S_ISDIR(old.st_mode) else 0o666)
        try:
            if os.stat(new).st_gid != old.st_gid:
                os.chown(new, -1, old.st_gid)
        except OSError:  # the group's rights must not pass to another group
            mode &= ~stat.S_IRWXG | (mode & stat.S_IRWXO) << 3
        os.chmod(new, mode)


def write_atomic(path: Path, data: bytes, *, mode: int = 0o666) -> None:
    """Write ``data`` to ``path`` like `open_atomic`: on failure the file is unchanged.

    Raises:
        NotReady: The disk is full, or the directory is not writable.
    """
    with open_atomic(path, mode=mode) as file:
        file.write(data)


@contextlib.contextmanager
def open_atomic(
    path: Path, *, mode: int = 0o666, concurrent: bool = False, durable: bool = True
) -> Iterator[BufferedWriter]:
    """Open a file that replaces ``path`` at the end of the block, unless the block raises.

    A file that is replaced keeps its mode. A new one gets ``mode``, less the umask.

    Set ``concurrent`` if several writers may write ``path`` at once. Each then gets a temporary file
    with a hidden, random name, so that they cannot mix their data. The drawback is that a killed
    writer's temporary file stays behind, because the next writer does not reuse its name.

    Unless the file must be ``durable``, the call does not wait for the disk. Other processes then still
    see the whole file or none, but a loss of power may damage it.

    Raises:
        StorageFailed: The disk is full, or the directory is not writable.
    """
    name = f".{path.name}.{os.urandom(8).hex()}" if concurrent else path.name
    part = path.with_name(f"{name}.part")
    try:
        part.unlink(missing_ok=True)  # a killed writer's file may have another mode
        # Whoever has opened the file before `keep_access` could read all that follows.
        first_mode = PRIVATE if path.exists() else mode
        with open(part, "wb", opener=partial(os.open, mode=first_mode)) as file:
            keep_access(file.fileno(), path)
            yield file
            file.flush()
            if durable:
                sync_to_disk(file.fileno())
        part.replace(path)
    except BaseException as error:
        with contextlib.suppress(OSError):
            part.unlink()
        if not isinstance(error, OSError):
            raise
        text = f"cannot write {path}: {error.strerror}: free some disk space"
        raise storage_error(text, error) from error


def pipe_with(content: bytes) -> BufferedReader:
    """Return the read end of a pipe that holds ``content``, so that a secret never reaches a disk.

    Raises:
        OSError: The content exceeds the capacity of a pipe, which is usually 64 KiB.
    """
    read, write = os.pipe()
    os.set_blocking(write, False)  # nobody reads yet, so a full pipe would block forever
    with open(write, "wb", buffering=0) as pipe:
        if pipe.write(content) != len(content):
            os.close(read)
            raise OSError(errno.EMSGSIZE, f"{len(content)} bytes do not fit into a pipe")
    return open(read, "rb")
