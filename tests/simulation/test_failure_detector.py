"""The failure detector in virtual time: which peers are removed, unreachable or left alone.

Faults affect a peer's inbound connections only, so its coordinator session stays alive.
"""

from __future__ import annotations

import asyncio
import functools
import logging
import random
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest

from paramserver.base.identity import PeerId
from paramserver.base.timing import (
    PROBE_INTERVAL,
    STORE_POLL_INTERVAL,
    STORE_POLL_PEERS,
    SUSPECT_AFTER_REFUSED,
)
from paramserver.cluster.failure_detector import FailureDetector
from paramserver.cluster.leader.service import Leader
from paramserver.config.sections import ClusterConfig, PeerConfig
from paramserver.peer.peer import Peer
from paramserver.rpc.tcp.liveness import idle_timeout_for
from paramserver.rpc.wire.handshake import Identity
from tests.harness.cluster import until
from tests.harness.simulation.cluster import FIRST_INCARNATION, StatusStub
from tests.harness.simulation.loop import Process, SimulatedLoop
from tests.harness.simulation.network import Fabric, SimulatedListener, SimulatedNetwork
from tests.harness.simulation.runner import unwind
from tests.harness.simulation.trace import Trace

SESSION = 30.0


class Cluster:
    """A leader that hosts the coordinator, and peers without roles that it monitors."""

    leader: Peer

    def __init__(self, caplog: pytest.LogCaptureFixture) -> None:
        self.loop = SimulatedLoop(1)
        self.fabric = Fabric(self.loop, Trace())
        self.stack = AsyncExitStack()
        self.log = caplog
        self._listeners: dict[Peer, SimulatedListener] = {}

    async def start(self, name: str, host: str = "other", **keys: Any) -> Peer:
        """Start a peer. Its listener is a separate process, which can be frozen on its own."""
        config = ClusterConfig(
            session_timeout=SESSION, timeout=SESSION, insecure=True, host=host, **keys
        )
        me = PeerId(name, FIRST_INCARNATION)
        network, inbound = (
            SimulatedNetwork(
                self.fabric, Process(name), Identity(config.name, *me), idle_timeout_for(SESSION)
            )
            for _ in range(2)
        )
        network.listen = inbound.listen
        peer = Peer(
            PeerConfig(cluster=config),
            me,
            b"",
            join=self.leader.address if self._listeners else None,
            network=network,
            clock=self.loop.time,
            open_page=StatusStub,
        )
        await self.stack.enter_async_context(peer.running())
        self._listeners[peer] = peer._listener
        return peer

    async def start_monitored(self, name: str, host: str = "other") -> Peer:
        """Start a peer and wait until the leader has connected to it."""
        peer = await self.start(name, host)
        await self.logged(f"monitoring {peer.me}")
        return peer

    async def logged(self, text: str) -> None:
        await until(lambda: text in self.log.text)

    def is_member(self, peer: Peer) -> bool:
        return peer.me.name in self.leader.coordinator.members.current

    @property
    def removals(self) -> int:
        return sum(one.name == "paramserver.coordination.removal" for one in self.log.records)

    def freeze(self, *peers: Peer) -> None:
        for peer in peers:
            self.loop.freeze(self._listeners[peer].process)

    def thaw(self) -> None:
        for process in tuple(self.loop.frozen):
            self.loop.thaw(process)

    def disconnect(self, peer: Peer) -> None:
        """Break a peer's inbound connections."""
        for link in list(self.fabric.links):
            if link.server.process is self._listeners[peer].process:
                link.sever()

    def refuse(self, peer: Peer) -> None:
        """Break a peer's inbound connections and refuse new ones."""
        del self.fabric.listeners[peer.address]
        self.disconnect(peer)

    def accept(self, peer: Peer) -> None:
        self.fabric.listeners[peer.address] = self._listeners[peer]


@pytest.fixture
def cluster(caplog: pytest.LogCaptureFixture) -> Iterator[Cluster]:
    caplog.set_level(logging.DEBUG)
    random.seed(1)
    cluster = Cluster(caplog)
    yield cluster
    unwind(cluster.loop)
    cluster.loop.close()


