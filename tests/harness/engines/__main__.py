"""The command ``scripts/engine``: starts an engine in a sandbox, and runs a command beside it."""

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
from tests.harness.engines.contract import Engine
from tests.harness.engines.ray import open_ray
from tests.harness.engines.slurm import run_slurm
from tests.harness.engines.spark import open_spark
from tests.harness.process import environment

ENGINES: dict[str, Callable[[Path], AbstractContextManager[Engine]]] = {
    "ray": lambda _: open_ray(nodes=3),  # one is a spare
    "spark": open_spark,
    "slurm": lambda _: run_slurm(),
}
PLACEHOLDER = "{}"

app = typer.Typer(add_completion=False, pretty_exceptions_enable=False)


@app.command(help="Start an engine without a network, run a command beside it, and stop both.")
def engine(
    name: Annotated[str, typer.Argument(help=f"{', '.join(ENGINES)}.")],
    command: Annotated[
        list[str], typer.Argument(help="{} stands for the options that select the engine.")
    ],
) -> None:
    """Exit with the command's exit code. SIGTERM and SIGHUP kill the engine and the command."""
    if name not in ENGINES:
        raise UserError(f"unknown engine {name!r}: use {', '.join(ENGINES)}")
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, _exit)
    # An engine may get a temporary HOME, in which every run would compile its kernels again.
    os.environ.setdefault("XDG_CACHE_HOME", os.path.expanduser("~/.cache"))
    with contextlib.ExitStack() as stack:
        directory = stack.enter_context(TemporaryDirectory(ignore_cleanup_errors=True))
        try:
            started = stack.enter_context(ENGINES[name](Path(directory)))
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
    run_app(app, "engine")
