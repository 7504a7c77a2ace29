"""The recipe-independent parts of ``paramserver config``: formatting and the ``get`` subcommand."""

from __future__ import annotations

import json
from typing import Annotated, Any

import typer

from paramserver.base.loop import run_loop
from paramserver.base.wording import echo, format_columns
from paramserver.cli.operate import resolve_cluster
from paramserver.cli.options import ConfigFile, Join, LocalRun, Secret, Sets, ZooKeeper
from paramserver.config.loading import LoadedConfig, list_values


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

    from paramserver.client.run_config import list_runs, read_run_config

    if run is not None:
        document = run_loop(read_run_config(cluster, target.join, target.secret, run))
        print(json.dumps(document, indent=2))
    elif names := run_loop(list_runs(cluster, target.join, target.secret)):
        print(*names, sep="\n")
    else:
        echo(f"cluster {cluster.name} has no runs")
