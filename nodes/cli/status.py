"""The command ``paramserver status``: the peers of a cluster, what each does, and the run under way."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Any

import typer

from paramserver.base.loop import run_loop
from paramserver.base.wording import format_columns, pluralize
from paramserver.cli.operate import connect_operator, resolve_cluster
from paramserver.cli.options import ConfigFile, Join, LocalRun, Secret, Sets, ZooKeeper
from paramserver.cli.tables import TableDocument, describe
from paramserver.training.events.progress import (
    format_activity,
    format_epoch,
    format_metrics,
    format_workers,
    is_training,
)
from paramserver.transport.tcp.sockets import is_local
from paramserver.wire.messages.run_document import RunDocument

if TYPE_CHECKING:
    from paramserver.coordination.coordinator import MemberInfo


def status(
    json_: Annotated[bool, typer.Option("--json", help="Print it as JSON.")] = False,
    local: LocalRun = None,
    join: Join = None,
    zookeeper: ZooKeeper = None,
    secret_file: Secret = None,
    config: ConfigFile = None,
    set_: Sets = None,
) -> None:
    """Show the peers of a cluster and its run: the run on this machine, unless an option names one."""
    from paramserver.client.operator import list_members
    from paramserver.status.document import encode_json

    target = resolve_cluster(local, join, zookeeper, secret_file, config, set_)

    async def fetch() -> dict[str, Any]:
        members = await list_members(target.cluster, target.join, target.secret)
        async with connect_operator(target, [member.address for member in members]) as client:
            state = await client.state()
            tables = describe(await client.cluster_map())
        return {
            "cluster": target.cluster.name,
            "peers": [_peer(member, tables, target.join) for member in members],
            "tables": tables,
            "run": state,
        }

    found = run_loop(fetch())
    print(encode_json(found).decode() if json_ else "\n".join(_lines(found)))


def _peer(member: MemberInfo, tables: dict[str, TableDocument], join: str | None) -> dict[str, Any]:
    """Return a peer with what it holds, and whether it hosts the coordinator at ``join``."""
    held = [
        one for table in tables.values() for one in table["peers"] if one["name"] == member.name
    ]
    return {
        **member.dump(),
        "coordinator": member.address == join,
        "slices": sum(one["slices"] for one in held),
        "copies": sum(one["copies"] for one in held),
    }


def _lines(found: dict[str, Any]) -> list[str]:
    """Return what was found in plain words."""
    peers, state = found["peers"], found["run"]
    multi_host = not all(is_local(peer["address"]) for peer in peers)
    rows = [
        (f"  {peer['name']}", peer["address"], _duties(peer), _page(peer, multi_host))
        for peer in sorted(peers, key=lambda peer: str(peer["name"]))
    ]
    lines = [f"cluster {found['cluster']}: {pluralize(len(peers), 'peer')}", *format_columns(rows)]
    if state is None:
        driver = next((peer for peer in peers if peer["driver"]), None)
        if driver is not None:
            return [*lines, f"a run has yet to begin: see {_page(driver, multi_host)}"]
        return [*lines, "no run is under way"]
    return [*lines, f"run {state['run']}: {_progress(state)}", *_worker_problems(state)]


def _duties(peer: dict[str, Any]) -> str:
    """Return what a peer does."""
    work = []
    if "shard" in peer["roles"]:
        held = [pluralize(peer["slices"], "slice")] if peer["slices"] else []
        held += [f"copies of {pluralize(peer['copies'], 'slice')}"] if peer["copies"] else []
        work.append(f"holds weights ({', '.join(held) or 'none yet'})")
    if "worker" in peer["roles"]:
        work.append(f"computes on {peer['device'] or 'its device'}")
    if peer["coordinator"]:
        work.append("hosts the coordinator")
    return ", ".join(work) or "holds and computes nothing"


def _page(peer: dict[str, Any], multi_host: bool) -> str:
    """Return where a peer's status page is; ``multi_host`` is True if the cluster has several machines."""
    page = f"http://{peer['status']}/"
    return f"{page} on its machine" if multi_host and is_local(peer["status"]) else page


def _progress(state: RunDocument) -> str:
    """Return how far a run is."""
    if not is_training(state):
        return format_activity(state) or str(state["status"])
    parts = [format_epoch(state), f"step {state['steps']:,}", *format_metrics(state)]
    return ", ".join(
        [*parts, f"{state['samples_per_second']:,.0f} examples/s", format_workers(state)]
    )


def _worker_problems(state: RunDocument) -> list[str]:
    """Return a line for each worker that is late or lost."""
    late = [f"  straggler {name}: {reason}" for name, reason in sorted(state["stragglers"].items())]
    return late + [
        f"  evicted {name}: {reason}" for name, reason in sorted(state["evicted"].items())
    ]
