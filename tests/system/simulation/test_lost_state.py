"""A coordinator that loses its state never replaces that of live shards, nor takes another's."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from pathlib import Path

import numpy as np
import pytest

from paramserver.base.waiting import cancel_and_wait
from paramserver.client.table import TableClient
from paramserver.cluster.history import initial_map
from paramserver.config.spec.run import TableRunSpec
from paramserver.config.spec.table import Optimizer, TableSpec
from paramserver.errors import RolledBack, TryAgain, UnknownTable, WrongCluster
from paramserver.peer.peer import Peer
from paramserver.peer.watchdog import watch_coordinator
from tests.harness.simulation.cluster import Member
from tests.harness.simulation.durability import MemoryDirectory
from tests.harness.simulation.invariants import check_final_state
from tests.harness.simulation.loop import SimulatedLoop
from tests.harness.simulation.lost_state import (
    OTHER_PORT,
    OTHER_VALUE,
    RECOVERY_TIMEOUT,
    SETTLE,
    SIZE,
    LostStateScenario,
    World,
    address_of,
)
from tests.harness.simulation.network import Fabric
from tests.harness.simulation.runner import simulate, unwind
from tests.harness.simulation.trace import Trace
from tests.harness.simulation.training import RunOutcome, SimulatedRun

CI_SEEDS = 8
LATE = 3 * RECOVERY_TIMEOUT
RUN = TableRunSpec(
    name="run",
    min_in_use=1024,
    table=TableSpec(size=256, optimizer=Optimizer(name="sgd", learning_rate=1.0)),
    batch_size=16,
    examples=64,
    epochs=2,
)
Cuts = dict[Member, list[tuple[str, str]]]


def failures_of(seeds: range) -> str:
    results = (simulate(seed, lost_state=True) for seed in seeds)
    return "\n".join(
        f"scripts/simulate --lost-state --seed {result.seed}: {result.failure}"
        for result in results
        if result.failure is not None
    )


def test_no_push_is_lost_in_random_restarts() -> None:
    assert failures_of(range(CI_SEEDS)) == ""


@pytest.mark.long
@pytest.mark.parametrize("first", range(CI_SEEDS, 1000, 100))
def test_no_push_is_lost_in_many_more_seeds(first: int) -> None:
    assert failures_of(range(first, first + 100)) == ""


def play(
    script: Callable[[World, TableClient], Awaitable[None]], scenario: LostStateScenario
) -> None:
    """Run a script on a cluster that has the table "t", whose weights are 1 after one push."""
    loop = SimulatedLoop(1)
    random.seed(1)
    world = World(Fabric(loop, Trace()), scenario)

    async def run() -> None:
        await world.start()
        table = await world.create(world.connect("client"), "t", 0.0)
        await asyncio.sleep(1)
        await push(table)
        await script(world, table)

    try:
        loop.run_until_complete(asyncio.wait_for(run(), 600))
    finally:
        unwind(loop)
        loop.close()
    assert not loop.violations


async def push(table: TableClient) -> None:
    await table.push(np.full(SIZE, -1.0, np.float32))


async def restart_alone(world: World) -> Cuts:
    """Restart the coordinator with a new shard, where no old shard can reach them."""
    new = [member.name for member in world.cluster.members if member not in world.shards]
    cuts = {member: world.cut(member.name, ["host", *new]) for member in world.shards}
    world.cluster.host.crash(silently=False)
    await asyncio.sleep(0.5)
    await world.start_host()
    world.add_shard()
    return cuts


async def reconnect(world: World, cuts: Cuts) -> None:
    for cut in cuts.values():
        world.heal(cut)
    await asyncio.sleep(SETTLE)


async def restart_all(world: World, *, silently: bool = False) -> None:
    for member in (world.cluster.host, *world.shards):
        member.crash(silently=silently and member is not world.cluster.host)
    await asyncio.sleep(0.5)
    await world.start_host()
    world.add_shard()


@pytest.mark.parametrize("disk", [True, False])
@pytest.mark.parametrize("durable", [True, False])
def test_late_shards_keep_their_table(durable: bool, disk: bool) -> None:
    async def script(world: World, table: TableClient) -> None:
        cluster_id = world.map.cluster_id
        cuts = await restart_alone(world)
        await asyncio.sleep(LATE)
        await push(table)
        if durable:
            assert "may still hold newer pushes" in world.problems()["restore_failed"][0]
        await reconnect(world, cuts)
        assert await world.read("t") == {2.0}
        assert world.map.cluster_id == cluster_id
        await asyncio.sleep(SETTLE)
        assert not world.problems()

    play(script, LostStateScenario(durable=durable, disk=disk, replicas=2))


def test_shard_with_a_table_outlasts_the_recovery_timeout() -> None:
    async def script(world: World, table: TableClient) -> None:
        empty = world.add_shard()  # the table has too few slices to need it
        peers = [await member.running() for member in (world.shards[0], empty)]
        world.cluster.host.crash(silently=False)
        holder, idle = (asyncio.create_task(watch_coordinator(peer)) for peer in peers)
        await asyncio.sleep(LATE)
        assert isinstance(idle.exception(), TryAgain)
        assert not holder.done()

    play(script, LostStateScenario(shards=3, replicas=1))


def test_late_last_replica_is_not_replaced_by_a_checkpoint() -> None:
    async def script(world: World, table: TableClient) -> None:
        await table.checkpoint()
        cuts = await restart_alone(world)
        world.heal(cuts[world.shards[0]])
        await asyncio.sleep(LATE)
        await push(table)
        await reconnect(world, cuts)
        assert await world.read("t") == {2.0}

    play(script, LostStateScenario(durable=True, replicas=1))


def test_second_coordinator_on_the_same_storage_does_not_fence_the_first() -> None:
    async def script(world: World, table: TableClient) -> None:
        await table.checkpoint()
        second = World(world.fabric, LostStateScenario(), OTHER_PORT)
        second.cluster.storage = world.cluster.storage
        await second.start()
        await asyncio.sleep(LATE)
        assert not second.map.tables
        await push(table)
        await table.checkpoint()

    play(script, LostStateScenario(durable=True))


def test_tables_of_both_histories_are_merged() -> None:
    async def script(world: World, table: TableClient) -> None:
        cuts = await restart_alone(world)
        await world.create(world.connect("new client"), "u", 5.0)
        await push(table)
        await reconnect(world, cuts)
        assert (await world.read("t"), await world.read("u")) == ({2.0}, {5.0})
        assert not world.problems()

    play(script, LostStateScenario())


@pytest.mark.parametrize(("disk", "reason"), [(True, "copies of table t"), (False, "belongs to")])
def test_both_histories_keep_their_version_of_a_table(disk: bool, reason: str) -> None:
    async def script(world: World, table: TableClient) -> None:
        cuts = await restart_alone(world)
        await world.create(world.connect("new client"), "t", 5.0)
        await reconnect(world, cuts)
        await push(table)
        first, second = cuts
        assert await world.read("t") == {5.0}
        assert await world.read("t", address_of(first)) == {2.0}
        problems = world.problems()["peer_refused"]
        assert all(text.endswith("discards its slices of t") for text in problems)
        assert [reason in text for text in problems] == [True, True]
        assert first.peer is not None
        assert first.peer.health.problems()[0]["message"] in problems
        for member in (first, second):  # as the message advises
            member.crash(silently=False)
            member.start()
        await asyncio.sleep(SETTLE)
        assert await world.read("t") == {5.0}
        assert not world.problems()

    play(script, LostStateScenario(disk=disk))


@pytest.mark.parametrize("durable", [True, False])
def test_refused_shards_return_once_the_other_version_is_dropped(durable: bool) -> None:
    async def script(world: World, table: TableClient) -> None:
        client = world.connect("new client")
        old = [*world.shards]
        if durable:
            await table.checkpoint()
        await push(table)
        await world.create(world.connect("client"), "u", 3.0)
        for member in old:
            world.loop.freeze(member.process)
        cuts = await restart_alone(world)
        await asyncio.sleep(LATE)
        await world.create(client, "t", 5.0)
        for member in old:
            world.loop.thaw(member.process)
        await reconnect(world, cuts)
        assert "slices of t, u" in world.problems()["peer_refused"][0]
        for name in await client.tables():
            await client.drop_table(name)
        await asyncio.sleep(SETTLE)
        assert (await world.read("t"), await world.read("u")) == ({2.0}, {3.0})
        if durable:
            await table.checkpoint()
            await asyncio.sleep(SETTLE)
            await restart_all(world)
            assert await world.read("t") == {2.0}

    play(script, LostStateScenario(durable=durable))


def test_replica_with_an_old_map_is_not_promoted_although_it_returns_first() -> None:
    async def script(world: World, table: TableClient) -> None:
        stale, current = world.shards
        cut = world.cut(stale.name, ["host", current.name])
        await asyncio.sleep(SETTLE)
        await push(table)
        cuts = await restart_alone(world)
        world.heal([*cut, *cuts[stale]])
        await asyncio.sleep(RECOVERY_TIMEOUT - 2)
        await reconnect(world, cuts)
        assert await world.read("t") == {2.0}
        assert not world.problems()

    play(script, LostStateScenario())


async def leave_behind(world: World, table: TableClient) -> list[tuple[str, str]]:
    """Cut the first of two shards off until it is no replica, and push once more."""
    cut = world.cut(world.shards[0].name, ["host", world.shards[1].name])
    await asyncio.sleep(SETTLE)
    await push(table)
    return cut


async def reboot_with_second_shard(world: World, cut: list[tuple[str, str]]) -> None:
    """Restart the coordinator and the second shard, and let the first one return."""
    for member in (world.shards[1], world.cluster.host):
        member.crash(silently=False)
    await asyncio.sleep(0.5)
    await world.start_host()
    world.shards[1].start()
    world.heal(cut)
    await asyncio.sleep(LATE)


@pytest.mark.parametrize("durable", [True, False], ids=["storage", "disk"])
def test_stale_replica_is_not_served_although_the_current_one_is_dead(durable: bool) -> None:
    async def script(world: World, table: TableClient) -> None:
        cut = await leave_behind(world, table)
        if durable:
            await table.checkpoint()
        await reboot_with_second_shard(world, cut)
        if durable:
            assert await world.read("t") == {2.0}
        else:
            assert "no live replica" in world.problems()["unavailable"][0]

    play(script, LostStateScenario(durable=durable, disk=not durable))


def test_stale_replica_does_not_hide_the_next_table_of_its_name() -> None:
    async def script(world: World, table: TableClient) -> None:
        cut = await leave_behind(world, table)
        client = world.connect("operator")
        await client.drop_table("t")
        await (await world.create(client, "t", 50.0)).checkpoint()
        await reboot_with_second_shard(world, cut)
        assert await world.read("t") == {50.0}

    play(script, LostStateScenario(durable=True, disk=False))


def test_current_replica_is_awaited_beyond_the_recovery_timeout() -> None:
    async def script(world: World, table: TableClient) -> None:
        cut = await leave_behind(world, table)
        stale, current = world.shards
        cuts = await restart_alone(world)
        world.heal(pair for pair in (*cut, *cuts[stale]) if current.name not in pair)
        await asyncio.sleep(LATE)
        await reconnect(world, {**cuts, stale: cut})
        assert await world.read("t") == {2.0}

    play(script, LostStateScenario(durable=True))


def test_idle_peer_from_before_an_earlier_restart_brings_no_table_back() -> None:
    async def script(world: World, table: TableClient) -> None:
        idle = world.cluster.members[-1]
        idle.shard = idle.candidate = False
        idle.start()
        await asyncio.sleep(1)
        cut = world.cut(idle.name, ["host"])
        await restart_all(world)
        await reconnect(world, {idle: cut})
        assert not world.map.tables

    play(script, LostStateScenario())


def test_shard_whose_name_was_taken_keeps_its_table() -> None:
    async def script(world: World, table: TableClient) -> None:
        (old,) = world.shards
        twin = world.cluster.members[1]
        twin.name = old.name
        world.loop.freeze(old.process)
        world.cluster.host.crash(silently=False)
        await asyncio.sleep(0.5)
        await world.start_host()
        twin.start()
        await asyncio.sleep(1)
        world.loop.thaw(old.process)
        await asyncio.sleep(LATE)
        assert "taken its name" in world.problems()["peer_refused"][0]
        await twin.leave()
        await asyncio.sleep(SETTLE)
        assert await world.read("t") == {1.0}

    play(script, LostStateScenario(shards=1, durable=True))


def test_table_is_dropped_although_its_shards_are_late() -> None:
    async def script(world: World, table: TableClient) -> None:
        client = world.connect("operator")
        await client.tables()
        cuts = await restart_alone(world)
        await asyncio.sleep(5)
        drop = world.run(client, client.drop_table("t"))
        await asyncio.sleep(3)
        await reconnect(world, cuts)
        await drop
        assert not world.map.tables

    play(script, LostStateScenario())


async def train(world: World, spec: TableRunSpec, directory: Path) -> RunOutcome:
    """Run a new driver to its end."""
    outcomes = []

    async def drive(peer: Peer) -> None:
        outcomes.append(await SimulatedRun(peer, spec, directory, 1000.0).run())

    await asyncio.to_thread(directory.mkdir)
    driver = Member(world.cluster, f"driver-{directory.name}", shard=False, worker=False)
    assert await driver.run_once(drive) is None
    return outcomes[0]


def add_worker(world: World) -> Member:
    worker = next(one for one in reversed(world.cluster.members) if not one.starts)
    worker.shard = False
    worker.worker = True
    worker.start()
    return worker


def test_run_does_not_found_another_cluster_before_the_storage_is_read(tmp_path: Path) -> None:
    async def script(world: World, table: TableClient) -> None:
        await table.checkpoint()
        await restart_all(world)
        add_worker(world)
        await train(world, RUN, tmp_path / "run")
        assert await world.read("t") == {1.0}

    play(script, LostStateScenario(durable=True, disk=False))


@pytest.mark.parametrize(("disk", "new_shard"), [(False, False), (True, True)])
def test_new_run_does_not_become_the_old_run_of_its_name(
    disk: bool, new_shard: bool, tmp_path: Path
) -> None:
    async def script(world: World, table: TableClient) -> None:
        worker = add_worker(world)
        long = RUN.model_copy(update={"epochs": 1000})
        old = asyncio.create_task(train(world, long, tmp_path / "old"))
        await asyncio.sleep(1)
        await cancel_and_wait(old)
        worker.crash(silently=False)
        cuts = await restart_alone(world)
        if not new_shard:
            world.shards.pop().crash(silently=False)
        add_worker(world)
        new = asyncio.create_task(train(world, RUN, tmp_path / "new"))
        await asyncio.sleep(3)
        await reconnect(world, cuts)
        check_final_state(await new, fault_free=False)
        assert await world.read("t") == {1.0}

    play(script, LostStateScenario(disk=disk))


def test_table_that_was_dropped_in_a_shards_absence_does_not_come_back() -> None:
    async def script(world: World, table: TableClient) -> None:
        absent, present = world.shards
        cut = world.cut(absent.name, ["host", present.name])
        await asyncio.sleep(SETTLE)
        await world.connect("operator").drop_table("t")
        await asyncio.sleep(1)
        cuts = await restart_alone(world)
        world.heal(cuts[present])
        await asyncio.sleep(SETTLE)
        await reconnect(world, {**cuts, absent: [*cut, *cuts[absent]]})
        assert absent.peer is not None
        assert (world.map.tables, absent.peer.store.tables) == ({}, {})

    play(script, LostStateScenario())


def test_stray_shard_is_refused_even_by_a_coordinator_that_has_just_restarted() -> None:
    async def script(world: World, table: TableClient) -> None:
        other = await world.add_stray()
        (stray,) = other.shards
        cuts = await restart_alone(world)
        world.heal(cuts[world.shards[0]])  # the stray shard has the same name
        await reconnect(world, cuts)
        assert await world.read("t") == {1.0}
        assert await world.read("t", address_of(stray)) == {OTHER_VALUE}
        (problem,) = world.problems()["peer_refused"]
        assert f"{stray.name} at {address_of(stray)} is refused" in problem
        assert f"its coordinator to cluster {world.map.cluster_id}" in problem

    play(script, LostStateScenario())


def test_client_does_not_follow_its_address_to_another_cluster() -> None:
    async def script(world: World, table: TableClient) -> None:
        client = world.connect("old client")
        await client.tables()
        world.cluster.state = MemoryDirectory()
        await restart_all(world)
        await world.create(world.connect("new client"), "t", 5.0)
        with pytest.raises(WrongCluster):
            await client.open_table("t")
        with pytest.raises(WrongCluster):
            await world.create(client, "u", 0.0)

    play(script, LostStateScenario())


@pytest.mark.parametrize("shift", [-1000, 0, 1000])
@pytest.mark.parametrize("durable", [True, False])
def test_client_outlives_an_ordinary_restart_whatever_the_new_revision(
    durable: bool, shift: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def script(world: World, table: TableClient) -> None:
        client = world.connect("old client")
        if durable:
            await table.checkpoint()
        await client.tables()
        new = {"revision": world.map.revision + shift}
        monkeypatch.setattr(
            "paramserver.peer.peer.initial_map", lambda one: initial_map(one).model_copy(update=new)
        )
        await restart_all(world)
        assert set(await (await world.create(client, "t", 5.0)).pull()) == {1.0 if durable else 5.0}
        with pytest.raises(RolledBack if durable else UnknownTable):
            await table.pull()

    play(script, LostStateScenario(durable=durable))


def test_table_is_restored_on_new_machines_once_the_old_ones_stay_silent() -> None:
    async def script(world: World, table: TableClient) -> None:
        await table.checkpoint()
        cluster_id = world.map.cluster_id
        world.cluster.state = MemoryDirectory()
        assert world.cluster.storage is not None
        world.cluster.storage.write("shards/notes.json", b"mine")
        await restart_all(world, silently=True)
        assert await world.read("t") == {1.0}
        assert world.map.cluster_id == cluster_id
        await asyncio.sleep(1)
        _, notes = sorted(world.cluster.storage.list("shards"))
        assert notes == "shards/notes.json"

    play(script, LostStateScenario(durable=True))
