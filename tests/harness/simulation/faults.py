"""Fault injection for a simulated cluster."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import NamedTuple

from paramserver.cluster.history import initial_map
from paramserver.coordination.node_data import encode
from paramserver.coordination.store.interface import ANY, Create, Delete, Set
from paramserver.coordination.store.messages import Transact
from paramserver.errors import StoreError
from paramserver.scheduler.messages import CheckpointDone, Report
from paramserver.shard.messages import Pull
from tests.harness.simulation.cluster import Cluster, Member

SLOW_DISK = 20.0
"""Seconds for which a disk is slow."""
SLOW_DEVICE = 3.0
"""Maximum duration of a computation on a slow device, in multiples of the cluster timeout."""
STALL = 0.35
"""Seconds for which replication stalls before a crash: about one step, and well below a timeout."""


class Fault(NamedTuple):
    """A fault that starts ``at`` seconds into the run and lasts for ``seconds``.

    It affects the peer ``target``; a link fault affects its links to ``other``. A crash that
    ``stalls`` first holds back what the peer sends to a backup, so that the failover undoes a step.
    With ``after_checkpoint``, ``at`` counts from the run's first checkpoint instead. With
    ``at_pull``, the stall ends as soon as a worker pulls, as it does after an early reply if the run
    has compression.
    """

    kind: str
    at: float
    seconds: float
    target: str
    other: str
    stalls: bool = False
    after_checkpoint: bool = False
    at_pull: bool = False

    def __str__(self) -> str:
        kind = f"stall and {self.kind}" if self.stalls else self.kind
        start = "checkpoint + " * self.after_checkpoint + f"{self.at:.2f}"
        return f"{kind} {self.target}/{self.other} at {start} for {self.seconds:.2f} s"


async def inject(cluster: Cluster, fault: Fault) -> None:
    """Wait for a fault's start time, inject it, and undo it after its duration."""
    if fault.after_checkpoint:
        await _wait_for_request(cluster, lambda request: isinstance(request, CheckpointDone))
    await asyncio.sleep(fault.at)
    cluster.record(f"fault: {fault}")
    await _FAULTS[fault.kind](cluster, fault)
    cluster.record(f"fault ended: {fault.kind}")


async def _wait_for_request(cluster: Cluster, matches: Callable[[object], bool]) -> None:
    """Wait until any peer receives a matching request. The end of the run cancels the wait."""
    received = asyncio.Event()

    def on_request(request: object) -> None:
        if matches(request):
            received.set()

    cluster.fabric.request_hooks.append(on_request)
    await received.wait()


async def _wait_for_pull(cluster: Cluster) -> None:
    """Wait until a worker pulls weights that may not be committed yet, for at most `STALL` seconds."""
    pull = _wait_for_request(
        cluster, lambda request: isinstance(request, Pull) and request.uncommitted
    )
    with contextlib.suppress(TimeoutError):
        await asyncio.wait_for(pull, STALL)


async def _cut(cluster: Cluster, fault: Fault) -> None:
    """Break every link between two peers."""
    cluster.fabric.cut(fault.target, fault.other)


async def _half_open(cluster: Cluster, fault: Fault) -> None:
    """Drop one direction of two peers' links, like a firewall that lost their state."""
    cluster.fabric.drop_one_way(fault.target, fault.other)


async def _partition(cluster: Cluster, fault: Fault) -> None:
    """Partition two peers in one direction."""
    direction = fault.target, fault.other
    cluster.fabric.silent.add(direction)
    try:
        await asyncio.sleep(fault.seconds)
    finally:
        cluster.fabric.heal(direction)


async def _lossy(cluster: Cluster, fault: Fault) -> None:
    """Drop random requests and replies on all links."""
    before = cluster.fabric.lossy
    cluster.fabric.lossy = 0.05
    try:
        await asyncio.sleep(fault.seconds)
    finally:
        cluster.fabric.lossy = before


async def _freeze(cluster: Cluster, fault: Fault) -> None:
    """Suspend one peer."""
    await _suspend(cluster, [cluster.member(fault.target)], fault.seconds)


async def _freeze_all(cluster: Cluster, fault: Fault) -> None:
    """Suspend all peers at once, as when their machine sleeps."""
    await _suspend(cluster, [cluster.host, *cluster.members], fault.seconds)


