"""Plays every scenario with plain aiozk and with this project's session, and prints the outcomes."""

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
from tests.harness.faults.scenarios import SCENARIOS, play
from tests.harness.zookeeper.jars import ZooKeeperNotInstalled
from tests.harness.zookeeper.server import LocalEnsemble, NotServing

TICK = 200

app = typer.Typer(add_completion=False, pretty_exceptions_enable=False)


@app.command(
    help="Show what faults on the way to ZooKeeper do to plain aiozk, and to this project."
)
def faults(
    names: Annotated[
        list[str] | None,
        typer.Argument(metavar="[FAULT]…", help="Only these faults; without names all."),
    ] = None,
) -> None:
    """Print each fault with both outcomes; fail if this project's session did wrong."""
    there = {scenario.__name__.replace("_", "-"): scenario for scenario in SCENARIOS}
    for name in names or ():
        if name not in there:
            raise UserError(f"no fault {name!r}: there are {', '.join(there)}")
    logging.disable(logging.CRITICAL)  # aiozk logs the faults that are printed below
    wrong = 0
    try:
        with TemporaryDirectory(prefix="faults-") as folder:
            place = Path(folder)
            with LocalEnsemble(place / "zookeeper", 1, tick=TICK) as ensemble:
                for name in names or there:
                    scenario = there[name]
                    print(f"{name}: {(scenario.__doc__ or '').splitlines()[0]}")
                    for kind, make in (
                        (f"aiozk {version('aiozk')}", AiozkClient),
                        ("paramserver", SessionClient),
                    ):
                        found = asyncio.run(play(scenario, ensemble.address, make, place))
                        wrong += make is SessionClient and found is not None
                        print(f"  {kind:13} {found or 'did well'}", flush=True)
    except (ZooKeeperNotInstalled, NotServing) as error:
        raise NotReady(str(error)) from error
    if wrong:
        sys.exit(1)


if __name__ == "__main__":
    run_app(app, "aiozk-faults")
