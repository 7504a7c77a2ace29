"""Finds ZooKeeper's programs: installed by Debian's package, or unpacked into the user's cache."""

from __future__ import annotations

import shutil
from pathlib import Path

from paramserver_kernels.device.cache import preferred_directory

SYSTEM = Path("/usr/share/java")
NAMES = ("zookeeper.jar", "slf4j-simple.jar")
"""The manifests of these name the others, which are in the same folder."""


class NoZooKeeper(Exception):
    """ZooKeeper or Java is missing; the text says how to get it."""


def cache() -> Path:
    """Return the folder that ``scripts/zookeeper`` unpacks Debian's packages into.

    For a user without a home it is in the checkout's environment; see ``scripts/lib/environment.sh``.
    """
    wanted = preferred_directory("cache", "zookeeper")
    return wanted or Path(__file__).resolve().parents[3] / ".venv/cache/paramserver/zookeeper"


def class_path() -> str:
    """Return Java's class path for a server.

    Raises:
        NoZooKeeper: Java or ZooKeeper is missing.
    """
    for folder in (SYSTEM, cache() / "usr/share/java"):
        jars = [folder / name for name in NAMES]
        if all(jar.is_file() for jar in jars):
            if shutil.which("java") is None or shutil.which("setpriv") is None:
                break
            return ":".join(map(str, jars))
    raise NoZooKeeper(
        "no Java, no setpriv or no ZooKeeper: apt-get install -y --no-install-recommends zookeeper"
    )