def simulated(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    """Run an async test on the simulated loop, after starting the leader."""

    async def run_test(cluster: Cluster, **fixtures: Any) -> None:
        async with cluster.stack:
            cluster.leader = await cluster.start("leader", "leader")
            await test(cluster, **fixtures)
            cluster.thaw()

    @functools.wraps(test)
    def run(cluster: Cluster, **fixtures: Any) -> None:
        cluster.loop.run_until_complete(run_test(cluster, **fixtures))

    return run


@simulated
async def test_briefly_refused_connections_remove_no_peer(cluster: Cluster) -> None:
    peer = await cluster.start_monitored("a")
    for _ in range(3):
        cluster.refuse(peer)
        await asyncio.sleep(SUSPECT_AFTER_REFUSED / 2)
        cluster.accept(peer)
        await asyncio.sleep(2 * SUSPECT_AFTER_REFUSED)
    assert f"{peer.me} is unreachable" in cluster.log.text
    assert cluster.removals == 0
    assert cluster.is_member(peer)


@simulated
async def test_removed_live_peer_registers_again_and_is_not_lost(cluster: Cluster) -> None:
    peer = await cluster.start_monitored("a")
    cluster.refuse(peer)
    await until(lambda: cluster.removals > 0)
    await until(lambda: cluster.is_member(peer))
    await asyncio.sleep(2 * SUSPECT_AFTER_REFUSED)
    assert cluster.leader.coordinator.removals.removed == frozenset()
    cluster.accept(peer)
    await asyncio.sleep(2 * SUSPECT_AFTER_REFUSED)
    removals = cluster.removals
    await asyncio.sleep(4 * SUSPECT_AFTER_REFUSED)
    assert cluster.removals == removals
    assert cluster.is_member(peer)


@pytest.mark.parametrize("offset", [-1, 1])
@pytest.mark.parametrize("answers", [False, True])
@simulated
async def test_namesake_at_the_address_of_a_peer_proves_its_death_only_by_answering(
    cluster: Cluster, offset: int, answers: bool
) -> None:
    """A connection that does not answer may be one to the peer's predecessor, left half open."""
    namesake = await cluster.start_monitored("a")
    if not answers:
        cluster.freeze(namesake)
    members = namesake.coordinator.members
    assert members.own_info is not None
    await members.register(replace(members.own_info, incarnation=FIRST_INCARNATION + offset))
    await asyncio.sleep(4 * SUSPECT_AFTER_REFUSED)
    assert (cluster.removals > 0) == answers


@simulated
async def test_frozen_peer_is_not_removed(cluster: Cluster) -> None:
    peer = await cluster.start_monitored("a")
    cluster.freeze(peer)
    cluster.disconnect(peer)
    await asyncio.sleep(4 * SUSPECT_AFTER_REFUSED)
    assert cluster.removals == 0
    assert cluster.is_member(peer)


@simulated
async def test_frozen_peer_is_unreachable_until_it_responds(cluster: Cluster) -> None:
    peer = await cluster.start_monitored("a")
    cluster.freeze(peer)
    await cluster.logged(f"{peer.me} is unreachable")
    cluster.thaw()
    await cluster.logged(f"{peer.me} is reachable again")
    assert cluster.is_member(peer)


@pytest.mark.parametrize("seconds", [1.0, 12.0])
def test_failure_timeout_of_the_leader_decides_when_a_peer_is_unreachable(
    cluster: Cluster, seconds: float
) -> None:
    async def freeze() -> float:
        async with cluster.stack:
            cluster.leader = await cluster.start("leader", "leader", failure_timeout=seconds)
            peer = await cluster.start_monitored("a")  # it has the default
            cluster.freeze(peer)
            started = cluster.loop.time()
            await cluster.logged(f"{peer.me} is unreachable")
            cluster.thaw()
            return cluster.loop.time() - started

    assert abs(cluster.loop.run_until_complete(freeze()) - seconds) <= PROBE_INTERVAL + 0.1


@pytest.mark.parametrize("phase", [0.0, 0.25, 0.5, 0.75])
@simulated
async def test_new_leader_does_not_wait_to_probe_its_dead_predecessor(
    cluster: Cluster, wakeups: list[Leader], monkeypatch: pytest.MonkeyPatch, phase: float
) -> None:
    """The leader dies at a ``phase`` of the interval between two probes, and its removal is slow."""
    old = await cluster.start_monitored("a")
    new = await cluster.start_monitored("b")
    await cluster.leader.coordinator.election.step_down()
    await asyncio.sleep((4 + phase) * PROBE_INTERVAL)
    assert old.coordinator.election.leads
    monkeypatch.setattr(new.coordinator.removals, "remove", lambda *_: asyncio.sleep(1.0))
    (successor,) = {one for one in wakeups if one.coordinator is new.coordinator}
    started = cluster.loop.time()
    cluster.refuse(old)
    await until(lambda: successor.last_view is not None)
    assert cluster.loop.time() - started < 0.3


@simulated
async def test_partitioned_leader_steps_down(cluster: Cluster) -> None:
    leader = cluster.leader.coordinator
    a = await cluster.start("a", "second")
    b = await cluster.start("b", "third")
    await cluster.start("neighbor", "leader")  # a peer on the same host says nothing of the network
    await until(lambda: len(leader.members.current) == 4)
    assert leader.election.term is not None
    cluster.freeze(a, b)
    await until(lambda: a.coordinator.election.term is not None)
    assert leader.election.term is None
    cluster.thaw()
    await until(lambda: b.coordinator.leader() == leader.leader() is not None)


@simulated
async def test_all_peers_of_a_silent_host_are_unreachable(cluster: Cluster) -> None:
    peers = [await cluster.start_monitored(name) for name in "ab"]
    cluster.freeze(*peers)
    for peer in peers:
        await cluster.logged(f"{peer.me} is unreachable")
    assert cluster.leader.coordinator.election.term is not None


@simulated
async def test_never_reachable_peer_does_not_mask_a_silent_peer(cluster: Cluster) -> None:
    peer = await cluster.start_monitored("a")
    hidden = await cluster.start("hidden", advertise="nowhere")
    await until(lambda: cluster.is_member(hidden))
    cluster.freeze(peer)
    await cluster.logged(f"{peer.me} is unreachable")
    assert cluster.leader.coordinator.election.term is not None


@pytest.fixture
def wakeups(monkeypatch: pytest.MonkeyPatch) -> list[Leader]:
    """Record the calls of `Leader.wake`."""
    calls = list[Leader]()
    wake = Leader.wake
    monkeypatch.setattr(Leader, "wake", lambda leader: (calls.append(leader), wake(leader)))
    return calls


@simulated
async def test_leader_wakes_when_a_peer_responds_after_a_missed_probe(
    cluster: Cluster, wakeups: list[Leader], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Until then a chain keeps a dead replica, even though that peer has left the cluster."""
    detectors = set[FailureDetector]()
    responds = True

    async def probe(detector: FailureDetector, *_: object) -> bool:
        detectors.add(detector)
        return responds

    monkeypatch.setattr(FailureDetector, "_send_probe", probe)
    await cluster.start("a")
    await until(lambda: len(detectors) == 1)
    (detector,) = detectors
    await until(lambda: not detector.unconfirmed)
    responds = False
    await until(lambda: len(detector.unconfirmed) == 1)
    assert not detector.unreachable
    wakeups.clear()
    responds = True
    await until(lambda: not detector.unconfirmed)
    assert wakeups


@simulated
async def test_cost_of_an_idle_cluster_is_linear_in_its_peers(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Neither a successful probe nor a peer's polling may cost more in a larger cluster."""
    scans = Mock(wraps=FailureDetector._report_changes)
    monkeypatch.setattr(FailureDetector, "_report_changes", lambda detector: scans(detector))
    peers = 8
    seconds = 40.0
    for index in range(1, peers):
        await cluster.start(f"peer-{index}")
    await asyncio.sleep(STORE_POLL_INTERVAL)
    scans.reset_mock()
    cluster.fabric.traffic.clear()
    await asyncio.sleep(seconds)
    assert cluster.fabric.traffic["Probe"].frames > 0
    assert cluster.leader.me not in {call.args[0].me for call in scans.call_args_list}
    lists = cluster.fabric.traffic["ListChildren"].frames / 2
    polls = STORE_POLL_PEERS * seconds / STORE_POLL_INTERVAL
    assert 0 < lists <= 3 * polls, "a poll reads three lists"
    reads = cluster.fabric.traffic["GetNode"].frames / 2
    assert 0 < reads <= 4 * polls, "it reads two candidates, the map and the health"
