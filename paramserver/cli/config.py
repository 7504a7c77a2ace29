"""The recipe-independent parts of ``paramserver config``: formatting and the ``get`` subcommand."""

from __future__ import annotations

import json
from typing import Annotated, Any

import typer

from paramserver.base.identity import new_identity
from paramserver.base.loop import run_loop
from paramserver.base.wording import echo, format_columns
from paramserver.cli.operate import resolve_cluster
from paramserver.cli.options import ConfigFile, Join, LocalRun, Secret, Sets, ZooKeeper
from paramserver.config.loading import LoadedConfig, list_values
from paramserver.errors import UserError


def print_values(loaded: LoadedConfig[Any]) -> None:
    """Print a configuration as aligned lines: key, value, source."""
    print("\n".join(format_columns(list_values(loaded))))


def get(
    run: Annotated[
        str | None, typer.Argument(metavar="RUN", help="Run name. Omit it to list all runs.")
    ] = None,
    local: LocalRun = None,
    join: Join = None,
    zookeeper: ZooKeeper = None,
    secret_file: Secret = None,
    config: ConfigFile = None,
    set_: Sets = None,
) -> None:
    """Print a run's configuration, as stored in the coordinator, as JSON."""
    target = resolve_cluster(local, join, zookeeper, secret_file, config, set_)
    cluster = target.cluster

    from paramserver.coordination.connecting import connect_observer
    from paramserver.coordination.layout import is_name
    from paramserver.transport.tcp.network import TcpNetwork
    from paramserver.wire.handshake import Identity

    async def fetch() -> tuple[list[str], dict[str, object] | None]:
        me = new_identity(None)
        identity = Identity(cluster.name, me.name, me.incarnation, "client")
        network = TcpNetwork(identity, target.secret)
        async with connect_observer(cluster, target.join, network) as coordinator:
            names = sorted(filter(is_name, await coordinator.records.configs()))
            if run is None or run not in names:
                return names, None
            return names, await coordinator.records.get_config(run)

    names, document = run_loop(fetch())
    if run is None:
        print("".join(f"{name}\n" for name in names), end="")
        if not names:
            echo(f"cluster {cluster.name} has no runs")
    elif document is not None:
        print(json.dumps(document, indent=2))
    else:
        available = ", ".join(names) or "none"
        raise UserError(f"cluster {cluster.name} has no run {run!r}; available: {available}")
