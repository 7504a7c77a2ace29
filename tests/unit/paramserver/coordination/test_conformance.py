"""Conformance tests for membership, election and documents on every backend."""

import asyncio
import contextlib

import pytest

from paramserver.coordination.documents import ABSENT
from paramserver.coordination.store.interface import Create
from paramserver.coordination.store.tree import TICK
from paramserver.errors import (
    BadVersion,
    ConfigurationError,
    Fenced,
    NodeExists,
    NotEmpty,
    OutcomeUnknown,
    Unavailable,
)
from tests.harness.coordination_clusters import RUNNERS, Cluster, Peer, T, put_config, run_embedded
from tests.harness.every_backend import SLACK, on_every_backend, within

# Members


@on_every_backend
async def test_members_that_joined_are_seen(cluster: Cluster) -> None:
    peers = [await cluster.peer(name) for name in "abc"]
    for peer in peers:
        assert await peer.sees("a", "b", "c")
        assert peer.members.current["b"] == peers[1].info


@on_every_backend
async def test_graceful_leave_is_seen_immediately(cluster: Cluster) -> None:
    a = await cluster.peer("a")
    b = await cluster.peer("b")
    assert await a.sees("a", "b")
    began = cluster.clock()
    await b.coordinator.close()
    assert await a.sees("a")
    assert cluster.clock() - began < T / 3 + SLACK
    await within(b.task)


@on_every_backend
async def test_crash_is_seen_on_session_expiry(cluster: Cluster) -> None:
    a = await cluster.peer("a")
    b = await cluster.peer("b")
    assert await a.sees("a", "b")
    began = cluster.clock()
    await b.crash()
    assert await a.sees("a")
    assert 2 * T / 3 - 0.01 <= cluster.clock() - began <= T + TICK + SLACK


@on_every_backend
async def test_a_peer_registers_again_in_a_new_session(cluster: Cluster) -> None:
    a = await cluster.peer("a")
    b = await cluster.peer("b")
    assert await a.sees("a", "b")
    cluster.expire(b.store)
    assert await a.sees("a")
    assert await a.sees("a", "b")
    assert a.members.current["b"] == b.info


@on_every_backend
async def test_members_are_read_in_the_order_of_their_registration(cluster: Cluster) -> None:
    peers = [await cluster.peer(name, number) for name, number in (("b", 2), ("c", 1), ("a", 3))]
    assert await peers[0].members.read() == [peer.info for peer in peers]


@on_every_backend
async def test_reading_members_survives_connection_loss(cluster: Cluster) -> None:
    a = await cluster.peer("a")
    b = await cluster.peer("b", register=False)
    assert await b.sees("a")
    b.faults.cut(refuse=True)
    looking = asyncio.create_task(b.members.read())
    assert await b.store.session.changes.until(lambda: not b.store.session.is_valid, T)
    b.faults.refuses = False
    assert await within(looking) == [a.info]


@on_every_backend
async def test_a_restarted_peer_replaces_its_earlier_incarnation(cluster: Cluster) -> None:
    a = await cluster.peer("a")
    b = await cluster.peer("b", incarnation=1)
    assert await a.sees("a", "b")
    await b.crash()
    reborn = await cluster.peer("b", incarnation=2)
    assert await a.members.changes.until(lambda: a.members.current.get("b") == reborn.info, 5.0)
    assert sorted(a.members.current) == ["a", "b"]


@on_every_backend
async def test_name_conflict_reports_the_live_owner(cluster: Cluster) -> None:
    await cluster.peer("a", incarnation=1)
    other = await cluster.peer("a", incarnation=2, register=False)
    with pytest.raises(NodeExists, match=r"'a' .* a #1 at a:1"):
        await other.register()
    assert await other.sees("a")
    assert other.members.current["a"].incarnation == 1


@on_every_backend
async def test_registration_survives_a_lost_reply(cluster: Cluster) -> None:
    a = await cluster.peer("a", register=False)
    assert await a.sees()
    a.faults.loses.append("/members/")
    await a.register()
    assert not a.faults.loses
    assert await a.sees("a")


