"""Runs commands as a UID without a passwd entry or home directory, as containers often do."""

from __future__ import annotations

import os
import pwd
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import pytest

FIRST_UID = 54321
# Probe in a child process: setpriv's own exec may succeed where the new user's would not.
PROBE = """
import subprocess, sys
subprocess.run([sys.executable, "-c", "import nodes.cli.foreground, pyopencl"], check=True)
"""
READ_CAPABILITY = "+dac_read_search"


@dataclass(frozen=True, slots=True)
class User:
    """A user ID, and the command prefix that switches to it."""

    uid: int
    prefix: tuple[str, ...]


def unused_uid(start: int = FIRST_UID) -> int:
    """Return the first UID from ``start`` on that has no passwd entry."""
    while True:
        try:
            pwd.getpwuid(start)
        except KeyError:
            return start
        start += 1


def unknown_user(start: int = FIRST_UID) -> User:
    """Return a user without a passwd entry; skip the test if it cannot run this checkout."""
    setpriv = shutil.which("setpriv")
    if os.geteuid() != 0 or setpriv is None:
        pytest.skip("NO USER WITHOUT AN ENTRY: that needs root, and setpriv of util-linux")
    uid = unused_uid(start)
    become = (setpriv, f"--reuid={uid}", f"--regid={uid}", "--clear-groups", "--no-new-privs")
    # An interpreter in root's home is unreadable for others, so fall back to a read capability.
    reads = (f"--inh-caps={READ_CAPABILITY}", f"--ambient-caps={READ_CAPABILITY}")
    for prefix in (become, (*become, *reads)):
        done = subprocess.run(
            [*prefix, sys.executable, "-c", PROBE],
            cwd="/",
            env={**os.environ, "PYTHONPATH": str(Path(__file__).parents[2])},
            capture_output=True,
            check=False,
        )
        if done.returncode == 0:
            return User(uid, prefix)
    pytest.skip(f"NO USER WITHOUT AN ENTRY: it cannot read {sys.executable} and the checkout")
