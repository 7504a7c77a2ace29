"""The CLI works with any HOME, and writes only to the run directory and a private cache."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from paramserver_kernels.device.discovery import devices
from tests.harness.process import environment
from tests.harness.users import FIRST_UID, User, unknown_user, unused_uid

pytestmark = pytest.mark.usefixtures("no_orphans")

needs_device = pytest.mark.skipif(not devices(), reason="no OpenCL device on this host")

CURRENT_USER = User(os.geteuid(), ())
READ_ONLY = "a read-only directory"
"""Placeholder for a home directory that exists and is read-only."""


@dataclass(frozen=True)
class Machine:
    """Directories accessible to all users: a temporary directory and a read-only home."""

    base: Path

    @property
    def temporary(self) -> Path:
        return self.base / "tmp"

    def train(
        self, user: User, home: str | None, *options: str, **env: str
    ) -> subprocess.CompletedProcess[str]:
        """Train digits as `user` with the given HOME; see `run`."""
        command = ("paramserver", "train", "digits", "--epochs=1", "--json", *options)
        return self.run(user, home, *command, **env)

    def run(
        self, user: User, home: str | None, *command: str, **env: str
    ) -> subprocess.CompletedProcess[str]:
        """Run a module as `user` in a new directory, and check that it creates only ``runs/`` there."""
        cwd = Path(tempfile.mkdtemp(prefix="cwd-", dir=self.base))
        os.chown(cwd, user.uid, user.uid)
        kept = {
            name: value
            for name, value in environment(**{"TMPDIR": str(self.temporary)} | env).items()
            if name != "HOME" and not name.startswith(("XDG_", "POCL_", "PARAMSERVER_CACHE_DIR"))
        }
        if home is not None:
            kept["HOME"] = str(self.base / "home") if home == READ_ONLY else home
        done = subprocess.run(
            [*user.prefix, sys.executable, "-P", "-m", *command],
            cwd=cwd,
            env=kept,
            capture_output=True,
            text=True,
            timeout=100,
            check=False,
        )
        left = {path.name for path in cwd.iterdir()}
        assert left == ({"runs"} if "train" in command and done.returncode == 0 else set())
        assert list((self.base / "home").iterdir()) == []
        return done

    def check_trained(self, done: subprocess.CompletedProcess[str], user: User) -> None:
        """Check that a run succeeded, and that the user's caches are in a private directory."""
        assert done.returncode == 0, done.stderr
        assert json.loads(done.stdout)["accuracy"] > 0.5
        found = (self.temporary / f"paramserver-{user.uid}").lstat()
        assert (found.st_uid, found.st_mode & 0o777) == (user.uid, 0o700)
        others = ("/tmp", "/var/tmp", "/dev/shm") if user is not CURRENT_USER else ()
        assert [path for at in others for path in owned(Path(at), user.uid)] == []


def owned(directory: Path, uid: int) -> Iterator[Path]:
    """Yield the entries of a directory that `uid` owns, ignoring those deleted concurrently."""
    for path in directory.iterdir():
        with contextlib.suppress(FileNotFoundError):
            if path.lstat().st_uid == uid:
                yield path


@pytest.fixture
def machine() -> Iterator[Machine]:
    """A `Machine` outside pytest's temporary directory, which other users cannot access."""
    made = Machine(Path(tempfile.mkdtemp(prefix="paramserver-homes-")))
    made.base.chmod(0o755)
    (made.base / "home").mkdir()
    made.temporary.mkdir()
    made.temporary.chmod(0o1777)
    yield made
    shutil.rmtree(made.base)


@needs_device
@pytest.mark.long
def test_user_without_a_passwd_entry_has_a_device_and_trains(machine: Machine) -> None:
    user = unknown_user()
    found = machine.run(user, READ_ONLY, "paramserver_kernels.device")  # builds a kernel
    assert found.returncode == 0, found.stderr
    machine.check_trained(machine.train(user, READ_ONLY, "--device=numpy"), user)
    assert {path.name for path in machine.temporary.iterdir()} == {f"paramserver-{user.uid}"}


@needs_device
@pytest.mark.long  # each user builds all kernels again
def test_user_without_a_passwd_entry_trains_with_any_home(machine: Machine) -> None:
    user = unknown_user()
    for home in (READ_ONLY, None, "/", "", "relative", "/nowhere/at/all"):
        machine.check_trained(machine.train(user, home), user)
    assert {path.name for path in machine.temporary.iterdir()} == {f"paramserver-{user.uid}"}


@needs_device
@pytest.mark.long
def test_users_without_passwd_entries_have_separate_caches(machine: Machine) -> None:
    first = unknown_user()
    second = unknown_user(first.uid + 1)
    for user in (first, second):
        machine.check_trained(machine.train(user, "/"), user)
    names = {f"paramserver-{user.uid}" for user in (first, second)}
    assert {path.name for path in machine.temporary.iterdir()} == names


@needs_device
@pytest.mark.long
def test_current_user_trains_without_a_usable_home(machine: Machine) -> None:
    for home in ("/", "", "relative", "/nowhere/at/all"):
        machine.check_trained(machine.train(CURRENT_USER, home), CURRENT_USER)


def test_uncreatable_cache_directory_is_a_one_line_error(machine: Machine) -> None:
    done = machine.train(CURRENT_USER, "/", TMPDIR="/proc/nothing")
    ours = f"cannot create /proc/nothing/paramserver-{CURRENT_USER.uid} (No such file or directory)"
    check_rejected(done, f"{ours}: set XDG_CACHE_HOME or TMPDIR to a writable directory")


def test_cache_directory_of_another_user_is_rejected(machine: Machine) -> None:
    theirs = machine.temporary / f"paramserver-{CURRENT_USER.uid}"
    theirs.mkdir()
    if CURRENT_USER.uid == 0:
        os.chown(theirs, unused_uid(FIRST_UID), -1)
    else:
        theirs.chmod(0o777)
    done = machine.train(CURRENT_USER, "/")
    check_rejected(done, f"{theirs} is not a private directory (")
    assert list(theirs.iterdir()) == []


def check_rejected(done: subprocess.CompletedProcess[str], expected: str) -> None:
    assert done.returncode == 3, done.stderr
    (line,) = done.stderr.splitlines()
    assert line.startswith(f"paramserver: {expected}")
    assert json.loads(done.stdout)["error"] == line.removeprefix("paramserver: ")