def test_name_with_path_traversal_is_rejected() -> None:
    async def scenario(cluster: Cluster) -> None:
        peer = await cluster.peer("../x", register=False)
        with pytest.raises(ConfigurationError):
            await peer.register()

    RUNNERS["embedded"](scenario)


# Election


async def first_to_lead(peers: list[Peer]) -> Peer:
    leading = {asyncio.ensure_future(peer.leads()): peer for peer in peers}
    done, others = await asyncio.wait(leading, return_when=asyncio.FIRST_COMPLETED)
    for task in others:
        task.cancel()
    first = done.pop()
    assert first.result()
    return leading[first]


async def leader_and_other(cluster: Cluster) -> tuple[Peer, Peer]:
    """Register two peers and return (leader, follower); under load either may win."""
    one, two = [await cluster.peer(name) for name in "ab"]
    leader = await first_to_lead([one, two])
    return (one, two) if leader is one else (two, one)


def valid_leaders(peers: list[Peer]) -> list[Peer]:
    return [p for p in peers if p.election.leads]


@on_every_backend
async def test_one_term_is_valid_at_a_time_and_terms_grow(cluster: Cluster) -> None:
    peers = [await cluster.peer(name) for name in "abc"]
    most = 0

    def look() -> None:
        nonlocal most
        most = max(most, len(valid_leaders(peers)))

    for peer in peers:
        peer.coordinator.changes.subscribe(look)
    terms = []
    living = list(peers)
    while living:
        # Usually the first to register, but its session may expire under load.
        leader = await first_to_lead(living)
        for peer in living:
            assert await peer.follows(leader.info.name)
            seen = peer.election.leader
            assert seen is not None
            assert seen.address == leader.info.address
            assert seen.term == leader.election.term
        terms.append(leader.election.term)
        await leader.crash()
        living.remove(leader)
    assert terms == sorted(set(terms))
    assert len(terms) == 3
    assert most == 1


@on_every_backend
async def test_sole_candidate_wins_after_a_lost_create_reply(
    cluster: Cluster,
) -> None:
    a = await cluster.peer("a", register=False)
    assert await a.sees()
    a.faults.loses.append("/election/")
    await a.register()
    assert await a.leads()
    assert not a.faults.loses
    assert len(await a.store.children("/test/1/election")) == 1


@on_every_backend
async def test_term_ends_on_suspension_and_resumes_on_reconnect(cluster: Cluster) -> None:
    a = await cluster.peer("a")
    assert await a.leads()
    term = a.election.term
    assert term is not None
    a.faults.cut(refuse=True)
    assert await a.election.changes.until(lambda: a.election.term is None, T / 3)
    assert not a.election.leads
    with pytest.raises(Fenced):
        await a.coordinator.records.put_map({}, ABSENT)
    a.faults.refuses = False
    assert await a.leads()
    assert a.election.term == term
    assert a.election.leads


@on_every_backend
async def test_validity_ends_before_the_session(
    cluster: Cluster,
) -> None:
    a, b = await leader_and_other(cluster)
    term = a.election.term
    assert term is not None
    a.faults.frozen = True
    overlap = []
    b.election.changes.subscribe(
        lambda: overlap.append(a.election.leads and b.election.term is not None)
    )
    assert await b.leads()
    assert not a.election.leads
    assert not any(overlap)
    assert b.election.term is not None
    assert b.election.term > term


