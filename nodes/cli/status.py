"""The ``paramserver status`` command: show a cluster's peers and its runs."""

from __future__ import annotations

import asyncio
import json
from typing import TYPE_CHECKING, Annotated, Any

import typer

from nodes.run.advice import format_shares
from paramserver.base.loop import run_loop
from paramserver.base.wording import format_bytes, format_columns, pluralize
from paramserver.cli.operate import connect_operator, resolve_cluster
from paramserver.cli.options import ClusterOptions, Json, LocalRun
from paramserver.cli.tables import TableDocument, describe
from paramserver.config.secrets import read_status_token
from paramserver.errors import RequestFailed, UserError
from paramserver.monitor.events.progress import (
    format_activity,
    format_epoch,
    format_metrics,
    format_workers,
    is_training,
)
from paramserver.monitor.status.summary import describe_checkpoint, summarize_tables
from paramserver.rpc.tcp.sockets import is_local
from paramserver.scheduler.run_document import RunDocument, checkpoint_age

if TYPE_CHECKING:
    from paramserver.client.operator import Operator
    from paramserver.cluster.coordination.coordinator import MemberInfo
    from paramserver.cluster.listing import ListedRun


def status(
    cluster: ClusterOptions,
    json_: Json = False,
    token: Annotated[
        bool, typer.Option("--token", help="Print only the token of the status pages.")
    ] = False,
    local: LocalRun = None,
) -> None:
    """Show a cluster's health, peers, active runs and queue. Default: the run on this machine."""
    from paramserver.base.json_documents import encode_json
    from paramserver.client.operator import list_members
    from paramserver.cluster.listing import list_active, list_queued

    target = resolve_cluster(cluster, local)
    if token:
        found = read_status_token(cluster.load().status, target.secret)
        if found is None:
            raise UserError(
                "there is neither a secret nor status.token_file: each peer prints its own token"
            )
        print(json.dumps({"token": found}) if json_ else found)
        return

    async def fetch() -> dict[str, Any]:
        members = await list_members(target.cluster, target.join, target.secret)
        async with connect_operator(target, members) as client:
            cluster_map, health = await client.cluster_map(), await client.health()
            tables = describe(cluster_map, health.rows)
            listed, queue = list_active(cluster_map, members), list_queued(cluster_map)
            if target.run is not None and cluster_map.queued(target.run) is None:
                listed = [run for run in listed if run["name"] == client.run]
            runs = await asyncio.gather(*(_with_state(client, run) for run in listed))
        return {
            "cluster": target.cluster.name,
            "problems": health.problems,
            "peers": [_peer(member, tables, target.join) for member in members],
            "tables": tables,
            "shard_memory": {
                name: {"used": report["used"], "limit": report["limit"]}
                for name, report in health.rows.items()
            },
            "run": runs[0]["state"]
            if len(runs) == 1 and target.run in (None, runs[0]["name"])
            else None,
            "runs": runs,
            "queue": queue,
        }

    document = run_loop(fetch())
    print(encode_json(document).decode() if json_ else "\n".join(_lines(document)))


async def _with_state(client: Operator, run: ListedRun) -> dict[str, Any]:
    """Add a run's progress, or the error of its scheduler, which must not hide the other runs."""
    try:
        return {**run, "state": await client.state(run["name"]), "error": None}
    except RequestFailed as error:
        return {**run, "state": None, "error": str(error)}


def _peer(member: MemberInfo, tables: dict[str, TableDocument], join: str | None) -> dict[str, Any]:
    """Describe a peer: its membership record, slice counts and whether it hosts the coordinator."""
    held = [
        one for table in tables.values() for one in table["peers"] if one["name"] == member.name
    ]
    return {
        **member.dump(),
        "coordinator": member.address == join,
        "slices": sum(one["slices"] for one in held),
        "backups": sum(one["backups"] for one in held),
    }


