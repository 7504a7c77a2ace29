"""The command ``paramserver doctor``."""

from __future__ import annotations

from functools import partial
from importlib.util import find_spec
from typing import Annotated

import typer

from paramserver.base import escape_controls, run_loop
from paramserver.cli import (
    ClusterOptions,
    cluster_option,
    interruptible,
    listener_flags,
    name_listen_in_errors,
    resolve_cluster,
)
from paramserver.errors import UserError


def doctor(
    options: ClusterOptions,
    device: Annotated[str | None, typer.Option(help="Check only this OpenCL device.")] = None,
    tune: Annotated[
        bool, typer.Option("--tune", help="Autotune the matmul kernels instead.")
    ] = False,
    report: Annotated[
        bool,
        typer.Option("--report", help="Test PyTorch and every kernel, and write a file to share."),
    ] = False,
    hosts: Annotated[
        str | None,
        typer.Option(metavar="HOST,…", help="With --report, test only PyTorch, over SSH."),
    ] = None,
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
    if hosts is not None and (device is not None or not report):
        raise UserError("--hosts needs --report, and cannot be combined with --device")
    if options.join is None and options.zookeeper is None and options.config is None:
        if listen is not None or options.secret_file or (options.set_ and not hosts):
            raise UserError(
                "--listen, --secret-file and --set need --join, --zookeeper or --config"
            )
        if tune and report:
            raise UserError("--tune and --report cannot be combined: run one after the other")
        if report:
            names = [] if hosts is None else [name.strip() for name in hosts.split(",")]
            raise SystemExit(_report(device, names, options.set_ or []))
        from paramserver.monitor import run_checks, tune_devices  # slow to import

        action = tune_devices if tune else run_checks
        raise SystemExit(run_loop(action(device, partial(print, flush=True))))
    if device is not None or tune or report:
        raise UserError(
            "--device, --tune and --report check this machine: omit --join, --zookeeper and --config"
        )
    from paramserver.monitor import check_cluster

    target = resolve_cluster(options)
    cluster = target.cluster
    flags = listener_flags(listen)
    if listen is not None:
        cluster = cluster.model_copy(
            update={key: flags[f"cluster.{key}"] for key in ("host", "port")}
        )
    with name_listen_in_errors(listen):
        raise SystemExit(run_loop(check_cluster(cluster, target.join, target.secret, print)))


def _report(device: str | None, hosts: list[str], sets: list[str]) -> int:
    """Test PyTorch unless ``device`` is given, write the report, and return the exit code."""
    from nodes.frameworks import check_training
    from paramserver.monitor import Findings, write_report

    findings = Findings(lambda line: print(escape_controls(line), flush=True))
    training = None
    if device is None:
        findings.heading("PyTorch (about a minute; one worker is killed on purpose)")
        if hosts or find_spec("torch"):
            with interruptible():
                training = check_training(findings, hosts, sets)
        else:
            findings.note("not tested, because it is not installed: pip install torch")
    return run_loop(write_report(findings, device, training, hosts))
