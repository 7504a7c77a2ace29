"""The command ``paramserver doctor``."""

from __future__ import annotations

from typing import Annotated

import typer

from paramserver.base.loop import run_loop
from paramserver.cli.operate import resolve_cluster
from paramserver.cli.options import (
    CLUSTER_PANEL,
    ConfigFile,
    Join,
    Secret,
    Sets,
    ZooKeeper,
    listener_flags,
    name_listen_in_errors,
)
from paramserver.errors import UserError


def doctor(
    device: Annotated[str | None, typer.Option(help="Check only this device.")] = None,
    tune: Annotated[
        bool, typer.Option("--tune", help="Autotune the matmul kernels instead.")
    ] = False,
    join: Join = None,
    zookeeper: ZooKeeper = None,
    listen: Annotated[
        str | None,
        typer.Option(
            metavar="HOST:PORT",
            help="Address that the peers connect back to. Default: a free port.",
            rich_help_panel=CLUSTER_PANEL,
        ),
    ] = None,
    secret_file: Secret = None,
    config: ConfigFile = None,
    set_: Sets = None,
) -> None:
    """Check this machine's installation, network, devices and kernels, and report any problems.

    With --join or --zookeeper, test the connections to and from each peer of that cluster instead.
    """
    if join is None and zookeeper is None:
        if listen is not None or secret_file is not None or config is not None or set_:
            raise UserError(
                "--listen, --secret-file, --config and --set need --join or --zookeeper"
            )
        from paramserver.monitor.doctor import run_checks, tune_devices  # slow to import

        raise SystemExit(run_loop((tune_devices if tune else run_checks)(device, print)))
    if device is not None or tune:
        raise UserError("--device and --tune check this machine: omit --join and --zookeeper")
    from paramserver.monitor.doctor.cluster import check_cluster

    target = resolve_cluster(None, join, zookeeper, secret_file, config, set_)
    cluster, flags = target.cluster, listener_flags(listen, None, None, None)
    if listen is not None:
        cluster = cluster.model_copy(
            update={key: flags[f"cluster.{key}"] for key in ("host", "port")}
        )
    with name_listen_in_errors(listen):
        raise SystemExit(run_loop(check_cluster(cluster, join, target.secret, print)))
