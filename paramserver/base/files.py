"""Files that a person named are read only if they end; files are written whole or not at all."""

from __future__ import annotations

import contextlib
import errno
import os
import stat
from io import BufferedReader, BytesIO
from pathlib import Path

from paramserver.errors import NotReady

_KINDS = {
    stat.S_IFIFO: "a pipe",
    stat.S_IFSOCK: "a socket",
    stat.S_IFCHR: "a device",
    stat.S_IFBLK: "a device",
}


def regular_file_size(path: Path) -> int:
    """Return the bytes of a regular file.

    Raises:
        OSError: it is missing, a folder, a pipe, a socket or a device. The last three may keep their
            reader waiting, or never end.
    """
    found = path.stat()
    kind = stat.S_IFMT(found.st_mode)
    if kind == stat.S_IFDIR:
        raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), str(path))
    if kind != stat.S_IFREG:
        raise OSError(errno.EINVAL, f"it is {_KINDS.get(kind, 'no file')}, not a file", str(path))
    return found.st_size


def open_file(path: Path) -> BufferedReader | BytesIO:
    """Open a regular file to read its bytes.

    Raises:
        OSError: as `regular_file_size`, or it is one of the system's own: those in /proc say that they have no
            bytes, and may never end.
    """
    if regular_file_size(path):
        return path.open("rb")
    descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
    try:
        if os.read(descriptor, 1):
            raise OSError(errno.EINVAL, "it is the system's own, and may never end", str(path))
    finally:
        os.close(descriptor)
    return BytesIO()


def write_atomic(path: Path, data: bytes) -> None:
    """Write ``data`` to the file ``path``, which is afterwards whole or unchanged.

    Raises:
        NotReady: the disk is full, or the folder is not writable.
    """
    part = path.with_name(path.name + ".part")
    try:
        with part.open("wb") as file:
            file.write(data)
            file.flush()
            os.fsync(file.fileno())
        part.replace(path)
    except OSError as error:
        with contextlib.suppress(OSError):
            part.unlink()
        raise NotReady(f"cannot write {path}: {error.strerror}: free some space there") from error
