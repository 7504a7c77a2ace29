"""A tiny tmpfs in a private mount namespace, for testing full disks."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

_IN_NAMESPACE = ("unshare", "--user", "--map-root-user", "--mount", "sh", "-c")


def small_disk(directory: Path, size: str) -> list[str]:
    """Return a command prefix that mounts a tmpfs of ``size`` (256k, 4m) at ``directory``.

    The command keeps its PID. Other processes see the mount only under /proc/<pid>/root. Skips the
    test if unprivileged mounts are not allowed.
    """
    mount = f"mount -t tmpfs -o size={size} none {directory}"
    directory.mkdir(parents=True, exist_ok=True)
    try:
        status = subprocess.run(
            [*_IN_NAMESPACE, mount], capture_output=True, timeout=10, check=False
        ).returncode
    except FileNotFoundError:
        status = 127
    if status != 0:
        pytest.skip("NO SMALL DISK: cannot mount a tmpfs in a user namespace")
    return [*_IN_NAMESPACE, f'{mount} && exec "$@"', "sh"]


def fill(directory: Path, leave: int = 0) -> Path:
    """Fill the disk at ``directory`` with one file, leaving about ``leave`` bytes; return the file."""
    filler = directory / "filler"
    with filler.open("wb", buffering=0) as file:
        try:
            while True:
                file.write(bytes(4096))
        except OSError:
            file.truncate(max(file.tell() - leave, 0))
    return filler