def _lines(document: dict[str, Any]) -> list[str]:
    """Format the status document as lines of text."""
    peers, queue = document["peers"], document["queue"]
    multi_host = not all(is_local(peer["address"]) for peer in peers)
    rows = [
        (f"  {peer['name']}", peer["address"], _duties(peer), _page(peer, multi_host))
        for peer in sorted(peers, key=lambda peer: str(peer["name"]))
    ]
    problems = [f"  problem: {problem['message']}" for problem in document["problems"]]
    health = "degraded" if problems else "healthy"
    lines = [
        f"cluster {document['cluster']}: {pluralize(len(peers), 'peer')}, {health}",
        *problems,
        *format_columns(rows),
        *summarize_tables(document["tables"]),
        *_memory_lines(document),
    ]
    runs = [line for run in document["runs"] for line in _run_lines(run)]
    runs += [
        f"run {run['name']}: queued ({place} of {len(queue)}), waiting for {run['waits_for']}"
        for place, run in enumerate(queue, 1)
    ]
    if not runs:
        driver = next((peer for peer in peers if peer["driver"]), None)
        if driver is not None:
            return [*lines, f"a run is waiting to start: see {_page(driver, multi_host)}"]
        return [*lines, "no run in progress"]
    return [*lines, *runs]


def _memory_lines(document: dict[str, Any]) -> list[str]:
    """Describe each shard that has sparse tables: its primary rows, and how full it is."""
    sparse_tables = [
        rows for table in document["tables"].values() for rows in table.get("rows", {}).values()
    ]
    lines = []
    for name, memory in sorted(document["shard_memory"].items()):
        rows = sum(one["shards"][name]["rows"] for one in sparse_tables if name in one["shards"])
        used = f"{format_bytes(memory['used'])} of {format_bytes(memory['limit'])}"
        full = f"{100 * memory['used'] / max(memory['limit'], 1):.0f} % full"
        lines.append((f"shard {name}", pluralize(rows, "primary row"), used, full))
    return format_columns(lines, "<>>>")


def _run_lines(run: dict[str, Any]) -> list[str]:
    """Describe an active run and its workers; no lines if it has just ended."""
    if (state := run["state"]) is None:
        return [f"run {run['name']}: unreachable: {run['error']}"] if run["error"] else []
    return [
        f"run {state['run']}: {_progress(state)}",
        *_worker_times(state),
        *_worker_problems(state),
        *(f"  disabled {name}" for name in state["disabled"]),
        *([f"  waiting for {state['waits_for']}"] if state["waits_for"] else []),
        *([f"  {_checkpoint(state)}"] if is_training(state) else []),
    ]


def _duties(peer: dict[str, Any]) -> str:
    """Describe a peer's roles, and whether it is giving them up."""
    work = []
    if "shard" in peer["roles"]:
        held = [pluralize(peer["slices"], "primary slice")] if peer["slices"] else []
        held += [pluralize(peer["backups"], "backup slice")] if peer["backups"] else []
        work.append(f"shard ({', '.join(held) or 'no slices'})")
        if peer.get("placement_group"):
            work.append(f"placement group {peer['placement_group']}")
    if "worker" in peer["roles"]:
        work.append(f"worker ({peer['device'] or 'unknown device'})")
    if peer["coordinator"]:
        work.append("coordinator")
    if peer["driver"]:
        work.append("driver")
    if peer["leaving"]:
        work.append("draining")
    return ", ".join(work) or "no role"


def _page(peer: dict[str, Any], multi_host: bool) -> str:
    """Return a peer's status page URL, marking loopback URLs if the cluster spans several hosts."""
    page = f"http://{peer['status']}/"
    return f"{page} (on that host only)" if multi_host and is_local(peer["status"]) else page


def _progress(state: RunDocument) -> str:
    """Describe a run's progress in one line."""
    if not is_training(state):
        return format_activity(state) or str(state["status"])
    parts = [format_epoch(state), f"step {state['steps']:,}", *format_metrics(state)]
    speed = f"{state['samples_per_second']:,.0f} examples/s on average"
    return ", ".join([*parts, speed, format_workers(state)])


def _checkpoint(state: RunDocument) -> str:
    saved = state["checkpoint"]["directory"] is not None
    return describe_checkpoint(checkpoint_age(state), saved=saved)


def _worker_times(state: RunDocument) -> list[str]:
    """Return one line per active worker, with how it has spent its time."""
    times = state["time_breakdown"]["workers"]
    active = sorted(times.keys() & state["workers"].keys())
    return format_columns([(f"  {name}", *format_shares(times[name])) for name in active], "<>>>")


def _worker_problems(state: RunDocument) -> list[str]:
    """Return one line per straggler, evicted worker and worker that left."""
    return [
        f"  {name} left" if name in state["left"] else f"  {label} {name}: {reason}"
        for label, workers in (("straggler", state["stragglers"]), ("evicted", state["evicted"]))
        for name, reason in sorted(workers.items())
    ]
