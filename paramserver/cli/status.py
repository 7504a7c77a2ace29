"""The ``paramserver status`` command: show a cluster's peers and its runs."""

from __future__ import annotations

import asyncio
import json
from typing import Annotated

import typer
from pydantic import RootModel

from paramserver.base import encode_json, run_loop
from paramserver.cli.operate import connect_operator, resolve_cluster
from paramserver.cli.options import ClusterOptions, Json, LocalRun
from paramserver.client import Operator
from paramserver.config import parse_strict, read_status_tokens
from paramserver.coordination import MemberInfo
from paramserver.errors import NotReady, RequestFailed, UserError
from paramserver.monitor import RunFacts, Status, describe_cluster, format_status
from paramserver.monitor.status.messages import GetLastRun


def status(
    cluster: ClusterOptions,
    json_: Json = False,
    token: Annotated[
        bool, typer.Option("--token", help="Print only the token of the status pages.")
    ] = False,
    local: LocalRun = None,
) -> None:
    """Show a cluster's health, peers, active runs and queue. Default: the run on this machine.

    Examples:
        paramserver status --join 127.0.0.1:7000
    """
    target = resolve_cluster(cluster, local)
    if token:
        found = read_status_tokens(cluster.load().status, target.secret)()
        if not found:
            raise UserError(
                "there is neither a secret nor status.token_file: each peer prints its own token"
            )
        print(json.dumps({"token": found[0]}) if json_ else found[0])
        return

    async def fetch() -> Status:
        async with connect_operator(target) as client:
            cluster_map = await client.cluster_map()
            health = await client.health()
            if health.coordinator is None:
                raise NotReady("the peer that has answered is still waiting for its coordinator")
            members = parse_strict(RootModel[list[MemberInfo]], health.members).root
            names = list(cluster_map.runs)
            if target.run is not None and cluster_map.queued(target.run) is None:
                names = [name for name in names if name == client.run]
            found = await asyncio.gather(*(_ask_scheduler(client, name) for name in names))
            last = None if cluster_map.runs else await client.ask_any_peer(GetLastRun())
        runs = {run.name: run for run in found if run is not None}
        is_only = len(runs) == 1 and target.run in (None, *runs)
        shown = next(iter(runs.values())) if is_only else None
        name = target.cluster.name
        document = describe_cluster(name, cluster_map, members, health, runs.values(), shown)
        document["runs"] = [run for run in document["runs"] if run["name"] in runs]
        if last is not None:
            document["last_run"] = last.document
            document["overview"] = last.overview
        return document

    document = run_loop(fetch())
    print(encode_json(document).decode() if json_ else "\n".join(format_status(document)))


async def _ask_scheduler(client: Operator, run: str) -> RunFacts | None:
    """Return what a run's scheduler says, or None if the run has just ended.

    A failure is part of the result instead of being raised, so that the other runs are still shown.
    """
    try:
        state = await client.state(run)
    except RequestFailed as error:
        return RunFacts(run, unreachable=f"unreachable: {error}")
    return RunFacts(run, state) if state is not None else None
