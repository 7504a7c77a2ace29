"""Per-user cache and state directories, for compiled kernels, locks and device probe results.

They follow the XDG specification (https://specifications.freedesktop.org/basedir-spec/). A container
or service may have no writable home directory, and some network file systems do not support locks.
The fallback is a private per-user directory under TMPDIR.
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

ORIGINAL_CACHE_VARIABLE = "XDG_CACHE_HOME_ORIGINAL"
"""Environment variable that saves XDG_CACHE_HOME before `kernel_cache_directory` overrides it."""

_HOME_SUBDIRECTORIES: dict[Kind, str] = {"cache": ".cache", "state": ".local/state"}
_HINT = "set XDG_CACHE_HOME or TMPDIR to a writable directory"


def kernel_cache_directory() -> Path:
    """Create and return the directory for compiled kernels and their locks.

    pyopencl (through pytools) fails if it cannot write to XDG_CACHE_HOME, so when the fallback is used
    this function points that variable at the fallback directory, for this process and its children.

    Raises:
        NoWritableDirectory: Neither the user's cache nor the fallback is writable.
    """
    preferred = preferred_directory("cache", "kernels")
    name = "cache/paramserver/kernels"
    directory = writable_directory(preferred, name)
    if _write_error(directory.parents[1] / "pytools"):
        directory = writable_directory(None, name)
    base = str(directory.parents[1])
    configured = os.environ.get("XDG_CACHE_HOME")
    if (configured or directory != preferred) and configured != base:
        os.environ.setdefault(ORIGINAL_CACHE_VARIABLE, configured or "")
        os.environ["XDG_CACHE_HOME"] = base
    return directory


def user_directory(kind: Kind, name: str) -> Path:
    """Create and return a per-user directory, falling back to TMPDIR if the home is not writable.

    Args:
        kind: The XDG base directory: "cache" or "state".
        name: The subdirectory of ``paramserver/``.

    Raises:
        NoWritableDirectory: Neither location is writable.
    """
    return writable_directory(preferred_directory(kind, name), f"{kind}/paramserver/{name}")


def preferred_directory(kind: Kind, name: str) -> Path | None:
    """Return the XDG path of a per-user directory without creating it.

    Empty or relative XDG variables are ignored. A home directory is ignored if it does not exist or
    is ``/``, which container runtimes assign to users without one.

    Args:
        kind: The XDG base directory: "cache" or "state".
        name: The subdirectory of ``paramserver/``.

    Returns:
        The path, or None if the user has no home directory.
    """
    variable = f"XDG_{kind.upper()}_HOME"
    if kind == "cache" and ORIGINAL_CACHE_VARIABLE in os.environ:
        variable = ORIGINAL_CACHE_VARIABLE
    configured = Path(os.environ.get(variable, ""))
    if configured.is_absolute():
        return configured / "paramserver" / name
    try:
        home = Path.home()
    except RuntimeError:  # no HOME and no passwd entry
        return None
    if not home.is_absolute() or home == home.parent or not os.path.isdir(home):
        return None
    return home / _HOME_SUBDIRECTORIES[kind] / "paramserver" / name


def writable_directory(preferred: Path | None, fallback: str) -> Path:
    """Return `preferred` if it supports writes and locks, else `fallback` in the private directory.

    The private directory is ``paramserver-UID`` under TMPDIR or /tmp, with mode 0700. Code is loaded
    from it, so it is rejected if another user owns it or can write to it.

    Raises:
        NoWritableDirectory: Neither is usable; the message names the directory and suggests a fix.
    """
    private = temp_directory() / f"paramserver-{os.geteuid()}"
    if (
        preferred is not None
        and not preferred.is_relative_to(private)
        and not _write_error(preferred)
    ):
        return preferred
    _make_private(private)
    directory = private / fallback
    if error := _write_error(directory):
        raise NoWritableDirectory(f"{directory} is not writable ({error}): {_HINT}")
    return directory


def write_atomic(path: Path, data: bytes) -> None:
    """Replace a file atomically, so that other processes never read a partly written file.

    Raises:
        OSError: The file cannot be written.
    """
    with tempfile.NamedTemporaryFile(dir=path.parent, delete=False) as file:
        try:
            file.write(data)
            file.close()
            os.replace(file.name, path)
        except BaseException:
            os.unlink(file.name)
            raise


def temp_directory() -> Path:
    """Return the directory that TMPDIR names, or /tmp if it is unset or relative.

    Unlike `tempfile`, this function never falls back to the working directory.
    """
    configured = Path(os.environ.get("TMPDIR", ""))
    return configured if configured.is_absolute() else Path("/tmp")


def _write_error(directory: Path) -> str:
    """Return why a directory cannot be written to and locked, or "" if it can.

    The function creates the directory and locks a temporary file in it. Checking permissions is not
    enough, because root ignores them and the mount may be read-only.
    """
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        with tempfile.TemporaryFile(dir=directory) as file:
            fcntl.flock(file.fileno(), fcntl.LOCK_EX | fcntl.LOCK_NB)
            return ""
    except OSError as error:
        return error.strerror or type(error).__name__


def _make_private(directory: Path) -> None:
    """Create a directory with mode 0700. Several processes may do so at the same time.

    Raises:
        NoWritableDirectory: It cannot be created, or it exists and is not private to this user.
    """
    try:
        with contextlib.suppress(FileExistsError):
            directory.mkdir(mode=0o700)
        status = directory.lstat()
        if not stat.S_ISDIR(status.st_mode):
            reason = "it is not a directory"
        elif status.st_uid != os.geteuid():
            reason = f"it belongs to user {status.st_uid}"
        elif status.st_mode & 0o022:
            reason = "other users can write to it"
        else:
            if status.st_mode & 0o777 != 0o700:
                directory.chmod(0o700)
            _lock_until_exit(directory, status.st_ino)
            return
    except OSError as error:
        reason = error.strerror or type(error).__name__
        raise NoWritableDirectory(f"cannot create {directory} ({reason}): {_HINT}") from None
    raise NoWritableDirectory(
        f"{directory} is not a private directory ({reason}): remove it, or {_HINT}"
    )


@functools.cache
def _lock_until_exit(directory: Path, _inode: int) -> None:
    """Lock a directory for the life of this process, so that systemd-tmpfiles does not clean it.

    systemd-tmpfiles deletes files unused for days, which breaks PoCL's builds, but skips locked
    directories (tmpfiles.d(5)). `_inode` is part of the key of `functools.cache`, so a directory that
    was deleted and recreated is locked again.
    """
    with contextlib.suppress(OSError):  # the file system does not support locks
        fcntl.flock(os.open(directory, os.O_RDONLY), fcntl.LOCK_SH | fcntl.LOCK_NB)
