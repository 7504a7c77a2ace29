"""Finds out for a driver why its run does not start, has stalled, or has disappeared."""

from __future__ import annotations

import logging
from collections.abc import Collection

from paramserver.base import (
    PROBE_TIMEOUT,
    describe_shortfall,
)
from paramserver.config import RunSpec
from paramserver.coordination import MemberInfo
from paramserver.errors import (
    ParamserverError,
    RequestFailed,
    StoreError,
    error_class,
)
from paramserver.scheduler import responds
from paramserver.training.context import PeerContext

log = logging.getLogger(__name__)


def missing_peers(
    members: Collection[MemberInfo], run: str, task: str, workers: int, shards: int
) -> str | None:
    """Describe the shortfall of `members` against the numbers of workers and shards that a run needs.

    Only the workers that can compute for the run with this name and kind of task count.

    Returns:
        A text such as "2 workers, has 1", or None if there are enough of both.
    """
    has_workers = sum(member.serves(run, task) for member in members)
    has_shards = sum("shard" in member.roles and not member.leaving for member in members)
    return describe_shortfall({"worker": (workers, has_workers), "shard": (shards, has_shards)})


def explain_no_contact(peer: PeerContext, spec: RunSpec) -> str | None:
    """Name a worker that is in the cluster although the scheduler never heard from it, if any."""
    members = peer.coordinator.members.current
    workers = sorted(name for name in members if members[name].serves(spec.name, spec.task))
    scheduler = peer.view.map.scheduler(spec.name)
    if not workers or scheduler is None:
        return None
    return (
        f"worker {workers[0]} has joined the cluster, but did not reach the run's scheduler at "
        f"{scheduler.address} within {spec.recovery_timeout:g} s: on that worker's machine, "
        "test the network with `paramserver doctor --join` (or --zookeeper)"
    )


async def probe_shards(peer: PeerContext, spec: RunSpec) -> None:
    """Check that a stalled run's replicas and reducers are alive while the coordinator is down.

    Without a coordinator there is no failover, so a run can stall while its scheduler responds.

    Raises:
        RequestFailed: One of these peers does not respond.
    """
    if peer.coordinator.state == "connected":
        return
    chains = peer.view.map.chains_of_run(spec.name)
    replicas = [member for chain in chains for member in chain.members]
    for member in dict.fromkeys([*replicas, *peer.view.map.reducers(spec.name)]):
        if not await responds(peer.pool, member, PROBE_TIMEOUT):
            raise RequestFailed(
                f"{member.name} at {member.address} does not respond, and failover is impossible "
                "while the coordinator is down"
            )


async def raise_outcome(peer: PeerContext, spec: RunSpec) -> None:
    """Raise the error with which the leader aborted the attempt ``spec``, if it did."""
    try:
        outcome = await peer.coordinator.records.get_outcome(spec.name)
    except StoreError as error:
        log.debug("the coordinator is unreachable: %s", error)
        return
    if outcome is not None and outcome.get("attempt", spec.attempt) == spec.attempt:
        message = outcome.get("error", "the leader aborted the run: its driver seemed dead")
        raise error_class(ParamserverError.exit_code, str(outcome.get("cause")))(str(message))