@on_every_backend
async def test_a_deposed_leader_is_fenced(cluster: Cluster) -> None:
    a, b = await leader_and_other(cluster)
    assert await b.follows(a.info.name)
    first = await a.coordinator.records.put_map({"by": "a"}, ABSENT)
    leader = b.election.leader
    assert leader is not None
    assert a.election.term is not None
    old = a.election.term
    work = asyncio.gather(
        b.election.depose(leader),
        a.coordinator.records.put_map({"by": "a again"}, first),
        return_exceptions=True,
    )
    deposed, late = await work
    assert deposed is True
    assert isinstance(late, Fenced | int)
    assert await b.leads()
    with pytest.raises(Fenced):
        await a.coordinator.records.put_map({"by": "a, late"}, first)
    assert await b.election.depose(leader) is False
    assert b.election.term is not None
    assert b.election.term > old
    found = await b.coordinator.records.map_document()
    assert found is not None
    assert found.value in ({"by": "a"}, {"by": "a again"})
    await b.coordinator.records.put_map({"by": "b"}, found.version)
    assert await a.follows(b.info.name)
    assert not await a.leads(0.0)


@on_every_backend
async def test_leader_that_steps_down_rejoins_the_queue(cluster: Cluster) -> None:
    a, b = await leader_and_other(cluster)
    async with asyncio.timeout(5.0):
        while not await a.election.step_down():
            await asyncio.sleep(0.01)  # the other peer is not a candidate yet
    assert a.election.term is None
    assert await b.leads()
    assert await a.follows(b.info.name)
    assert await a.election.step_down() is False


@on_every_backend
async def test_concurrent_refresh_does_not_restore_a_resigned_term(
    cluster: Cluster,
) -> None:
    peers = await leader_and_other(cluster)
    for turns in range(24):
        a = await first_to_lead(list(peers))
        (b,) = (peer for peer in peers if peer is not a)
        assert await b.follows(a.info.name)
        given_up = a.election.term
        a.store.session.changes.notify()  # trigger a refresh
        for _ in range(turns):
            await asyncio.sleep(0)
        async with asyncio.timeout(5.0):
            while not await a.election.step_down():
                await asyncio.sleep(0.01)
        assert a.election.term is None
        for _ in range(24):
            await asyncio.sleep(0)
            assert a.election.term != given_up


@on_every_backend
async def test_the_only_candidate_does_not_step_down(cluster: Cluster) -> None:
    a = await cluster.peer("a")
    assert await a.leads()
    assert await a.election.step_down() is False
    assert a.election.term is not None


@on_every_backend
async def test_stale_leader_is_fenced_by_the_store(cluster: Cluster) -> None:
    a = await cluster.peer("a")
    assert await a.leads()
    other = await cluster.store()
    await other.sync("/")
    (candidate,) = await other.children("/test/1/election")
    assert a.election.term is not None
    # No await in between: the leader still believes in its term when it writes.
    cluster.delete(f"/test/1/election/{candidate}")
    assert a.election.leads
    with pytest.raises(Fenced, match="deposed"):
        await a.election.fenced([Create("/test/1/map", b"")])
    assert await a.coordinator.records.map_document() is None
    old = a.election.term
    assert old is None
    assert await a.leads()


@on_every_backend
async def test_leader_is_reelected_after_the_election_znode_is_deleted(cluster: Cluster) -> None:
    a = await cluster.peer("a")
    assert await a.leads()
    other = await cluster.store()
    await other.sync("/")
    folder = "/test/1/election"
    (candidate,) = await other.children(folder)
    # Its next znode has the same name: sequence numbers restart under a new parent.
    for path in (f"{folder}/{candidate}", folder):
        cluster.delete(path)
    with pytest.raises(Fenced, match="deposed"):
        await a.election.fenced([Create("/test/1/map", b"")])
    assert await a.leads()


def test_peer_reregisters_after_the_members_znode_is_deleted() -> None:
    async def scenario(cluster: Cluster) -> None:
        a = await cluster.peer("a")
        other = await cluster.store()
        for turns in range(40):
            cluster.delete("/test/1/members/a")
            for _ in range(turns):
                await asyncio.sleep(0)
            with contextlib.suppress(NotEmpty):  # it was faster
                cluster.delete("/test/1/members")
            await asyncio.sleep(1.0)
            assert await other.children("/test/1/members") == ["a"]
        assert await a.sees("a")

    run_embedded(scenario)


