"""``scripts/manager``: starts a cluster manager in a sandbox, and runs a command beside it."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
from collections.abc import Callable
from contextlib import AbstractContextManager
from pathlib import Path
from tempfile import TemporaryDirectory
from types import FrameType
from typing import Annotated

import pytest
import typer

from paramserver.cli.console import run_app
from paramserver.errors import NotReady, UserError
from tests.harness.managers.contract import Manager
from tests.harness.managers.ray import open_ray
from tests.harness.managers.slurm import run_slurm
from tests.harness.managers.spark import open_spark
from tests.harness.managers.ssh import open_ssh
from tests.harness.process import environment

MANAGERS: dict[str, Callable[[Path], AbstractContextManager[Manager]]] = {
    "ray": lambda _: open_ray(nodes=3, cpus=2),  # each has room for a worker and a shard
    "spark": open_spark,
    "slurm": lambda _: run_slurm(),
    "ssh": lambda _: open_ssh(),
    "ssh-firewall": lambda _: open_ssh(only_port_22=True),
}
PLACEHOLDER = "{}"

app = typer.Typer(add_completion=False, pretty_exceptions_enable=False)


@app.command(
    help="Start a cluster manager without a network, run a command beside it, and stop both."
)
def manager(
    name: Annotated[str, typer.Argument(help=f"{', '.join(MANAGERS)}.")],
    command: Annotated[
        list[str], typer.Argument(help="{} stands for the options that select the cluster manager.")
    ],
) -> None:
    """Exit with the command's exit code. SIGTERM and SIGHUP kill the manager and the command."""
    if name not in MANAGERS:
        raise UserError(f"unknown cluster manager {name!r}: use {', '.join(MANAGERS)}")
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, _exit)
    # A cluster manager may get a temporary HOME, in which every run would compile its kernels again.
    os.environ.setdefault("XDG_CACHE_HOME", os.path.expanduser("~/.cache"))
    with contextlib.ExitStack() as stack:
        directory = stack.enter_context(TemporaryDirectory(ignore_cleanup_errors=True))
        try:
            started = stack.enter_context(MANAGERS[name](Path(directory)))
        except (pytest.skip.Exception, AssertionError) as error:
            raise NotReady(f"cannot start {name}: {error}") from error
        words = [
            word for one in command for word in (started.options if one == PLACEHOLDER else [one])
        ]
        # The terminal sends Ctrl-C to the command too, which may take its time to stop.
        signal.signal(signal.SIGINT, lambda *_: None)
        env = environment(**started.environment)
        code = subprocess.run([*started.sandbox.prefix, *words], env=env, check=False).returncode
    raise typer.Exit(code if code >= 0 else 128 - code)


def _exit(number: int, _frame: FrameType | None) -> None:
    raise SystemExit(128 + number)


if __name__ == "__main__":
    run_app(app, "manager")
