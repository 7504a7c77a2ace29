"""Which peers are removed as dead, and which are not: real sockets in one loop."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator
from typing import Any

import pytest

from paramserver.base.identity import new_identity
from paramserver.base.timing import MAX_MISSED_PROBES, PROBE_INTERVAL, SUSPECT_AFTER_REFUSED
from paramserver.cluster.failure_detector import FailureDetector
from paramserver.cluster.leader import Leader
from paramserver.config.sections import ClusterConfig, PeerConfig
from paramserver.errors import Unsupported
from paramserver.peer.peer import Peer
from paramserver.wire.messages.replication import ReplicateSlices
from tests.harness.cluster import until
from tests.harness.faults.proxy import Proxy

SECRET = b"a secret for tests"
OWN, ADVERTISED = "127.0.0.2", "127.0.0.3"
SESSION = 30.0


def config(**cluster: Any) -> PeerConfig:
    return PeerConfig(
        cluster=ClusterConfig(session_timeout=SESSION, timeout=SESSION, insecure=True, **cluster)
    )


@contextlib.asynccontextmanager
async def spare(
    name: str, leader: Peer, advertise: str = ADVERTISED
) -> AsyncIterator[tuple[Peer, Proxy]]:
    """Run another peer, and the way by which others reach it."""
    peer = Peer(
        config(host=OWN, advertise=advertise), new_identity(name), SECRET, join=leader.address
    )
    async with peer.running():
        port = peer.address.rpartition(":")[2]
        way = Proxy(f"{OWN}:{port}", int(port), host=advertise)
        await way.start()
        try:
            yield peer, way
        finally:
            await way.close()


@contextlib.asynccontextmanager
async def watched() -> AsyncIterator[tuple[Peer, Peer, Proxy]]:
    """Run a leader that watches over a spare, and the way by which others reach the spare."""
    leader = Peer(config(), new_identity("leader"), SECRET)
    async with leader.running(), spare("spare", leader) as (other, way):
        yield leader, other, way


async def away(way: Proxy, seconds: float) -> None:
    """Refuse connections at the way for so long."""
    await way.close()
    await asyncio.sleep(seconds)
    way.refuses = False
    await way.start()


def removals(caplog: pytest.LogCaptureFixture) -> int:
    return sum("was seen dead" in record.message for record in caplog.records)


async def test_an_address_that_refuses_for_a_moment_removes_no_peer(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.DEBUG)
    async with watched() as (leader, _, way):
        await until(lambda: "watching over spare" in caplog.text)
        for _ in range(3):
            await away(way, SUSPECT_AFTER_REFUSED / 2)
            await asyncio.sleep(2 * SUSPECT_AFTER_REFUSED)
        assert removals(caplog) == 0
        assert "spare" in leader.coordinator.members.current


async def test_a_living_peer_registers_again_and_is_not_counted_as_lost(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.DEBUG)
    async with watched() as (leader, _, way):
        await until(lambda: "watching over spare" in caplog.text)
        await way.close()
        await until(lambda: removals(caplog) > 0)
        await until(lambda: "spare" in leader.coordinator.members.current)
        await asyncio.sleep(2 * SUSPECT_AFTER_REFUSED)
        # A peer that cannot be reached from here is not counted as lost while it registers again.
        assert leader.coordinator.removals.removed == frozenset()
        way.refuses = False
        await way.start()
        await asyncio.sleep(2 * SUSPECT_AFTER_REFUSED)
        made = removals(caplog)
        await asyncio.sleep(4 * SUSPECT_AFTER_REFUSED)
        assert removals(caplog) == made
        assert "spare" in leader.coordinator.members.current


async def test_a_frozen_peer_is_not_removed(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG)
    async with watched() as (leader, _, way):
        await until(lambda: "watching over spare" in caplog.text)
        way.frozen = True
        way.cut(refuse=False)
        await asyncio.sleep(4 * SUSPECT_AFTER_REFUSED)
        assert removals(caplog) == 0
        assert "spare" in leader.coordinator.members.current
        way.frozen = False


async def test_a_frozen_peer_is_out_until_it_answers(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG)
    async with watched() as (leader, spare, way):
        await until(lambda: "watching over spare" in caplog.text)
        way.frozen = True
        await until(lambda: f"{spare.me} is out of reach" in caplog.text)
        way.frozen = False
        await until(lambda: f"{spare.me} is in reach again" in caplog.text)
        assert "spare" in leader.coordinator.members.current


async def test_a_peer_that_a_large_body_is_on_its_way_to_is_in_reach(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.DEBUG)
    async with watched() as (leader, spare, way):
        await until(lambda: "watching over spare" in caplog.text)
        way.rate = 4e6
        body = bytes(int(1.5 * PROBE_INTERVAL * MAX_MISSED_PROBES * way.rate))
        with pytest.raises(Unsupported):
            await leader.pool.request(
                spare.address, ReplicateSlices("t", []), [body], timeout=SESSION
            )
        assert "out of reach" not in caplog.text


async def test_a_leader_that_reaches_nobody_lets_another_lead() -> None:
    leader = Peer(config(), new_identity("leader"), SECRET)
    async with (
        leader.running(),
        spare("a", leader, "127.0.0.3") as (a, way),
        spare("b", leader, "127.0.0.4") as (b, other),
        contextlib.AsyncExitStack() as others,
    ):
        # One on the leader's own host tells nothing of its network.
        neighbor = Peer(config(), new_identity("neighbor"), SECRET, join=leader.address)
        await others.enter_async_context(neighbor.running())
        await until(lambda: len(leader.coordinator.members.current) == 4)
        assert leader.coordinator.election.term is not None
        way.frozen = other.frozen = True
        await until(lambda: a.coordinator.election.term is not None)
        assert leader.coordinator.election.term is None
        way.frozen = other.frozen = False
        await until(lambda: b.coordinator.leader() == leader.coordinator.leader() is not None)


async def test_the_peers_of_a_machine_that_falls_silent_are_out(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.DEBUG)
    leader = Peer(config(), new_identity("leader"), SECRET)
    async with leader.running(), spare("a", leader) as (a, way), spare("b", leader) as (b, other):
        await until(lambda: len(leader.coordinator.members.current) == 3)
        way.frozen = other.frozen = True
        await until(lambda: all(f"{one.me} is out of reach" in caplog.text for one in (a, b)))
        assert leader.coordinator.election.term is not None
        way.frozen = other.frozen = False


async def test_a_peer_that_only_its_host_can_reach_hides_no_silent_one(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.DEBUG)
    leader = Peer(config(), new_identity("leader"), SECRET)
    async with leader.running(), spare("a", leader) as (a, way):
        await until(lambda: f"watching over {a.me}" in caplog.text)
        nowhere = config(host=OWN, advertise="127.0.0.4")
        alone = Peer(nowhere, new_identity("alone"), SECRET, join=leader.address)
        async with alone.running():
            await until(lambda: len(leader.coordinator.members.current) == 3)
            way.frozen = True
            await until(lambda: f"{a.me} is out of reach" in caplog.text)
            assert leader.coordinator.election.term is not None
            way.frozen = False


async def test_a_dead_peer_is_removed_within_a_second(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG)
    async with watched() as (leader, spare, way):
        await until(lambda: "watching over spare" in caplog.text)
        # Its session goes on, like the session of a process that ended without a word.
        await spare._listener.close(0.1)
        await way.close()
        spare.coordinator.members._mine = None
        await until(lambda: "spare" not in leader.coordinator.members.current, 1.5)
        await until(lambda: leader.coordinator.removals.removed == {tuple(spare.me)})


async def test_a_leader_looks_again_once_a_peer_that_missed_a_probe_answers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A chain keeps a dead member until then, though that one has left the cluster."""
    detectors, looks, answers = set[FailureDetector](), list[str](), True
    look_again = Leader.wake

    def look(leader: Leader) -> None:
        looks.append("again")
        look_again(leader)

    async def answer(detector: FailureDetector, *_: object) -> bool:
        detectors.add(detector)
        return answers

    monkeypatch.setattr(Leader, "wake", look)
    monkeypatch.setattr(FailureDetector, "_send_probe", answer)
    async with watched():
        await until(lambda: len(detectors) == 1)
        (detector,) = detectors
        await until(lambda: not detector.unconfirmed)
        answers = False
        await until(lambda: len(detector.unconfirmed) == 1)
        assert not detector.unreachable
        looks.clear()
        answers = True
        await until(lambda: not detector.unconfirmed)
        assert looks
