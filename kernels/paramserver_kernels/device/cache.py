"""The folders of a user's files: kernels, locks, findings about devices.

They follow the XDG specification (https://specifications.freedesktop.org/basedir-spec/). A container or
a service may have no home, or none that can be written, and some network disks have no locks. Then they
lie in a private folder of the user, below the temporary folder.
"""

import contextlib
import fcntl
import functools
import os
import stat
import tempfile
from pathlib import Path
from typing import Literal

from paramserver_kernels.errors import NoWritableDirectory

Kind = Literal["cache", "state"]

GIVEN = "XDG_CACHE_HOME_GIVEN"
"""The variable that keeps the user's own XDG_CACHE_HOME, once `kernel_cache_directory` has set another."""

_BELOW_HOME: dict[Kind, str] = {"cache": ".cache", "state": ".local/state"}
_REMEDY = "set XDG_CACHE_HOME or TMPDIR to a folder that you may write to"


def kernel_cache_directory() -> Path:
    """Return the folder for kernels and locks, in the user's cache or else in the private folder.

    pyopencl keeps a file in the user's cache (by pytools) and fails if it cannot. So this sets
    XDG_CACHE_HOME for this process and its children if another cache is used.

    Raises:
        NoWritableDirectory: see `writable_folder`.
    """
    wanted, name = preferred_directory("cache", "kernels"), "cache/paramserver/kernels"
    folder = writable_folder(wanted, name)
    if _trouble(folder.parents[1] / "pytools"):
        folder = writable_folder(None, name)
    base, given = str(folder.parents[1]), os.environ.get("XDG_CACHE_HOME")
    if (given or folder != wanted) and given != base:
        os.environ.setdefault(GIVEN, given or "")
        os.environ["XDG_CACHE_HOME"] = base
    return folder


def user_directory(kind: Kind, name: str) -> Path:
    """Make and return our folder ``name`` among the user's files of a kind.

    Raises:
        NoWritableDirectory: see `writable_folder`.
    """
    return writable_folder(preferred_directory(kind, name), f"{kind}/paramserver/{name}")


def preferred_directory(kind: Kind, name: str) -> Path | None:
    """Return the path of our folder ``name``, or None if this user has no home.

    A variable that is empty or relative counts as unset. ``/`` is no home: container runtimes give it
    to users without one. A home that does not exist counts as none, because it is not ours to make.
    """
    variable = f"XDG_{kind.upper()}_HOME"
    if kind == "cache" and GIVEN in os.environ:
        variable = GIVEN
    given = Path(os.environ.get(variable, ""))
    if given.is_absolute():
        return given / "paramserver" / name
    try:
        home = Path.home()
    except RuntimeError:  # neither HOME nor an entry among the system's users
        return None
    if not home.is_absolute() or home == home.parent or not os.path.isdir(home):
        return None
    return home / _BELOW_HOME[kind] / "paramserver" / name


def writable_folder(wanted: Path | None, otherwise: str) -> Path:
    """Return ``wanted`` if it takes files and locks, else ``otherwise`` in the private folder.

    The private folder is ``paramserver-UID`` below TMPDIR or /tmp, with mode 0700. It is refused if
    another user made it or may write to it, because code is loaded from it.

    Raises:
        NoWritableDirectory: neither can be written; the text names the folder and says what to do.
    """
    private = temporary_folder() / f"paramserver-{os.geteuid()}"
    if wanted is not None and not wanted.is_relative_to(private) and not _trouble(wanted):
        return wanted
    _make_private(private)
    folder = private / otherwise
    if trouble := _trouble(folder):
        raise NoWritableDirectory(f"{folder} cannot be written ({trouble}): {_REMEDY}")
    return folder


def write_whole(path: Path, data: bytes) -> None:
    """Write a file in one step, because other processes may read or write it. Raises OSError."""
    with tempfile.NamedTemporaryFile(dir=path.parent, delete=False) as file:
        try:
            file.write(data)
            file.close()
            os.replace(file.name, path)
        except BaseException:
            os.unlink(file.name)
            raise


def temporary_folder() -> Path:
    """Return TMPDIR if it is set, else /tmp; `tempfile` would also try the current folder."""
    given = Path(os.environ.get("TMPDIR", ""))
    return given if given.is_absolute() else Path("/tmp")


def _trouble(folder: Path) -> str:
    """Make a folder, and write and lock a temporary file in it; return the obstacle, or "".

    Permissions are not enough: they do not bind root, and a disk may be mounted read-only.
    """
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        with tempfile.TemporaryFile(dir=folder) as file:
            fcntl.flock(file.fileno(), fcntl.LOCK_EX | fcntl.LOCK_NB)
            return ""
    except OSError as error:
        return error.strerror or type(error).__name__


def _make_private(folder: Path) -> None:
    """Make a folder that only this user can enter; processes may do so at the same time.

    Raises:
        NoWritableDirectory: it cannot be made, or exists and is not private to this user.
    """
    try:
        with contextlib.suppress(FileExistsError):
            folder.mkdir(mode=0o700)
        found = folder.lstat()
        if not stat.S_ISDIR(found.st_mode):
            why = "it is no folder"
        elif found.st_uid != os.geteuid():
            why = f"it belongs to user {found.st_uid}"
        elif found.st_mode & 0o022:
            why = "others may write to it"
        else:
            if found.st_mode & 0o777 != 0o700:
                folder.chmod(0o700)
            _hold(folder, found.st_ino)
            return
    except OSError as error:
        why = error.strerror or type(error).__name__
        raise NoWritableDirectory(f"{folder} cannot be made ({why}): {_REMEDY}") from None
    raise NoWritableDirectory(
        f"{folder} is not a folder of your own ({why}): remove it, or {_REMEDY}"
    )


@functools.cache
def _hold(folder: Path, _inode: int) -> None:
    """Lock a folder until this process ends, so that systemd-tmpfiles removes nothing from it.

    Temporary folders are swept of files that lay unused for days, and PoCL cannot build without its
    own. A locked folder is passed over (tmpfiles.d(5)). One that was made anew has another inode.
    """
    with contextlib.suppress(OSError):  # no locks on this disk
        fcntl.flock(os.open(folder, os.O_RDONLY), fcntl.LOCK_SH | fcntl.LOCK_NB)
