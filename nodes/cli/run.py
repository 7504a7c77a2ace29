"""The ``paramserver run`` command."""

from __future__ import annotations

import contextlib
import signal
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from nodes.cli import options
from nodes.cli.train import foreground
from nodes.run.locations import sanitize_name
from paramserver.base.wording import echo, escape_controls
from paramserver.cli.options import (
    Insecure,
    Join,
    Lifeline,
    Secret,
    Sets,
    ZooKeeper,
    listener_flags,
    name_listen_in_errors,
)
from paramserver.cli.signals import interruptible
from paramserver.config.address import check_join
from paramserver.errors import UserError
from paramserver.monitor.events.progress_lines import ProgressMode
from paramserver.peer.launch.lifeline import die_with_parent
from paramserver.training.result import Result

if TYPE_CHECKING:
    from nodes.frameworks.messages import Line


def run(
    script: Annotated[
        list[str],
        typer.Argument(metavar="SCRIPT [ARGS]", help="A Python script, and its own arguments."),
    ],
    json_: options.Json = False,
    output: options.Output = None,
    resume: options.Resume = None,
    microbatches: Annotated[
        int | None,
        typer.Option(help="Microbatches per step; fix them for a result that is bit-identical."),
    ] = None,
    on: options.On = None,
    peers: Annotated[
        str | None,
        typer.Option(
            metavar="N|MIN:MAX",
            help="Copies of the script. A range starts at MIN and grows. Default: 2.",
            rich_help_panel=options.PEERS_PANEL,
        ),
    ] = None,
    shards: Annotated[
        int | None,
        typer.Option(
            help="Processes that hold the weights. Default: one per copy, at least 2.",
            rich_help_panel=options.PEERS_PANEL,
        ),
    ] = None,
    cpus: options.Cpus = None,
    gpus: options.Gpus = None,
    memory: options.Memory = None,
    listen: Annotated[
        str | None,
        typer.Option(
            metavar="HOST:PORT",
            help="Let copies on other machines join at this address; needs --secret-file.",
            rich_help_panel=options.PEERS_PANEL,
        ),
    ] = None,
    join: Join = None,
    zookeeper: ZooKeeper = None,
    secret_file: Secret = None,
    insecure: Insecure = None,
    progress: options.ShowProgress = ProgressMode.AUTO,
    set_: Sets = None,
    parent: Lifeline = None,
) -> None:
    """Train with copies of a PyTorch or JAX script as the workers. Options go before the script."""
    from nodes.frameworks.driver.config import load_script_config
    from nodes.frameworks.driver.session import ScriptSession
    from nodes.run.peers import count_flags
    from nodes.run.remote_output import open_run
    from paramserver.training.driver.plan import new_run_name

    if parent is not None:
        die_with_parent(signal.SIGTERM)
    name = sanitize_name(Path(script[0]).stem)
    result = Result(run=new_run_name(name), recipe=name)
    with foreground(result, json_=json_, progress=progress) as command:
        if join is not None and zookeeper is not None:
            raise UserError("pass either --join or --zookeeper, not both")
        check_join(join)
        counts = count_flags("peers", peers)
        flags = {
            "cluster.workers": counts.pop("cluster.peers"),
            **counts,
            "cluster.shards": shards,
            "train.microbatches": microbatches,
            "launch.on": on,
            "launch.cpus": cpus,
            "launch.gpus": gpus,
            "launch.memory": memory,
            **listener_flags(listen, secret_file, insecure, zookeeper),
        }
        config = load_script_config(set_ or (), flags)
        given = {
            "peers": peers,
            "shards": shards,
            "microbatches": microbatches,
            "on": on,
            "cpus": cpus,
            "gpus": gpus,
            "memory": memory,
            "listen": listen,
            "join": join,
            "zookeeper": zookeeper,
            "secret-file": secret_file,
        }
        words = [w for key, v in given.items() if v is not None for w in (f"--{key}", str(v))]
        words += ["--insecure"] * bool(insecure) + [
            w for text in set_ or () for w in ("--set", text)
        ]
        with interruptible():
            target, checkpoint = command.stack.enter_context(open_run(result, output, resume))
        if checkpoint is not None:
            result.run = checkpoint.spec.name

        def show(line: Line) -> None:
            """Keep the script's streams apart, except that stdout is reserved with ``--json``."""
            to_stdout = line.stream == "stdout" and not json_
            if to_stdout or progress is ProgressMode.NONE:
                with contextlib.suppress(OSError, ValueError):
                    file = sys.stdout if to_stdout else sys.stderr
                    print(escape_controls(line.text), file=file, flush=True)
            else:
                echo(line.text)

        session = ScriptSession(result, output=target, join=join, checkpoint=checkpoint)
        with name_listen_in_errors(listen):
            command.run(
                session,
                lambda: session.prepare(
                    config, script, words if parent is None else (), show, parent
                ),
                linger=config.status.linger,
            )
