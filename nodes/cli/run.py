"""The ``paramserver run`` command."""

from __future__ import annotations

import contextlib
from functools import partial
from typing import TYPE_CHECKING, Annotated

import typer

from nodes.cli import options
from nodes.cli.foreground import foreground
from nodes.run import AUTO, sanitize_name
from paramserver.cli import Insecure, listener_flags, name_listen_in_errors
from paramserver.errors import UserError
from paramserver.training import Result

if TYPE_CHECKING:
    from nodes.frameworks.messages import Line

INCLUDE_HELP = "Also send this file or directory, such as data that git ignores; repeatable."
EXCLUDE_HELP = "Do not send this file or directory; repeatable."
DETACH_HELP = "With --on ssh, hand the run to its hosts, print its name, and exit."
LISTEN_HELP = "Let workers on other machines join at this address; needs a secret file."
WARN_ONLY_HELP = "Only warn if this check fails: admission, repeat, split or drift; repeatable."
LOCAL_STEPS_HELP = (
    "Let workers step on their own, and average each weight after this many steps, or as often "
    "as the network allows. "
    "That is much faster on Ethernet, but changes what is learned."
)


def run(
    given: options.RunOptions,
    script: Annotated[list[str], typer.Argument(metavar="SCRIPT [ARGS]...", hidden=True)],
    local_steps: Annotated[
        str | None,
        typer.Option(help=LOCAL_STEPS_HELP, metavar="auto|N", callback=options.check_local_steps),
    ] = None,
    consistency: Annotated[str | None, typer.Option(hidden=True)] = None,  # only to answer it
    include: Annotated[list[str] | None, options.peer_option(INCLUDE_HELP, "PATH")] = None,
    exclude: Annotated[list[str] | None, options.peer_option(EXCLUDE_HELP, "PATH")] = None,
    listen: Annotated[str | None, options.peer_option(LISTEN_HELP, "HOST:PORT")] = None,
    insecure: Insecure = None,
    detach: Annotated[bool, typer.Option("--detach", help=DETACH_HELP)] = False,
    warn_only: Annotated[
        list[str] | None, typer.Option(help=WARN_ONLY_HELP, metavar="CHECK")
    ] = None,
) -> None:
    """Train with workers that run a PyTorch or JAX script.

    SCRIPT is a Python file or -m MODULE, and ARGS are its own arguments. Options go before it.

    Examples:
        paramserver run --peers 4 train.py --lr 0.01
        paramserver run -m package.train --lr 0.01
        paramserver run --on ssh --hosts localhost,gpu-box train.py
        paramserver run --on ssh --hosts box1,box2,box3 --local-steps auto train.py
        paramserver run --on slurm --peers 2:8 --gpus 1 train.py
        paramserver run --resume runs/NAME train.py --lr 0.01
        paramserver run --output /shared/runs/first --resume auto train.py
        paramserver run --set train.compression=int8 train.py
    """
    from nodes.frameworks import (
        ScriptCommand,
        ScriptSession,
        check_same_script,
        load_script_config,
        script_hash,
    )
    from paramserver.training import new_run_name

    name = sanitize_name(ScriptCommand.parse(script).name)
    result = Result(run=new_run_name(name), recipe=name)
    with foreground(result, json_=given.json_, progress=given.progress) as command:
        if consistency is not None:
            raise UserError(
                "--consistency applies only to `train`: to let a script's workers train without "
                "waiting for each other in every step, use --local-steps auto"
            )
        flags = listener_flags(listen, insecure) | given.flags()
        flags["train.local_steps"] = options.parse_local_steps(local_steps)
        flags |= {"project.include": include or None, "project.exclude": exclude or None}
        flags["warn_only"] = warn_only or None
        if command.rejoin(given, detach=detach):
            return
        target, checkpoint = command.open_run(given.output, given.resume)
        auto = given.resume == AUTO
        config = load_script_config(
            given.set_ or (), flags, None if auto else checkpoint, given.config
        )
        given.check_cluster(config)

        def show(line: Line) -> None:
            with contextlib.suppress(OSError, ValueError):
                command.print_line(line.stream, line.text)

        session = ScriptSession(
            result, output=target, join=given.join, checkpoint=checkpoint, peer_file=given.config
        )
        if auto and checkpoint is not None:
            check_same_script(checkpoint, config, script)
            if command.report_finished(session, config, script_hash(script)):
                return
        if given.starts_on_hosts(config):
            from nodes.cli.over_ssh import submit_to_hosts  # slow to import

            file = ScriptCommand.parse(script).require_file()
            inputs = partial(session.inputs, config, script)
            if submit_to_hosts(command, session, config, inputs, script=file, detach=detach):
                return
        elif detach:
            raise UserError("--detach needs --on ssh; elsewhere, run this command as a job")
        with name_listen_in_errors(listen):
            prepare = partial(session.prepare, config, script, show)
            command.run(session, prepare, linger=config.status.linger)