async def _suspend(cluster: Cluster, members: list[Member], seconds: float) -> None:
    loop = cluster.fabric.loop
    processes = [member.process for member in members if not member.process.frozen]
    for process in processes:
        loop.freeze(process)
    try:
        await asyncio.sleep(seconds)
    finally:
        for process in processes:
            loop.thaw(process)


async def _crash(cluster: Cluster, fault: Fault) -> None:
    """Crash and restart a peer. The host is exempt, because its coordinator cannot recover."""
    member = cluster.member(fault.target)
    if member is cluster.host or member.down or not member.starts:
        return
    stalled = _link_to_a_backup(member) if fault.stalls else None
    if stalled is not None:
        cluster.fabric.silent.add(stalled)
        await (_wait_for_pull(cluster) if fault.at_pull else asyncio.sleep(STALL))
    member.crash(silently=fault.other == "host")
    try:
        await asyncio.sleep(fault.seconds)
    finally:
        if stalled is not None:
            cluster.fabric.heal(stalled)
        member.start()


async def _terminate(cluster: Cluster, fault: Fault) -> None:
    """Drain and restart a peer, as after SIGTERM. If it has a last replica, that stops the run."""
    member = cluster.member(fault.target)
    peer = member.peer
    if member.down or peer is None or peer._drain is None:
        return
    member.down = True
    try:
        await member.terminate()
        await asyncio.sleep(fault.seconds)
    finally:
        member.crash(silently=False)
        member.start()


def _link_to_a_backup(member: Member) -> tuple[str, str] | None:
    """Return the names of a member and its successor in a slice's chain that it heads, if any."""
    if member.peer is not None:
        cluster_map = member.peer.view.map
        for run in cluster_map.runs:
            for chain in cluster_map.chains_of_run(run):
                if (
                    chain.slices
                    and len(chain.members) > 1
                    and chain.members[0].id == member.peer.me
                ):
                    return chain.members[0].name, chain.members[1].name
    return None


async def _slow_disk(cluster: Cluster, fault: Fault) -> None:
    """Slow down checkpoint writes."""
    process = cluster.host.process
    before = process.disk
    process.disk = fault.seconds
    try:
        await asyncio.sleep(SLOW_DISK)
    finally:
        process.disk = before


async def _slow_device(cluster: Cluster, fault: Fault) -> None:
    """Slow down one peer's computations; the peer stays responsive."""
    member = cluster.member(fault.target)
    process = member.process
    process.work = SLOW_DEVICE * cluster.config.cluster.timeout
    try:
        await asyncio.sleep(fault.seconds)
    finally:
        process.work = cluster.work / member.speed


async def _not_finite(cluster: Cluster, fault: Fault) -> None:
    """Let a worker's device produce NaN, after a part of the gradient has been sent."""
    cluster.member(fault.target).process.next_gradient_is_nan = True


async def _depose(cluster: Cluster, fault: Fault) -> None:
    """End the leader's session or term just before its next map write, or after a delay.

    The leader finds out later than the coordinator, so another peer may be elected first.
    """
    hooks = cluster.fabric.request_hooks

    def depose() -> None:
        hooks.remove(on_request)
        leader = cluster.leader()
        if leader is None:
            return
        path, owner = leader
        if fault.other == "host":
            cluster.tree.end(owner)
        else:
            cluster.write(Delete(path, ANY))

    def on_request(request: object) -> None:
        if isinstance(request, Transact) and cluster.writes_map(request):
            depose()

    hooks.append(on_request)
    try:
        await asyncio.sleep(fault.seconds)
        if on_request in hooks:
            depose()
    finally:
        if on_request in hooks:
            hooks.remove(on_request)


