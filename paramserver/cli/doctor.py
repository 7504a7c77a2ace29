"""The command ``paramserver doctor``."""

from __future__ import annotations

from functools import partial
from typing import Annotated

import typer

from paramserver.base import run_loop
from paramserver.cli.operate import resolve_cluster
from paramserver.cli.options import (
    ClusterOptions,
    cluster_option,
    listener_flags,
    name_listen_in_errors,
)
from paramserver.errors import UserError


def doctor(
    options: ClusterOptions,
    device: Annotated[str | None, typer.Option(help="Check only this device.")] = None,
    tune: Annotated[
        bool, typer.Option("--tune", help="Autotune the matmul kernels instead.")
    ] = False,
    report: Annotated[
        bool,
        typer.Option("--report", help="Check every kernel instead, and write a file to share."),
    ] = False,
    listen: Annotated[
        str | None,
        cluster_option(
            "Address that the peers connect back to. Default: a free port.", "HOST:PORT"
        ),
    ] = None,
) -> None:
    """Check this machine's installation, network, devices and kernels, and report any problems.

    With --join, --zookeeper or --config, test the connections to and from each peer of that cluster
    instead, and compare the secrets that its processes hold.
    """
    if options.join is None and options.zookeeper is None and options.config is None:
        if listen is not None or options.secret_file or options.set_:
            raise UserError(
                "--listen, --secret-file and --set need --join, --zookeeper or --config"
            )
        if tune and report:
            raise UserError("--tune and --report cannot be combined: run one after the other")
        from paramserver.monitor import report_devices, run_checks, tune_devices  # slow to import

        if tune:
            action = tune_devices
        elif report:
            action = report_devices
        else:
            action = run_checks
        raise SystemExit(run_loop(action(device, partial(print, flush=True))))
    if device is not None or tune or report:
        raise UserError(
            "--device, --tune and --report check this machine: omit --join, --zookeeper and --config"
        )
    from paramserver.monitor import check_cluster

    target = resolve_cluster(options)
    cluster = target.cluster
    flags = listener_flags(listen, None, None, None)
    if listen is not None:
        cluster = cluster.model_copy(
            update={key: flags[f"cluster.{key}"] for key in ("host", "port")}
        )
    with name_listen_in_errors(listen):
        raise SystemExit(run_loop(check_cluster(cluster, target.join, target.secret, print)))
