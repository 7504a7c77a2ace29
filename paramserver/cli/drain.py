"""The ``paramserver drain`` command: empty a peer, so that it can be stopped."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated

import typer

from paramserver.base import did_you_mean, echo, pluralize, run_loop
from paramserver.cli.console import print_result
from paramserver.cli.operate import connect_operator, resolve_cluster
from paramserver.cli.options import ClusterOptions, Json, LocalRun
from paramserver.config import is_tunneled
from paramserver.errors import UserError

if TYPE_CHECKING:
    from paramserver.coordination import MemberInfo


def drain(
    cluster: ClusterOptions,
    name: Annotated[str, typer.Argument(metavar="NAME", help="The peer, as `status` lists it.")],
    json_: Json = False,
    local: LocalRun = None,
) -> None:
    """Move a peer's slices and work to other peers, and wait until it is empty.

    The peer keeps running, and gets no slices or work until it is restarted.

    Examples:
        paramserver drain NAME --join 127.0.0.1:7000
    """
    from paramserver.client import list_members

    target = resolve_cluster(cluster, local)

    async def run() -> None:
        started = time.monotonic()
        members = await list_members(target.cluster, target.join, target.secret)
        peer = _find(name, members)
        async with connect_operator(target, members) as client:
            before, after = await client.drain(peer, target.cluster.recovery_timeout, echo)
            cluster_map = await client.cluster_map()
        short = sorted(
            {c.owner.name for c in cluster_map.chains if c.slices and len(c.members) < c.replicas}
        )
        if short and "shard" in peer.roles:
            echo(f"warning: fewer replicas than configured for {', '.join(short):.200}")
        if cluster_map.runs and _is_last_worker(peer, members):
            echo(
                f"warning: {name} was the last worker: the run fails unless another one joins "
                "within cluster.recovery_timeout"
            )
        document = {
            "peer": name,
            "slices": before.slices,
            "schedulers": before.schedulers,
            "safe_to_stop": not after.hosts_coordinator,
            "under_replicated": short,
            "seconds": time.monotonic() - started,
        }
        advice = (
            "keep it running, because it hosts the coordinator"
            if after.hosts_coordinator
            else "it is safe to stop"
        )
        held = f", which held {pluralize(before.slices, 'slice')}" if before.slices else ""
        print_result(document, [f"drained {name}{held}: {advice}"], json_=json_)

    run_loop(run())


def _find(name: str, members: Sequence[MemberInfo]) -> MemberInfo:
    """Return the member with this name; raise `UserError` if there is none that can be drained."""
    peers = {member.name: member for member in members if not member.driver}
    if name not in peers:
        hint = did_you_mean(name, [*peers]) or f"; it has {', '.join(sorted(peers)):.200}"
        raise UserError(f"the cluster has no shard or worker named {name!r:.100}{hint}")
    if is_tunneled(peers[name].host):
        raise UserError(
            f"{name} accepts no connections, and holds no slices: to take its work away, run "
            f"`paramserver runs set workers.{name}.enabled=false`"
        )
    return peers[name]


def _is_last_worker(peer: MemberInfo, members: Sequence[MemberInfo]) -> bool:
    """Return True if ``peer`` is the only member that still takes work."""
    return [one.name for one in members if "worker" in one.roles and not one.leaving] == [peer.name]
