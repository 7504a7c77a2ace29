"""The ``paramserver worker`` command: start a peer that computes gradients."""

from __future__ import annotations

import gc
import os
import signal
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Annotated, NoReturn

import typer

from paramserver.base import TERMINATION_SIGNALS, echo, name_on_host, new_identity, run_loop
from paramserver.cli import Lifeline, PeerOptions, cluster_option, exit_by_signal, start_logging
from paramserver.config import PeerConfig, read_secret, to_options, without_sets
from paramserver.errors import UserError
from paramserver.launch import die_with_launcher, report_startup_progress, run_together

if TYPE_CHECKING:
    from paramserver_kernels.engine.device_info import DeviceInfo


def worker(
    options: PeerOptions,
    script: Annotated[
        list[str] | None, typer.Argument(metavar="SCRIPT [ARGS]...", hidden=True)
    ] = None,
    run: Annotated[
        str | None, cluster_option("The run for SCRIPT; needed only if several are active.")
    ] = None,
    roles: Annotated[
        str, typer.Option(help="worker, or shard,worker to also store weights.")
    ] = "worker",
    device: Annotated[
        str | None,
        typer.Option(
            help="auto, all (a worker per GPU), cpu, gpu, numpy, or a device index or name."
        ),
    ] = None,
    launcher: Lifeline = None,
    snapshot: Annotated[str | None, typer.Option(hidden=True)] = None,
    copy: Annotated[str | None, typer.Option(hidden=True)] = None,
) -> None:
    """Start a worker, which computes gradients for a cluster until Ctrl-C or SIGTERM.

    With SCRIPT and its ARGS, run that script as a worker of its run, instead of a built-in worker.
    SCRIPT is a Python file or -m MODULE.

    Examples:
        paramserver worker --join 127.0.0.1:7000
        paramserver worker --run NAME train.py --lr 0.01
    """
    for pipe in (options.lifeline, launcher):
        if pipe is not None:
            die_with_launcher(pipe)
    role_set = set(roles.split(","))
    if not role_set <= {"shard", "worker"} or "worker" not in role_set:
        raise UserError(
            f"--roles {roles}: must be worker or shard,worker; for a shard, use `paramserver start`"
        )
    config = options.load({"device.select": device})
    join = options.join
    name = options.name
    launched = options.launched
    if script and not launched and script[0] != "-m" and not os.path.isfile(script[0]):
        hint = "a cluster's address goes after --join"
        if script[0].isalpha():  # such as `node train`
            hint = "this command only starts a worker: see `paramserver --help` for the others"
        raise UserError(f"{script[0]}: no such script; {hint}")
    if script:
        if "shard" in role_set or device is not None:
            raise UserError(
                "a script chooses its device, and is no shard: omit --device and --roles"
            )
        from nodes.frameworks import (
            Restarter,
            ScriptCommand,
            WorkerProject,
            create_group,
            find_membership,
            fork_worker,
            run_script,
        )

        gc.freeze()  # or each collection during the script's imports would scan these modules too
        command = ScriptCommand.parse(script)
        if not launched:
            command.require_file()
        restarter = Restarter()
        launcher_options = (options.lifeline, options.bootstrap)
        membership = find_membership(config, restarter, name, join, run, *launcher_options)
        project = WorkerProject(snapshot, copy)
        if project.copy is not None and not restarter.has_restarted:
            fork_worker(project.copy, membership, restarter)
        start_logging(options.verbose, root=False)  # its thread would not survive the fork
        raise typer.Exit(run_script(membership, restarter, command, project, create_group))
    start_logging(options.verbose)
    if run is not None:
        raise UserError("--run selects the run of a script: add the script and its arguments")
    secret = read_secret(config, join)
    if not (join or config.cluster.zookeeper.address or launched):
        raise UserError(
            "specify one coordinator: --join HOST:PORT (a `paramserver start --embedded` peer) "
            "or --zookeeper HOST:PORT (cluster.zookeeper.address)"
        )
    device_config = config.device
    if device_config.cores is not None:
        # PoCL reads this once, when devices are first enumerated.
        os.environ["POCL_MAX_PTHREAD_COUNT"] = str(device_config.cores)
    from paramserver_kernels.device.selection import select_all, selects_all

    kind = "peer" if "shard" in role_set else "worker"
    if selects_all(device_config.select):
        cluster = {"--join": join, "--zookeeper": options.zookeeper, "--insecure": options.insecure}
        files = {"--secret-file": options.secret_file, "--config": options.config}
        others = {"--roles": roles, "--set": options.set_, "--verbose": options.verbose}
        common = to_options({**cluster, **files, **others})
        found = select_all(device_config.target_cpu, echo)
        _run_workers(worker_commands(found, name or name_on_host(kind), config, common))
    from nodes.builtin import RecipeBackend
    from paramserver.cli import run_in_foreground
    from paramserver.worker import WorkerRole

    shared_cache = config.cluster.shared_cache
    backend = RecipeBackend(device_config, shared_cache, report_startup_progress)
    run_in_foreground(
        config,
        secret,
        options,
        me=new_identity(name, kind),
        shard="shard" in role_set,
        role=WorkerRole(backend, exit_on_failure=launched),
    )


def worker_commands(
    devices: Sequence[DeviceInfo], prefix: str, config: PeerConfig, common: Sequence[str]
) -> dict[str, list[str]]:
    """Return the arguments of one worker per device, by the worker's name.

    Args:
        devices: The devices, in a stable order.
        prefix: Starts each name; the device's type and position follow, as in ``box-worker-gpu0``.
        config: The shared configuration. Its fixed ports are the first of consecutive ones.
        common: The options that all workers share.
    """
    commands = {}
    ports = {"cluster.port": config.cluster.port, "status.port": config.status.port}
    for i, info in enumerate(devices):
        name = f"{prefix}-{info.type}{i}"
        own: dict[str, object] = {
            "--name": name,
            "--device": info.selector,
            "cluster.host": config.cluster.host,
        }
        own |= {key: port + i for key, port in ports.items() if port}
        commands[name] = [
            "worker",
            *without_sets(common, [*own, "device.select"]),
            *to_options(own),
        ]
    return commands


def _run_workers(commands: Mapping[str, Sequence[str]]) -> NoReturn:
    """Run workers as child processes. If one fails, exit with its exit code or termination signal."""
    code = run_loop(run_together("paramserver", commands))
    if -code in TERMINATION_SIGNALS:
        exit_by_signal(signal.Signals(-code))
    raise typer.Exit(code if code >= 0 else 1)
