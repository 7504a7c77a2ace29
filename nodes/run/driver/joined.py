"""Joins an existing cluster, and waits until it has the peers that a run needs."""

from __future__ import annotations

import asyncio
import contextlib
import shlex
from collections.abc import AsyncIterator
from dataclasses import replace

from nodes.run.driver.peers import peer_config
from nodes.run.options import join_options
from nodes.run.settings import RunSettings
from paramserver.base import announce, echo, new_identity, pluralize
from paramserver.cli import reachable_from_cluster
from paramserver.config import RECIPE_TASK, ClusterConfig, RunSpec, read_secret
from paramserver.errors import NotReady
from paramserver.monitor import RunPage
from paramserver.peer import Peer
from paramserver.training import BasePlan, missing_peers

FIRST_NOTICE_AFTER = 0.5
NOTICE_INTERVAL = 10.0
"""Seconds between notices about missing peers."""


@contextlib.asynccontextmanager
async def existing_cluster(
    settings: RunSettings, join: str | None, page: RunPage, *, reason: str, reachable: bool = False
) -> AsyncIterator[Peer]:
    """Join the cluster at ``join``, or else that of the configured ZooKeeper, as a driver.

    The user is told that the run needs this machine, and the ``reason``, which follows "because".
    A driver that hosts its run's scheduler must be ``reachable``, for operators on other machines.
    """
    config = peer_config(settings)
    secret = read_secret(config, join)
    if reachable:
        config = reachable_from_cluster(config, secret, join)
    peer = Peer(config, new_identity(None, "driver"), secret, join=join, candidate=False)
    async with peer.running(), page.attach(peer):
        announce(f"this machine must stay on: it drives the run, because {reason}")
        yield peer


async def spec_for_cluster(
    peer: Peer, cluster: ClusterConfig, plan: BasePlan[RunSpec], page: RunPage
) -> RunSpec:
    """Wait for ``cluster.min_workers`` workers and a shard, and return the run's specification.

    Args:
        peer: The driver's peer, from `existing_cluster`.
        cluster: The run's settings for the cluster.
        plan: What to train.
        page: The run's status page, which says what is missing.

    Raises:
        NotReady: The peers did not join within ``cluster.recovery_timeout`` seconds.
    """
    members = peer.coordinator.members
    page.waits_for = lambda: missing_peers(
        members.current.values(), plan.run, RECIPE_TASK, cluster.min_workers, 1
    )
    if not plan.tenure or plan.run not in peer.view.map.runs:  # else no worker may be needed
        await _wait_for_peers(peer, cluster, plan)
    workers = _count_peers(peer, plan.run)[0]
    most = cluster.max_workers
    workers = max(min(workers, most or workers), 1)
    return plan.spec(
        workers=workers, min_workers=cluster.min_workers, max_workers=most, min_shards=1
    )


def _count_peers(peer: Peer, run: str) -> tuple[int, int]:
    """Return the numbers of workers and shards that the cluster has for a run."""
    present = [one for one in peer.coordinator.members.current.values() if not one.leaving]
    workers = sum(one.serves(run, RECIPE_TASK) for one in present)
    return workers, sum("shard" in one.roles for one in present)


def _missing(
    cluster: ClusterConfig, plan: BasePlan[RunSpec], join: str | None, workers: int, shards: int
) -> tuple[str, str]:
    """Describe the peers that a cluster is missing for a run, and the commands that start them."""
    address = join or cluster.zookeeper.address or ""
    options = join_options(cluster, join)
    lacks = []
    commands = []
    if workers < cluster.min_workers:
        has = f", and has {workers}" if workers else ""
        lacks.append(f"{pluralize(cluster.min_workers, 'worker')}{has}")
        commands.append(f"`{shlex.join(['paramserver', 'worker', *options])}`")
    if not shards:
        lacks.append("a shard")
        commands.append(f"`{shlex.join(['paramserver', 'start', *options])}`")
    return (
        f"cluster {cluster.name} at {address} lacks {' and '.join(lacks)}",
        f"start one with {' and one with '.join(commands)}, or {_without_cluster(cluster, plan)}",
    )


def _without_cluster(cluster: ClusterConfig, plan: BasePlan[RunSpec]) -> str:
    """Return advice on how to train on this machine instead."""
    if plan.resume is None:
        return "train on this machine without --join, --zookeeper and --config"
    peers = ("--peers", "2") if cluster.zookeeper.address is not None else ()
    own = plan.resume.checkpoint.home
    command = replace(plan, cluster_options=()).resume_command(own, *peers)
    return f"resume on this machine with `{command}`"


async def _wait_for_peers(peer: Peer, cluster: ClusterConfig, plan: BasePlan[RunSpec]) -> None:
    """Wait until the cluster has the workers and the shard that the run needs.

    Raises:
        NotReady: They did not join within ``cluster.recovery_timeout`` seconds.
    """

    def enough() -> bool:
        workers, shards = _count_peers(peer, plan.run)
        return workers >= cluster.min_workers and shards > 0

    deadline = asyncio.get_running_loop().time() + cluster.recovery_timeout
    timeout = FIRST_NOTICE_AFTER
    is_first_notice = True
    while not await peer.coordinator.changes.until(enough, timeout):
        left = deadline - asyncio.get_running_loop().time()
        lacks, remedy = _missing(cluster, plan, peer.join, *_count_peers(peer, plan.run))
        if left <= 0:
            raise NotReady(
                f"{lacks} after {cluster.recovery_timeout:g} s (cluster.recovery_timeout): {remedy}"
            )
        if is_first_notice:  # Peers that were started along with the run need a few seconds.
            echo(f"waiting for peers to join cluster {cluster.name}")
        else:
            echo(f"{lacks}: waiting up to {left:.0f} s; {remedy}")
        is_first_notice = False
        timeout = min(left, NOTICE_INTERVAL)