async def _late_failover(cluster: Cluster, fault: Fault) -> None:
    """Depose a slice's primary as soon as the worker ``other`` is idle, and let it find out late.

    Only that worker can still reach the primary, and it has no push whose failure would tell it of the
    failover. The coordinator's messages to it are held back from the moment at which the map changes.
    """
    fabric = cluster.fabric
    has_trained = False

    def is_idle(request: object) -> bool:
        nonlocal has_trained
        if not isinstance(request, Report) or request.worker != fault.other:
            return False
        has_trained = has_trained or request.deltas is not None
        return has_trained and request.wants_work

    await _wait_for_request(cluster, is_idle)
    cluster_map = (await cluster.host.running()).view.map
    (run,) = cluster_map.runs
    scheduler = cluster_map.scheduler(run)
    primaries = (chain.members[0] for chain in cluster_map.chains_of_run(run))
    primary = next(one.name for one in primaries if one != scheduler)
    others = [one.name for one in (cluster.host, *cluster.members) if one.name != fault.other]
    held = [(primary, name) for name in others if name != primary]
    held += [(name, primary) for name in others if name != primary]
    fabric.silent.update(held)
    # Probes would take so long to find the primary dead that its read lease would have expired.
    cluster.tree.end((await cluster.member(primary).running()).coordinator.session.id)
    try:
        await _wait_for_request(
            cluster, lambda request: isinstance(request, Transact) and cluster.writes_map(request)
        )
        held.append((cluster.host.name, fault.other))
        fabric.silent.update(held)
        await asyncio.sleep(fault.seconds)
    finally:
        for direction in held:
            fabric.heal(direction)


async def _old_map(cluster: Cluster, fault: Fault) -> None:
    """Roll the stored cluster map back to the first one, as if restored from a backup."""
    cluster.write(Set(f"{cluster.base}/map", cluster.first_map, ANY))


async def _lost_state(cluster: Cluster, fault: Fault) -> None:
    """Let the coordinator lose its sessions, the map and the runs, while one peer is cut off."""
    tree = cluster.tree
    base = cluster.base
    own = cluster.host.peer.coordinator.session.id if cluster.host.peer else 0
    with contextlib.suppress(StoreError):
        for folder in ("config", "outcomes"):
            for name in tree.children(f"{base}/{folder}"):
                cluster.write(Delete(f"{base}/{folder}/{name}", ANY))
    cluster.write(Set(f"{base}/map", encode({"request": "", "value": initial_map().dump()}), ANY))
    for session in [*tree.sessions]:
        if session != own:
            tree.end(session)
    late = fault.target if fault.target != "host" else fault.other
    await _partition(cluster, fault._replace(target=late, other="host"))


async def _invalid_nodes(cluster: Cluster, fault: Fault) -> None:
    """Write invalid nodes to the coordination store, and delete them later."""
    base = cluster.base
    written: list[str] = []
    for path in (
        f"config/{fault.target}",
        f"outcomes/{fault.other}",
        "members/unknown",
        "election/x",
    ):
        data = cluster.fabric.loop.random.choice((b"", b"\xff\x00", b"[]", b'{"version": 99}'))
        try:
            cluster.write(Create(f"{base}/{path}", data))
            written.append(f"{base}/{path}")
        except StoreError:
            continue  # the parent node does not exist yet
    try:
        await asyncio.sleep(fault.seconds)
    finally:
        for path in written:
            with contextlib.suppress(StoreError):  # the leader may have deleted it
                cluster.write(Delete(path, ANY))


_FAULTS: dict[str, Callable[[Cluster, Fault], Awaitable[None]]] = {
    "cut": _cut,
    "half-open": _half_open,
    "partition": _partition,
    "lossy": _lossy,
    "freeze": _freeze,
    "freeze all": _freeze_all,
    "crash": _crash,
    "slow disk": _slow_disk,
    "slow device": _slow_device,
    "depose": _depose,
    "old map": _old_map,
    "invalid nodes": _invalid_nodes,
}
KINDS = tuple(_FAULTS)
TERMINATE = "terminate"
"""A further kind, for scenarios in which a stopped run is resumed."""
_FAULTS[TERMINATE] = _terminate
NOT_FINITE = "not finite"
"""A further kind, for scenarios with a worker to spare: the run bans the one that it hits."""
_FAULTS[NOT_FINITE] = _not_finite
LOST_STATE = "lost state"
"""A further kind, which takes the place of some faults "old map"."""
_FAULTS[LOST_STATE] = _lost_state
LATE_FAILOVER = "late failover"
"""A further kind, for a run with deltas whose shards are not workers."""
_FAULTS[LATE_FAILOVER] = _late_failover
