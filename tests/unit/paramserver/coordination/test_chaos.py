"""Random faults in virtual time: at most one valid leader, increasing terms, and convergence."""

import asyncio
import random

import pytest

from paramserver.base.timing import STORE_POLL_INTERVAL
from paramserver.base.waiting import Notifier
from paramserver.coordination.documents import ABSENT
from paramserver.coordination.election import Term
from paramserver.errors import BadVersion, Fenced, StoreError
from tests.harness.coordination_clusters import Cluster, Peer, T, run_embedded
from tests.harness.virtual_time import elapse, virtual_loop

SECONDS = 40.0
NAMES = "abcd"

NETWORK_FAULTS = ("cut", "refuse", "freeze", "lose", "heal")
"""Network faults. Two terms are never valid at once under these."""

FORCED_FAULTS = (*NETWORK_FAULTS, "expire", "depose")
"""Adds faults that end a term early, unnoticed by a frozen leader; fencing must reject its writes."""


async def inject_fault(
    cluster: Cluster, peers: list[Peer], chance: random.Random, faults: tuple[str, ...]
) -> None:
    end = cluster.clock() + SECONDS
    while cluster.clock() < end:
        await elapse(chance.expovariate(4.0))
        peer = chance.choice(peers)
        match chance.choice(faults):
            case "cut":
                peer.faults.cut(refuse=False)
            case "refuse":
                peer.faults.cut(refuse=True)
            case "freeze":
                peer.faults.frozen = True
            case "lose":
                peer.faults.loses.append("/")
            case "expire":
                cluster.expire(peer.store)
            case "depose" if (leader := peer.election.leader) is not None:
                try:
                    await peer.election.depose(leader)
                except StoreError, Fenced:
                    continue
            case _:
                heal(peer)
        if chance.random() < 0.3:
            for one in peers:
                heal(one)


def heal(peer: Peer) -> None:
    peer.faults.refuses = peer.faults.frozen = False
    peer.faults.loses.clear()


async def count(peer: Peer, wins: list[tuple[Term, int]]) -> None:
    """Increment the counter in the cluster map while this peer is leader; record each success."""
    while True:
        await peer.leads(T)
        try:
            found = await peer.coordinator.records.map_document()
            term = peer.election.term
            if term is None:
                continue
            n, version = (found.value["n"] + 1, found.version) if found is not None else (1, ABSENT)
            await peer.coordinator.records.put_map({"n": n, "by": peer.info.name}, version)
            wins.append((term, n))
        except StoreError, Fenced, BadVersion:
            pass
        await elapse(0.05)


@pytest.mark.parametrize("faults", [NETWORK_FAULTS, FORCED_FAULTS], ids=["broken", "forced"])
@pytest.mark.parametrize(
    "number", [0, *(pytest.param(number, marks=pytest.mark.long) for number in (1, 2))]
)
def test_chaos(number: int, faults: tuple[str, ...], seed: int) -> None:
    chance = random.Random(seed + number)

    async def scenario(cluster: Cluster) -> None:
        peers = [await cluster.peer(name) for name in NAMES]
        wins: list[tuple[Term, int]] = []
        counting = [asyncio.create_task(count(peer, wins)) for peer in peers]
        shown: dict[str, object] = {}
        news = Notifier()

        async def follow(peer: Peer) -> None:
            async for found in peer.coordinator.records.watch_map():
                shown[peer.info.name] = found.value if found is not None else None
                news.notify()

        following = [asyncio.create_task(follow(peer)) for peer in peers]
        trouble = asyncio.create_task(inject_fault(cluster, peers, chance, faults))
        terms = [Term(0, 0)]
        wrong: list[tuple[float, list[Term]]] = []

        def look() -> None:
            """Record a violation if two terms are valid at once or the term decreases."""
            valid = [
                term for p in peers if (term := p.election.term) is not None and p.election.leads
            ]
            if len(valid) > 1 or min(valid, default=terms[-1]) < terms[-1]:
                wrong.append((cluster.clock(), valid))
            elif valid and valid[0] != terms[-1]:
                terms.extend(valid)

        with virtual_loop().on_each_iteration(look):
            await trouble
        if faults is NETWORK_FAULTS:
            assert wrong == []
            assert len(terms) > 1, "nobody led"
        for peer in peers:
            heal(peer)
        await elapse(T)  # let all requests lost to faults time out
        for peer in peers:
            assert await peer.sees(*NAMES), f"{peer.info.name} sees {peer.members}"
            assert all(peer.members.current[p.info.name] == p.info for p in peers)
        for task in counting:
            task.cancel()
        await asyncio.gather(*counting, return_exceptions=True)
        leader = await current_leader(peers)
        for peer in peers:
            assert await peer.follows(leader.info.name)
        numbers = [n for _, n in wins]
        assert len(numbers) > 10
        assert numbers == sorted(set(numbers)), "a number was written twice, or taken back"
        assert [term for term, _ in wins] == sorted(term for term, _ in wins)
        last = await leader.coordinator.records.map_document()
        assert last is not None
        assert last.version == last.value["n"] - 1
        await leader.coordinator.records.put_map({"last": True}, last.version)
        assert await news.until(
            lambda: all(shown.get(name) == {"last": True} for name in NAMES), 10.0
        )
        async with asyncio.timeout(STORE_POLL_INTERVAL - 1.0):
            await all_are_candidates(leader)
        for task in following:
            task.cancel()
        await asyncio.gather(*following, return_exceptions=True)

    run_embedded(scenario)


async def all_are_candidates(peer: Peer) -> None:
    folder = "/test/1/election"
    while True:
        changed = peer.store.watch(folder, "children")
        if len(await peer.store.children(folder)) == len(NAMES):
            return
        await changed


async def current_leader(peers: list[Peer]) -> Peer:
    async with asyncio.timeout(10.0):
        while True:
            for peer in peers:
                if await peer.leads(0.1):
                    return peer
