"""Runs every fault scenario against plain aiozk and this project's session, and prints the results."""

from __future__ import annotations

import asyncio
import logging
import sys
from importlib.metadata import version
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated

import typer

from paramserver.cli.console import run_app
from paramserver.errors import NotReady, UserError
from tests.harness.faults.clients import AiozkClient, SessionClient
from tests.harness.faults.scenarios import SCENARIOS, run_scenario
from tests.harness.zookeeper.jars import ZooKeeperNotInstalled
from tests.harness.zookeeper.server import LocalEnsemble, NotServing

TICK = 200

app = typer.Typer(add_completion=False, pretty_exceptions_enable=False)


@app.command(help="Compare how plain aiozk and this project handle ZooKeeper faults.")
def faults(
    names: Annotated[
        list[str] | None,
        typer.Argument(metavar="[FAULT]…", help="Faults to inject (default: all)."),
    ] = None,
) -> None:
    """Print both results for each fault; exit with 1 if this project's session fails a scenario."""
    scenarios = {scenario.__name__.replace("_", "-"): scenario for scenario in SCENARIOS}
    for name in names or ():
        if name not in scenarios:
            raise UserError(f"unknown fault {name!r}: choose from {', '.join(scenarios)}")
    logging.disable(logging.CRITICAL)  # aiozk logs the faults that are printed below
    failed = 0
    try:
        with TemporaryDirectory(prefix="faults-") as directory:
            work_dir = Path(directory)
            with LocalEnsemble(work_dir / "zookeeper", 1, tick=TICK) as ensemble:
                for name in names or scenarios:
                    scenario = scenarios[name]
                    print(f"{name}: {(scenario.__doc__ or '').splitlines()[0]}")
                    for kind, client_type in (
                        (f"aiozk {version('aiozk')}", AiozkClient),
                        ("paramserver", SessionClient),
                    ):
                        failure = asyncio.run(
                            run_scenario(scenario, ensemble.address, client_type, work_dir)
                        )
                        failed += client_type is SessionClient and failure is not None
                        print(f"  {kind:13} {failure or 'passed'}", flush=True)
    except (ZooKeeperNotInstalled, NotServing) as error:
        raise NotReady(str(error)) from error
    if failed:
        sys.exit(1)


if __name__ == "__main__":
    run_app(app, "aiozk-faults")
