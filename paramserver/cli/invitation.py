"""The secret that ``start`` generates for a new cluster, and the commands with which others join."""

from __future__ import annotations

import contextlib
import os
import pwd
import shlex
from pathlib import Path

from paramserver.base.wording import echo
from paramserver.config.address import split_address
from paramserver.config.secrets import create_secret_file
from paramserver.config.sections import ClusterConfig


class Invitation:
    """A context in which the default secret file exists.

    A new file is removed again if the peer does not start. With ZooKeeper, that happens when the
    cluster already exists, and so has another secret.

    Args:
        cluster: The peer's configuration.
        path: The default secret file.
        embedded: Whether the peer hosts the coordinator.
    """

    def __init__(self, cluster: ClusterConfig, path: Path, *, embedded: bool) -> None:
        self._cluster, self._path = cluster, path
        self._zookeeper = None if embedded else cluster.zookeeper.address
        self._created = self._shown = False

    def __enter__(self) -> None:
        self._created = create_secret_file(self._path)

    def __exit__(self, *_: object) -> None:
        if self._created and not self._shown:
            self._path.unlink(missing_ok=True)

    def show(self, address: str) -> None:
        """Print the commands that join the peer at ``address``, and never the secret itself."""
        self._shown = True
        cluster, host = self._cluster, split_address(address)[0]
        options = ["--zookeeper", self._zookeeper] if self._zookeeper else ["--join", address]
        if cluster.name != ClusterConfig().name:
            options += ["--set", f"cluster.name={cluster.name}"]
        source = f"[{host}]" if ":" in host else host
        with contextlib.suppress(KeyError):  # a container's user may have no name
            source = f"{pwd.getpwuid(os.getuid()).pw_name}@{source}"
        for line in (
            f"{'wrote a new secret to' if self._created else 'using the secret in'} {self._path}",
            "on each other machine, copy it unless the home directory is shared, and start a worker:",
            f"  scp -p {shlex.quote(f'{source}:{self._path}')} ~/",
            f"  paramserver worker {shlex.join(options)}",
            "then train, from any machine that has the secret:",
            f"  paramserver train digits {shlex.join(options)}",
        ):
            echo(line)
