"""Per-user cache and state directories, with and without a home directory."""

import errno
import fcntl
import os
import pwd
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from paramserver_kernels.device import cache
from paramserver_kernels.device.cache import (
    ORIGINAL_CACHE_VARIABLE,
    kernel_cache_directory,
    preferred_directory,
    user_directory,
    writable_directory,
)
from paramserver_kernels.errors import DeviceError, NoWritableDirectory

UNCREATABLE = Path("/proc/nothing")
"""A path that not even root can create."""


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A writable home directory, with TMPDIR next to it."""
    home = tmp_path / "home"
    home.mkdir()
    (tmp_path / "tmp").mkdir()
    for name in ("XDG_CACHE_HOME", "XDG_STATE_HOME", ORIGINAL_CACHE_VARIABLE):
        monkeypatch.setenv(name, "")  # so that monkeypatch restores it afterwards
        monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.setenv("TMPDIR", str(tmp_path / "tmp"))
    return home


@pytest.fixture
def private(home: Path) -> Path:
    """The path of the private fallback directory, which does not exist yet."""
    return home.parent / "tmp" / f"paramserver-{os.geteuid()}"


def mode(path: Path) -> int:
    return path.lstat().st_mode & 0o777


def no_entry(_user: int) -> pwd.struct_passwd:
    raise KeyError("no such user")


# Preferred locations


def test_directories_follow_xdg_specification(
    home: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert preferred_directory("cache", "kernels") == home / ".cache/paramserver/kernels"
    assert preferred_directory("state", "runs") == home / ".local/state/paramserver/runs"
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "else"))
    assert preferred_directory("cache", "mnist") == tmp_path / "else/paramserver/mnist"
    for ignored in ("", "relative", "./relative", "~/cache"):
        monkeypatch.setenv("XDG_CACHE_HOME", ignored)
        assert preferred_directory("cache", "kernels") == home / ".cache/paramserver/kernels"


@pytest.mark.parametrize("value", ["", "/", "//", "relative", "~", "/nowhere/at/all"])
def test_invalid_home_is_ignored(home: Path, value: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(home)
    Path("relative").mkdir()
    monkeypatch.setenv("HOME", value)
    assert preferred_directory("cache", "kernels") is None
    assert preferred_directory("state", "runs") is None


def test_user_without_passwd_entry_has_no_home(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("HOME")
    monkeypatch.setattr(pwd, "getpwuid", no_entry)
    assert preferred_directory("cache", "kernels") is None


# Writability and the fallback


def test_writable_directory_is_created(home: Path, private: Path) -> None:
    directory = writable_directory(home / "a" / "b", "x")
    assert directory == home / "a" / "b"
    assert mode(directory) == 0o700
    assert list(directory.iterdir()) == []
    assert not private.exists()


@pytest.mark.parametrize("preferred", [None, UNCREATABLE, Path("/proc/self"), Path("/dev/null/x")])
def test_unwritable_directory_falls_back_to_private(
    home: Path, private: Path, preferred: Path | None
) -> None:
    directory = writable_directory(preferred, "state/runs")
    assert directory == private / "state/runs"
    assert mode(private) == 0o700
    assert writable_directory(preferred, "state/runs") == directory


def test_read_only_home_falls_back_to_private(home: Path, private: Path) -> None:
    if os.geteuid() == 0:
        pytest.skip("root ignores permissions")
    home.chmod(0o500)
    assert writable_directory(home / "a", "a") == private / "a"
    home.chmod(0o700)


def test_file_system_without_locks_is_not_used(
    home: Path, private: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    real = fcntl.flock

    def flock(descriptor: int, how: int) -> None:
        if Path(f"/proc/self/fd/{descriptor}").readlink().is_relative_to(home):
            raise OSError(errno.ENOLCK, "No locks available")
        real(descriptor, how)

    monkeypatch.setattr(fcntl, "flock", flock)
    assert kernel_cache_directory() == private / "cache/paramserver/kernels"


def test_concurrent_creation_of_private_directory(home: Path, private: Path) -> None:
    with ThreadPoolExecutor(8) as pool:  # threads race on the file system like processes
        found = set(pool.map(lambda _: writable_directory(None, "cache/kernels"), range(64)))
    assert found == {private / "cache/kernels"}


def test_no_writable_directory_error_suggests_fix(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TMPDIR", str(UNCREATABLE))
    with pytest.raises(
        NoWritableDirectory, match=r"^cannot create /proc/nothing/paramserver-\d+ \(No such f.*"
    ):
        writable_directory(None, "x")
    with pytest.raises(DeviceError, match="XDG_CACHE_HOME or TMPDIR"):
        writable_directory(UNCREATABLE, "x")


def test_temp_directory_is_never_working_directory(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for value in ("", "relative", "."):
        monkeypatch.setenv("TMPDIR", value)
        assert cache.temp_directory() == Path("/tmp")


# Privacy of the fallback


def test_directory_of_another_user_is_rejected(
    home: Path, private: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ours = os.geteuid()
    monkeypatch.setattr(os, "geteuid", lambda: ours + 1)
    theirs = private.with_name(f"paramserver-{ours + 1}")
    theirs.mkdir(mode=0o700)
    with pytest.raises(NoWritableDirectory, match=f"belongs to user {ours}"):
        writable_directory(None, "x")
    assert list(theirs.iterdir()) == []
    monkeypatch.undo()


def test_symlink_or_file_is_rejected(home: Path, private: Path) -> None:
    (home / "directory").mkdir(mode=0o700)
    (home / "file").touch()
    for target in ("directory", "file", "nothing"):
        private.symlink_to(home / target)
        with pytest.raises(NoWritableDirectory, match="it is not a directory"):
            writable_directory(None, "x")
        private.unlink()
    private.touch()
    with pytest.raises(NoWritableDirectory, match="it is not a directory"):
        writable_directory(None, "x")
    assert list((home / "directory").iterdir()) == []


def test_shared_writable_directory_is_rejected_and_readable_is_restricted(
    home: Path, private: Path
) -> None:
    private.mkdir()
    for open_to in (0o777, 0o1777, 0o720):
        private.chmod(open_to)
        with pytest.raises(NoWritableDirectory, match="other users can write to it"):
            writable_directory(None, "x")
    private.chmod(0o755)
    writable_directory(None, "x")
    assert mode(private) == 0o700


def test_inherited_path_into_private_directory_is_checked(
    home: Path, private: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A child inherits this from its parent, which may outlive the temporary directory's contents.
    monkeypatch.setenv("XDG_CACHE_HOME", str(private / "cache"))
    assert user_directory("cache", "mnist") == private / "cache/paramserver/mnist"
    assert mode(private) == 0o700
    private.chmod(0o777)
    with pytest.raises(NoWritableDirectory):
        user_directory("cache", "mnist")


def test_private_directory_is_locked_against_tmpfiles_cleanup(home: Path, private: Path) -> None:
    for _ in range(2):  # also after it was removed and recreated
        writable_directory(None, "x")
        sweeper = os.open(private, os.O_RDONLY)
        with pytest.raises(BlockingIOError):
            fcntl.flock(sweeper, fcntl.LOCK_EX | fcntl.LOCK_NB)
        os.close(sweeper)
        shutil.rmtree(private)


# The kernel cache


def test_default_cache_leaves_environment_unchanged(home: Path) -> None:
    assert kernel_cache_directory() == home / ".cache/paramserver/kernels"
    assert "XDG_CACHE_HOME" not in os.environ


def test_missing_home_redirects_xdg_cache_home(
    home: Path, private: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", "/")
    for _ in range(2):
        assert kernel_cache_directory() == private / "cache/paramserver/kernels"
        assert os.environ["XDG_CACHE_HOME"] == str(private / "cache")


def test_relative_xdg_cache_home_is_replaced(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(home)
    monkeypatch.setenv("XDG_CACHE_HOME", "relative")
    assert kernel_cache_directory() == home / ".cache/paramserver/kernels"
    assert os.environ["XDG_CACHE_HOME"] == str(home / ".cache")
    assert not Path("relative").exists()


def test_cache_unusable_by_pyopencl_is_not_used(home: Path, private: Path) -> None:
    (home / ".cache").mkdir()
    (home / ".cache/pytools").touch()
    for _ in range(2):
        assert kernel_cache_directory() == private / "cache/paramserver/kernels"
        assert os.environ["XDG_CACHE_HOME"] == str(private / "cache")
