"""The command ``scripts/zookeeper``: runs servers in the foreground until a signal."""

from __future__ import annotations

import contextlib
import signal
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory
from types import FrameType
from typing import Annotated

import typer

from paramserver.cli.console import run_app
from paramserver.errors import NotReady
from tests.harness.zookeeper.jars import ZooKeeperNotInstalled
from tests.harness.zookeeper.server import LocalEnsemble, NotServing

app = typer.Typer(add_completion=False, pretty_exceptions_enable=False)


@app.command(help="Run a local ZooKeeper for testing. Without --data, its data is deleted on exit.")
def zookeeper(
    servers: Annotated[int, typer.Option(min=1, max=9, help="1, or an ensemble of 3 or more.")] = 1,
    port: Annotated[int, typer.Option(help="The first server's port; 0: any free ports.")] = 2181,
    data: Annotated[Path | None, typer.Option(help="Directory for persistent data.")] = None,
    tick: Annotated[
        int, typer.Option(min=50, help="tickTime in ms; session timeouts are 2 to 20 ticks.")
    ] = 2000,
) -> None:
    """Start the servers, print their address once they serve, and wait for a signal."""
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, _end)
    try:
        with contextlib.suppress(_Terminated), contextlib.ExitStack() as stack:
            folder = data or Path(stack.enter_context(TemporaryDirectory(prefix="zookeeper-")))
            ensemble = stack.enter_context(LocalEnsemble(folder, servers, port=port, tick=tick))
            print(ensemble.address, flush=True)
            print("serving until Ctrl-C", file=sys.stderr)
            while all(server.runs() for server in ensemble.servers):
                time.sleep(1.0)
            raise NotServing(f"a server exited: see the log in {folder}")
    except (ZooKeeperNotInstalled, NotServing) as error:
        raise NotReady(str(error)) from error


class _Terminated(BaseException):
    """A termination signal was received."""


def _end(_number: int, _frame: FrameType | None) -> None:
    raise _Terminated


if __name__ == "__main__":
    run_app(app, "zookeeper")
