"""Invalid znodes written by other clients are ignored and reported."""

import asyncio
import json
from dataclasses import replace
from unittest import mock

from paramserver.coordination.store.interface import SEQUENCE_DIGITS
from tests.harness.coordination_clusters import Cluster, Peer, T
from tests.harness.every_backend import on_every_backend, within

MEMBERS = "/test/1/members"
ELECTION = "/test/1/election"


def document(**keys: object) -> bytes:
    return json.dumps({"name": "x", "incarnation": 1, "address": "x:1", **keys}).encode()


INVALID_ZNODES = {
    "empty": b"",
    "binary": b"\xff\x00\xfe",
    "list": b"[1, 2]",
    "no-address": b'{"name": "no-address", "incarnation": 1}',
    "bad-address": document(name="bad-address", address="nowhere"),
    "large-port": document(name="large-port", address="x:" + "9" * 5000),
    "role": document(name="role", roles=7),
    "roles": document(name="roles", roles=["shard", 7]),
    "incarnation": document(name="incarnation", incarnation=1 << 70),
    "large": document(name="large", device="x" * 20_000),
    "another": document(name="a"),
    "a name": document(name="a name"),
    "\u00e9\u00df": document(name="\u00e9\u00df"),
}


async def faults(peer: Peer, *paths: str) -> None:
    """Wait until a peer reports these nodes and no others."""
    async with asyncio.timeout(8.0):
        while set(peer.coordinator.faults) != set(paths):
            await asyncio.sleep(0.02)


@on_every_backend
async def test_invalid_znodes_are_not_members(
    cluster: Cluster,
) -> None:
    stranger = await cluster.store()
    for path in ("/test", "/test/1", MEMBERS):
        await stranger.create(path, b"")
    names = list(INVALID_ZNODES)
    for name in names[::2]:
        await stranger.create(f"{MEMBERS}/{name}", INVALID_ZNODES[name], ephemeral=True)
    a = await cluster.peer("a")
    b = await cluster.peer("b")
    for name in names[1::2]:
        await stranger.create(f"{MEMBERS}/{name}", INVALID_ZNODES[name], ephemeral=True)
    await stranger.create(f"{MEMBERS}/kept", document(name="kept"))
    for peer in (a, b):
        assert await peer.sees("a", "b")
        await faults(peer, *(f"{MEMBERS}/{name}" for name in (*names, "kept")))
        assert peer.members.current["a"] == a.info
    assert "must be host:port, not 'nowhere'" in a.coordinator.faults[f"{MEMBERS}/bad-address"]
    assert "not ephemeral" in a.coordinator.faults[f"{MEMBERS}/kept"]
    for name in (*names, "kept"):
        await stranger.delete(f"{MEMBERS}/{name}", -1)
    await faults(a)


@on_every_backend
async def test_member_restores_its_overwritten_znode(
    cluster: Cluster,
) -> None:
    a = await cluster.peer("a")
    b = await cluster.peer("b")
    assert await b.sees("a", "b")
    seen = []
    b.members.changes.subscribe(lambda: seen.append(sorted(b.members.current)))
    for junk in (b"", document(name="a", address=""), document(name="a", roles=["worker"])):
        await b.store.set(f"{MEMBERS}/a", junk, -1)
        async with asyncio.timeout(5.0):
            while (
                json.loads((await b.store.get(f"{MEMBERS}/a"))[0] or b"{}").get("address") != "a:1"
            ):
                await asyncio.sleep(0.02)
    await faults(b)
    assert await b.members.changes.until(lambda: b.members.current["a"] == a.info, 5.0)
    assert all(names == ["a", "b"] for names in seen)


@on_every_backend
async def test_member_that_updates_its_own_znode_does_not_warn(cluster: Cluster) -> None:
    a = await cluster.peer("a")
    assert await a.sees("a")
    with mock.patch("paramserver.coordination.members.log") as log:
        a.members._watches.invalidate()  # as when another peer leaves at the same moment
        await a.members.register(replace(a.info, leaving=True))
        assert await a.members.changes.until(lambda: a.members.current["a"].leaving, 5.0)
    log.warning.assert_not_called()


@on_every_backend
async def test_persistent_znode_does_not_block_a_peer_name(cluster: Cluster) -> None:
    stranger = await cluster.store()
    for path in ("/test", "/test/1", MEMBERS):
        await stranger.create(path, b"")
    await stranger.create(f"{MEMBERS}/a", document(name="a"))
    began = cluster.clock()
    a = await cluster.peer("a")
    assert await a.sees("a")
    assert cluster.clock() - began < T


@on_every_backend
async def test_invalid_election_znodes_never_lead(cluster: Cluster) -> None:
    stranger = await cluster.store()
    for path in ("/test", "/test/1", ELECTION):
        await stranger.create(path, b"")
    first = [f"{ELECTION}/{guid:032x}-{0:0{SEQUENCE_DIGITS}d}" for guid in range(3)]
    await stranger.create(first[0], b"\xff", ephemeral=True)
    await stranger.create(first[1], document())  # persistent, so it would lead forever
    await stranger.create(first[2], document(address=5), ephemeral=True)
    for name in ("0", "lock-0000000000", "\u00e9"):
        await stranger.create(f"{ELECTION}/{name}", b"", ephemeral=True)
    a = await cluster.peer("a")
    assert await a.leads()
    b = await cluster.peer("b")
    assert await b.follows("a")
    await faults(b, *first, *(f"{ELECTION}/{name}" for name in ("0", "lock-0000000000", "\u00e9")))
    # A candidate whose znode is overwritten rejoins at the end of the queue.
    leader = b.election.leader
    assert leader is not None
    await b.store.set(leader.path, b"junk", -1)
    assert await b.leads()
    assert await a.follows("b")
    assert await within(a.coordinator.removals.remove("x", 1)) is False
