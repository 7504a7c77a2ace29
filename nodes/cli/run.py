"""The ``paramserver run`` command."""

from __future__ import annotations

import contextlib
import signal
import sys
from functools import partial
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
    microbatches: options.Microbatches = None,
    on: options.On = None,
    peers: options.Peers = None,
    workers: options.Workers = None,
    shards: options.Shards = None,
    cpus: options.Cpus = None,
    gpus: options.Gpus = None,
    memory: options.Memory = None,
    listen: Annotated[
        str | None,
        typer.Option(
            metavar="HOST:PORT",
            help="Let workers on other machines join at this address; needs --secret-file.",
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
    """Train with workers that run a PyTorch or JAX script. Options go before the script."""
    from nodes.frameworks.driver.session import ScriptSession
    from nodes.frameworks.settings import load_script_config
    from paramserver.training.driver.plan import new_run_name

    if parent is not None:
        die_with_parent(signal.SIGTERM)
    name = sanitize_name(Path(script[0]).stem)
    result = Result(run=new_run_name(name), recipe=name)
    with foreground(result, json_=json_, progress=progress) as command:
        options.check_cluster(join, zookeeper, shards)
        flags = {
            "train.microbatches": microbatches,
            **options.peer_flags(on, peers, workers, shards, cpus, gpus, memory),
            **listener_flags(listen, secret_file, insecure, zookeeper),
        }
        target, checkpoint = command.open_run(output, resume)
        config = load_script_config(set_ or (), flags, checkpoint)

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
            prepare = partial(session.prepare, config, script, show, parent)
            command.run(session, prepare, linger=config.status.linger)