@on_every_backend
async def test_non_candidate_cannot_lead_or_depose(cluster: Cluster) -> None:
    a = await cluster.peer("a")
    assert await a.leads()
    watcher = await cluster.peer("w", register=False)
    assert await watcher.follows("a")
    leader = watcher.election.leader
    assert leader is not None
    with pytest.raises(Fenced):
        await watcher.election.depose(leader)
    with pytest.raises(Fenced):
        await watcher.coordinator.records.put_outcome("run", {})


@on_every_backend
async def test_eviction_deletes_znodes_and_a_live_peer_reregisters(
    cluster: Cluster,
) -> None:
    a, b = await leader_and_other(cluster)
    leader = a.info.name
    other = b.info.name
    assert await a.sees("a", "b")
    with pytest.raises(Fenced):
        await b.coordinator.removals.remove(leader, a.info.incarnation)
    assert await a.coordinator.removals.remove(other, 2) is False
    await b.crash()
    began = cluster.clock()
    assert await a.coordinator.removals.remove(other, 1) is True
    assert await a.sees(leader)
    assert cluster.clock() - began < T / 3 + SLACK
    assert len(await a.store.children("/test/1/election")) == 1
    assert await a.coordinator.removals.remove(other, 1) is False
    c = await cluster.peer("c")
    assert await a.sees(leader, "c")
    assert await c.follows(leader)
    gone = a.store.watch("/test/1/members/c", "data")
    assert await a.coordinator.removals.remove("c", c.info.incarnation) is True
    await within(gone)
    assert await a.sees(leader, "c")
    assert await c.follows(leader)
    async with asyncio.timeout(5.0):
        changed = a.store.watch("/test/1/election", "children")
        while len(await a.store.children("/test/1/election")) != 2:
            await within(changed)
            changed = a.store.watch("/test/1/election", "children")


# Documents


@on_every_backend
async def test_exactly_one_concurrent_compare_and_set_wins(cluster: Cluster) -> None:
    stores = [await cluster.peer(f"p{i}", register=False) for i in range(5)]
    path = "/test/1/map"
    version = ABSENT
    for _ in range(3):
        results = await asyncio.gather(
            *(
                peer.coordinator.documents.compare_and_set(path, i, version)
                for i, peer in enumerate(stores)
            ),
            return_exceptions=True,
        )
        won = [i for i, result in enumerate(results) if isinstance(result, int)]
        assert len(won) == 1
        assert sum(isinstance(result, BadVersion) for result in results) == 4
        found = await stores[0].coordinator.documents.get(path)
        assert found is not None
        assert found.value == won[0]
        version = found.version


@on_every_backend
async def test_write_outcome_is_resolved_after_a_lost_reply(cluster: Cluster) -> None:
    a, b = [await cluster.peer(name, register=False) for name in "ab"]
    await a.coordinator.records.configs()
    documents = a.coordinator.documents
    assert await a.sees()
    a.faults.loses.append("/test/1/map")
    assert await documents.compare_and_set("/test/1/map", "one", ABSENT) == 0
    a.faults.loses.append("/test/1/map")
    assert await documents.compare_and_set("/test/1/map", "two", 0) == 1
    a.faults.loses.append("/test/1/config/")
    assert await put_config(a.coordinator.records, "run", {"x": 1}) == 0
    assert not a.faults.loses
    a.faults.loses.append("/test/1/config/")
    await a.coordinator.records.delete_config("run")
    assert await b.coordinator.records.configs() == {}
    found = await b.coordinator.documents.get("/test/1/map")
    assert found is not None
    assert (found.value, found.version) == ("two", 1)


