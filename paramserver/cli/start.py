"""The ``paramserver start`` command: start a shard, or a peer without roles.

The peer modules take half a second to import, so they are imported last: ``--help`` and
configuration errors appear immediately.
"""

from __future__ import annotations

import contextlib
import os
import pwd
import shlex
from pathlib import Path
from typing import Annotated

import typer

from paramserver.base import echo, new_identity
from paramserver.cli.console import start_logging
from paramserver.cli.options import PeerOptions, without_zookeeper
from paramserver.config import (
    ClusterConfig,
    create_secret_file,
    default_secret_file,
    read_secret,
    split_address,
    to_options,
)
from paramserver.errors import UserError
from paramserver.launch import die_with_launcher


def start(
    options: PeerOptions,
    embedded: Annotated[
        bool, typer.Option("--embedded", help="Host the coordinator instead of joining one.")
    ] = False,
    roles: Annotated[
        str, typer.Option(help="shard, or none for a peer that can only become leader.")
    ] = "shard",
) -> None:
    """Start a shard, which stores part of the weights until Ctrl-C or SIGTERM.

    Examples:
        paramserver start --embedded --listen 127.0.0.1:7000
        paramserver start --join 127.0.0.1:7000
    """
    if options.lifeline is not None:
        die_with_launcher(options.lifeline)
    if roles not in ("shard", "none"):
        raise UserError(
            f"--roles {roles}: must be shard or none; for a worker, use `paramserver worker`"
        )
    join = options.join
    config = options.load(may_start=join is None)
    cluster = config.cluster
    start_logging(options.verbose)
    if (embedded and (join or options.zookeeper)) or not (
        join or embedded or cluster.zookeeper.address or options.launched
    ):
        raise UserError(
            "specify one coordinator: --embedded (host it here), --join HOST:PORT (a peer that "
            "hosts it) or --zookeeper HOST:PORT (cluster.zookeeper.address)"
        )
    invitation = None
    path = cluster.secret_file
    if join is None and path and path == default_secret_file(cluster.name):
        invitation = Invitation(cluster, path, embedded=embedded)
    with invitation or contextlib.nullcontext():
        secret = read_secret(without_zookeeper(config) if embedded else config, join)
        from paramserver.cli.run_peer import run_in_foreground

        run_in_foreground(
            config,
            secret,
            options,
            me=new_identity(options.name, "shard" if roles == "shard" else "candidate"),
            shard=roles == "shard",
            embedded=embedded,
            on_ready=invitation.show if invitation is not None else None,
        )


class Invitation:
    """Creates a new cluster's default secret file, and prints the commands with which others join.

    A new file is removed again if the peer does not start. With ZooKeeper, that happens when the
    cluster already exists, and so has another secret.

    Args:
        cluster: The peer's configuration.
        path: The default secret file.
        embedded: Whether the peer hosts the coordinator.
    """

    def __init__(self, cluster: ClusterConfig, path: Path, *, embedded: bool) -> None:
        self._cluster = cluster
        self._path = path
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
        cluster = self._cluster
        host = split_address(address)[0]
        where = {"--zookeeper": self._zookeeper} if self._zookeeper else {"--join": address}
        name = cluster.name if cluster.name != ClusterConfig().name else None
        options = to_options({**where, "cluster.name": name})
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
