"""The ``paramserver start`` command: start a shard or a spare peer.

The peer modules take half a second to import, so they are imported last: ``--help`` and
configuration errors appear immediately.
"""

from __future__ import annotations

import contextlib
from typing import Annotated

import typer

from paramserver.base.identity import new_identity
from paramserver.cli.console import start_logging
from paramserver.cli.invitation import Invitation
from paramserver.cli.options import (
    Bootstrap,
    ConfigFile,
    Insecure,
    Join,
    Lifeline,
    Listen,
    Name,
    Secret,
    Sets,
    Verbose,
    ZooKeeper,
    listener_flags,
    load_listener,
    without_zookeeper,
)
from paramserver.config.address import check_join
from paramserver.config.secrets import default_secret_file, read_secret
from paramserver.errors import UserError
from paramserver.peer.launch.lifeline import die_with_launcher


def start(
    join: Join = None,
    zookeeper: ZooKeeper = None,
    embedded: Annotated[
        bool, typer.Option("--embedded", help="Host the coordinator instead of joining one.")
    ] = False,
    roles: Annotated[
        str, typer.Option(help="shard, or none for a spare that can only become leader.")
    ] = "shard",
    name: Name = None,
    listen: Listen = None,
    secret_file: Secret = None,
    insecure: Insecure = None,
    config: ConfigFile = None,
    set_: Sets = None,
    verbose: Verbose = False,
    lifeline: Lifeline = None,
    bootstrap: Bootstrap = None,
) -> None:
    """Start a shard, which stores part of the weights until Ctrl-C or SIGTERM."""
    if lifeline is not None:
        die_with_launcher(lifeline)
    if roles not in ("shard", "none"):
        raise UserError(
            f"--roles {roles}: must be shard or none; for a worker, use `paramserver worker`"
        )
    flags = listener_flags(listen, secret_file, insecure, zookeeper)
    loaded = load_listener(config, set_, flags, may_start=join is None)
    start_logging(verbose)
    check_join(join)
    launched = lifeline is not None or bootstrap is not None
    if [join is not None, zookeeper is not None, embedded].count(True) > 1 or not (
        join or embedded or loaded.config.cluster.zookeeper.address or launched
    ):
        raise UserError(
            "specify one coordinator: --embedded (host it here), --join HOST:PORT (a peer that "
            "hosts it) or --zookeeper HOST:PORT (cluster.zookeeper.address)"
        )
    cluster = loaded.config.cluster
    invitation = None
    if join is None and (path := cluster.secret_file) and path == default_secret_file(cluster.name):
        invitation = Invitation(cluster, path, embedded=embedded)
    with invitation or contextlib.nullcontext():
        secret = read_secret(without_zookeeper(loaded.config) if embedded else loaded.config, join)
        from paramserver.cli.run_peer import run_peer

        run_peer(
            loaded.config,
            secret,
            me=new_identity(name, "shard" if roles == "shard" else "spare"),
            shard=roles == "shard",
            join=join,
            listen=listen,
            lifeline=lifeline,
            bootstrap=bootstrap,
            embedded=embedded,
            on_ready=invitation.show if invitation is not None else None,
        )
