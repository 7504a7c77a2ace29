"""The ``paramserver worker`` command: start a peer that computes gradients."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated

import typer

from paramserver.base.identity import new_identity
from paramserver.cli.console import start_logging
from paramserver.cli.options import (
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
    load_peer,
)
from paramserver.config.address import check_join
from paramserver.config.secrets import read_secret
from paramserver.errors import UserError
from paramserver.launch.children import report_startup_progress
from paramserver.launch.lifeline import die_with_launcher


def worker(
    join: Join = None,
    zookeeper: ZooKeeper = None,
    roles: Annotated[
        str, typer.Option(help="worker, or shard,worker to also store weights.")
    ] = "worker",
    name: Name = None,
    listen: Listen = None,
    device: Annotated[
        str | None, typer.Option(help="auto, cpu, gpu, numpy, or a device index or name.")
    ] = None,
    secret_file: Secret = None,
    insecure: Insecure = None,
    data_root: Annotated[
        Path | None,
        typer.Option(envvar="PARAMSERVER_DATA", help="Dataset directory on this machine."),
    ] = None,
    config: ConfigFile = None,
    set_: Sets = None,
    verbose: Verbose = False,
    lifeline: Lifeline = None,
) -> None:
    """Start a worker, which computes gradients for a cluster until Ctrl-C or SIGTERM."""
    if lifeline is not None:
        die_with_launcher(lifeline)
    role_set = set(roles.split(","))
    if not role_set <= {"shard", "worker"} or "worker" not in role_set:
        raise UserError(
            f"--roles {roles}: must be worker or shard,worker; for a shard, use `paramserver serve`"
        )
    flags = listener_flags(listen, secret_file, insecure, zookeeper)
    loaded = load_peer(config, set_, {**flags, "device.select": device})
    start_logging(verbose)
    secret = read_secret(loaded.config)
    check_join(join)
    address = loaded.config.cluster.zookeeper.address
    if (join and zookeeper) or not (join or address or lifeline is not None):
        raise UserError(
            "specify one coordinator: --join HOST:PORT (a `paramserver serve --embedded` peer) "
            "or --zookeeper HOST:PORT (cluster.zookeeper.address)"
        )
    device_config = loaded.config.device
    if device_config.cores is not None:
        # PoCL reads this once, when devices are first enumerated.
        os.environ["POCL_MAX_PTHREAD_COUNT"] = str(device_config.cores)
    from nodes.worker.backend import RecipeBackend
    from paramserver.cli.run_peer import run_peer
    from paramserver.training.worker.role import WorkerRole

    run_peer(
        loaded.config,
        secret,
        me=new_identity(name, "peer" if "shard" in role_set else "worker"),
        shard="shard" in role_set,
        role=WorkerRole(RecipeBackend(device_config, data_root, report_startup_progress)),
        join=join,
        listen=listen,
        lifeline=lifeline,
    )
