"""Locates the ZooKeeper jars: installed by the Debian package, or unpacked into the venv."""

from __future__ import annotations

import shutil
import sys
from pathlib import Path

SYSTEM = Path("/usr/share/java")
UNPACKED = Path(sys.prefix) / "zookeeper/usr/share/java"
"""Where the scripts unpack the Debian packages when they run without root."""
NAMES = ("zookeeper.jar", "slf4j-simple.jar")
"""Jars whose manifests reference all other required jars in the same directory."""


class ZooKeeperNotInstalled(Exception):
    """ZooKeeper or Java is missing; the message says how to install it."""


def class_path() -> str:
    """Return Java's class path for a server.

    Raises:
        ZooKeeperNotInstalled: Java or ZooKeeper is missing.
    """
    for folder in (SYSTEM, UNPACKED):
        jars = [folder / name for name in NAMES]
        if all(jar.is_file() for jar in jars):
            if shutil.which("java") is None or shutil.which("setpriv") is None:
                break
            return ":".join(map(str, jars))
    raise ZooKeeperNotInstalled(
        "no Java, no setpriv or no ZooKeeper: apt-get install -y --no-install-recommends zookeeper"
    )
