"""The ``paramserver tables`` command: list or drop a cluster's tables."""

from __future__ import annotations

from typing import Annotated

import typer

from paramserver.base import echo
from paramserver.cli.console import confirm_deletion, print_result
from paramserver.cli.operate import resolve_cluster, run_operator
from paramserver.cli.options import ClusterOptions, Json, LocalRun
from paramserver.client import Operator
from paramserver.errors import UserError
from paramserver.monitor import describe_tables, format_tables


def tables(
    cluster: ClusterOptions,
    words: Annotated[list[str] | None, typer.Argument(metavar="drop NAME...", hidden=True)] = None,
    yes: Annotated[
        bool, typer.Option("--yes", help="Drop tables that have checkpoints without asking.")
    ] = False,
    json_: Json = False,
    local: LocalRun = None,
) -> None:
    """List a cluster's tables and the peers that store their slices, or drop tables.

    Examples:
        paramserver tables --join 127.0.0.1:7000
        paramserver tables drop NAME --join 127.0.0.1:7000
    """
    names = (words or [])[1:]
    if words and (words[0] != "drop" or not names):
        raise UserError(f"tables {' '.join(words)}: expected `tables` or `tables drop NAME`")

    target = resolve_cluster(cluster, local)

    async def show(client: Operator) -> None:
        health = await client.health()
        documents = describe_tables(await client.cluster_map(), health.rows)
        for problem in health.problems:
            echo(f"problem: {problem['message']}")
        if not documents and not json_:
            echo("the cluster has no tables")
        print_result(documents, format_tables(documents), json_=json_)

    async def find_durable(client: Operator) -> list[str]:
        return [name for name in names if await client.is_durable(name)]

    async def drop(client: Operator) -> None:
        for name in names:
            await client.drop_table(name)
            echo(f"dropped table {name}")
        print_result({"dropped": names}, [], json_=json_)

    # The question is asked outside the event loop, where Ctrl-C can interrupt it.
    if names:
        durable = run_operator(target, find_durable)
        if durable:
            confirm_deletion(f"the weights and checkpoints of {', '.join(durable)}", yes=yes)
    run_operator(target, drop if names else show)
