"""The ``paramserver tables`` command: list or drop a cluster's tables."""

from __future__ import annotations

import json
from typing import Annotated

import typer

from paramserver.base.loop import run_loop
from paramserver.base.wording import echo
from paramserver.cli.console import confirm_deletion
from paramserver.cli.operate import connect_operator, resolve_cluster
from paramserver.cli.options import ClusterOptions, Json, LocalRun
from paramserver.errors import UserError
from paramserver.monitor.status.document import describe_tables
from paramserver.monitor.status.text import format_tables


def tables(
    cluster: ClusterOptions,
    words: Annotated[
        list[str] | None, typer.Argument(metavar="drop NAME", help="Drop the named tables.")
    ] = None,
    yes: Annotated[
        bool, typer.Option("--yes", help="Drop tables that have checkpoints without asking.")
    ] = False,
    json_: Json = False,
    local: LocalRun = None,
) -> None:
    """List a cluster's tables and the peers that store their slices, or drop tables."""
    names = (words or [])[1:]
    if words and (words[0] != "drop" or not names):
        raise UserError(f"tables {' '.join(words)}: expected `tables` or `tables drop NAME`")

    async def run(*, confirmed: bool) -> list[str]:
        """Return the tables whose checkpoints need a confirmation; nothing is dropped then."""
        async with connect_operator(resolve_cluster(cluster, local)) as client:
            durable = [name for name in names if await client.is_durable(name)]
            if durable and not confirmed:
                return durable
            for name in names:
                await client.drop_table(name)
                echo(f"dropped table {name}")
            if names:
                return []
            documents = describe_tables(await client.cluster_map(), (await client.health()).rows)
            if json_:
                print(json.dumps(documents))
            elif documents:
                print("\n".join(format_tables(documents)))
            else:
                echo("the cluster has no tables")
            return []

    # The question is asked outside the event loop, where Ctrl-C can interrupt it.
    if durable := run_loop(run(confirmed=yes)):
        confirm_deletion(f"the weights and checkpoints of {', '.join(durable)}", yes=False)
        run_loop(run(confirmed=True))