@on_every_backend
async def test_overwritten_write_with_a_lost_reply_has_unknown_outcome(cluster: Cluster) -> None:
    a, b = [await cluster.peer(name, register=False) for name in "ab"]
    path = "/test/1/map"
    await b.coordinator.documents.put(path, 0)
    assert await a.sees()
    a.faults.loses.append(path)  # not the writes that create parent znodes
    lost = asyncio.create_task(a.coordinator.documents.compare_and_set(path, 1, 0))

    async def overwrite() -> None:
        following = b.coordinator.documents.watch(path)
        while (found := await anext(following)) is None or found.value != 1:
            pass
        await b.coordinator.documents.put(path, 2)

    a.faults.refuses = True
    writing = asyncio.create_task(within(overwrite()))
    await writing
    a.faults.refuses = False
    with pytest.raises(OutcomeUnknown, match="cannot determine"):
        await lost


@on_every_backend
async def test_run_configs_and_outcomes_round_trip(cluster: Cluster) -> None:
    a, b = await leader_and_other(cluster)
    noticed = asyncio.Event()
    assert await b.coordinator.records.outcomes() == {}
    b.coordinator.changes.subscribe(noticed.set)
    assert await put_config(a.coordinator.records, "r1", {"epochs": 3}) == 0
    await within(noticed.wait())
    assert await b.coordinator.records.configs() == {"r1": {"epochs": 3}}
    assert await put_config(b.coordinator.records, "r1", {"epochs": 4}) == 1
    assert await b.coordinator.records.get_config("r1") == {"epochs": 4}
    assert await b.coordinator.records.get_outcome("r1") is None
    await a.coordinator.records.put_outcome("r1", {"status": "done"})
    await a.coordinator.records.put_outcome("r1", {"status": "stopped"})
    assert await b.coordinator.records.outcomes() == {"r1": {"status": "stopped"}}
    assert await b.coordinator.records.get_outcome("r1") == {"status": "stopped"}
    await b.coordinator.records.delete_config("r1")
    await b.coordinator.records.delete_config("r1")
    assert await a.coordinator.records.get_config("r1") is None


@on_every_backend
async def test_watch_converges_after_bursts_deletions_and_reconnects(
    cluster: Cluster,
) -> None:
    a, b = [await cluster.peer(name, register=False) for name in "ab"]
    path = "/test/1/map"
    seen: list[object] = []

    async def follow() -> None:
        async for found in a.coordinator.records.watch_map():
            seen.append(found.value if found is not None else None)
            arrived.set()

    async def shows(value: object) -> None:
        while not seen or seen[-1] != value:
            arrived.clear()
            await arrived.wait()

    arrived = asyncio.Event()
    task = asyncio.create_task(follow())
    documents = b.coordinator.documents
    await within(shows(None))
    for i in range(30):
        await documents.put(path, i)
    await within(shows(29))
    await documents.delete(path)
    await within(shows(None))
    a.faults.cut(refuse=True)
    await documents.put(path, "while away")
    a.faults.refuses = False
    await within(shows("while away"))
    cluster.expire(a.store)
    await documents.put(path, "in another session")
    await within(shows("in another session"))
    await documents.delete(path)
    await documents.put(path, "again")
    await within(shows("again"))
    await a.coordinator.close()
    await within(task)


# Leaving


@on_every_backend
async def test_closing_during_an_outage_is_quick(cluster: Cluster) -> None:
    refused = await cluster.peer("a")
    frozen = await cluster.peer("b")
    assert await refused.sees("a", "b")
    assert await frozen.sees("a", "b")
    refused.faults.cut(refuse=True)
    frozen.faults.frozen = True
    for peer in (refused, frozen):
        began = cluster.clock()
        await peer.coordinator.close()
        await within(peer.task)
        assert cluster.clock() - began < 2.0
        assert peer.coordinator.state == "closed"
        await peer.coordinator.close()
        with pytest.raises(Unavailable):
            await peer.store.get("/")


@on_every_backend
async def test_status_properties_and_reprs(cluster: Cluster) -> None:
    a = await cluster.peer("a")
    assert await a.leads()
    leader = a.coordinator.leader()
    assert leader is not None
    assert (leader.name, a.coordinator.state) == ("a", "connected")
    assert a.coordinator.members.current["a"].roles == ("shard",)
    assert "connected" in repr(a.coordinator)
