"""Durable tables in simulated clusters: random faults, and the cases that they rarely hit."""

from __future__ import annotations

import asyncio
import itertools
import logging
import random
from collections.abc import Awaitable, Callable, Sequence
from typing import cast

import numpy as np
import pytest

from paramserver.base.timing import REJOIN_GRACE
from paramserver.checkpoint.log import CheckpointLog
from paramserver.checkpoint.messages import WriteSlices
from paramserver.checkpoint.tables.catalog import roll_back
from paramserver.client.operator import Operator
from paramserver.client.table import TableClient
from paramserver.cluster.map import ClusterMap
from paramserver.cluster.stored_map import StoredMap
from paramserver.config.spec.rows import SparseOptimizer
from paramserver.config.spec.slicing import MIN_SLICE_BYTES
from paramserver.config.spec.table import Optimizer
from paramserver.coordination.documents import Document
from paramserver.errors import (
    BadCheckpoint,
    NotReady,
    RolledBack,
    ShardFull,
    StorageFailed,
    UserError,
)
from paramserver.peer.map_exchange import MapExchange
from paramserver.shard.messages import CheckpointTable
from tests.harness.simulation.cluster import Member
from tests.harness.simulation.durability import (
    RECOVERY_TIMEOUT,
    TIMEOUT,
    DurableCluster,
    DurableScenario,
    MemoryDirectory,
    virtual_wall_clock,
)
from tests.harness.simulation.loop import SimulatedLoop
from tests.harness.simulation.runner import simulate, unwind
from tests.harness.simulation.trace import Trace

CI_SEEDS = 8
SIZE = 4096
ONES = np.ones(SIZE, np.float32)


def failures_of(seeds: range, *, rows: bool = False) -> str:
    results = (simulate(seed, durable=True, rows=rows) for seed in seeds)
    return "\n".join(
        f"scripts/simulate --durable {'--rows ' * rows}--seed {result.seed}: {result.failure}"
        for result in results
        if result.failure is not None
    )


@pytest.mark.parametrize("seeds", [range(3), range(3, CI_SEEDS)])
def test_acknowledged_checkpoints_survive_random_faults(seeds: range) -> None:
    assert failures_of(seeds) == ""


@pytest.mark.long
@pytest.mark.parametrize("first", range(CI_SEEDS, 150, 50))
def test_acknowledged_checkpoints_survive_many_more_seeds(first: int) -> None:
    assert failures_of(range(first, first + 50)) == ""


@pytest.mark.parametrize("seeds", [range(2), pytest.param(range(2, 54), marks=pytest.mark.long)])
def test_checkpoints_of_a_sparse_table_survive_random_faults(seeds: range) -> None:
    assert failures_of(seeds, rows=True) == ""


def play(
    script: Callable[[DurableCluster], Awaitable[None]],
    *,
    replicas: int = 1,
    interval: float = 600.0,
    host_is_shard: bool = False,
) -> None:
    """Run a script on a cluster of two shards and the coordinator's host."""
    loop = SimulatedLoop(1)
    random.seed(1)
    world = DurableCluster(
        loop, Trace(), DurableScenario("asp", 2, replicas, 4, interval, 0.01, ())
    )
    world.cluster.host.shard = host_is_shard

    async def run() -> None:
        await world.start()
        if host_is_shard:
            await asyncio.sleep(2 * REJOIN_GRACE)
        await script(world)

    try:
        with virtual_wall_clock(loop):
            loop.run_until_complete(asyncio.wait_for(run(), 600))
    finally:
        unwind(loop)
        loop.close()


async def create(world: DurableCluster, *, exist_ok: bool = False) -> TableClient:
    await asyncio.sleep(1)  # for the leader to see both shards
    initial = np.zeros(SIZE, np.float32)
    return await world.client.create_table(
        "t", initial, min_slice_bytes=MIN_SLICE_BYTES, exist_ok=exist_ok
    )


async def save_pushes(table: TableClient, count: int) -> None:
    for _ in range(count):
        await table.push(ONES, scale=-10)
        await table.checkpoint()


async def restart(world: DurableCluster) -> None:
    world.kill(world.up)
    world.cluster.host.crash(silently=False)
    await asyncio.sleep(0.5)
    world.cluster.host.start()
    await asyncio.sleep(0.1)
    world.start_shards(1)
    await asyncio.sleep(1)


def age(world: DurableCluster) -> float:
    assert world.cluster.host.document is not None
    return float(world.cluster.host.document.status()["map"]["tables"]["t"]["checkpoint_age"])


def problems(world: DurableCluster) -> dict[str, str]:
    """Return the problems that the host, which has no storage, reports, by kind."""
    assert world.cluster.host.peer is not None
    return {one["kind"]: one["message"] for one in world.cluster.host.peer.health.problems()}


def test_age_follows_periodic_checkpoints_and_grows_while_the_disk_is_full(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def script(world: DurableCluster) -> None:
        table = await create(world)
        await table.push(ONES, scale=-10)
        await asyncio.sleep(10)
        files = world.storage.list("tables")
        await asyncio.sleep(20)
        assert world.storage.list("tables") == files, "an unchanged table is not written again"
        assert age(world) < 8
        assert not problems(world)
        world.storage.full = True
        await table.push(ONES, scale=-10)
        await asyncio.sleep(20)
        assert age(world) > 20
        assert "cannot checkpoint table t: cannot write" in caplog.text
        assert problems(world)["checkpoint_failed"].endswith("No space left on device")
        await restart(world)
        with pytest.raises(RolledBack):
            await table.pull()
        assert set(await (await world.client.open_table("t")).pull()) == {1.0}

    caplog.set_level(logging.WARNING)
    play(script, interval=5.0)


@pytest.mark.parametrize("suffix", ["0002-0000.safetensors", ".json"])
def test_damaged_checkpoint_is_named_and_never_replaced_by_initial_weights(
    suffix: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def script(world: DurableCluster) -> None:
        await save_pushes(await create(world), 3)
        files = world.storage.files
        assert len(world.storage.list("tables")) == 2 * (4 + 2), "two checkpoints are kept"
        damaged = max(key for key in files if key.endswith(suffix))
        manifest = max(key for key in files if key.endswith(".json"))
        files[damaged] = files[damaged][:-9] + b"01234567" + files[damaged][-1:]
        await restart(world)
        with pytest.raises(NotReady if damaged == manifest else BadCheckpoint):
            await create(world, exist_ok=True)
        assert f"{damaged} is damaged" in caplog.text
        folder = manifest.partition("/log/")[0]
        assert f"`paramserver storage rollback memory/{folder}`" in caplog.text
        await asyncio.sleep(5)
        assert f"{damaged} is damaged" in problems(world)["restore_failed"]
        world.kill(world.up)
        roll_back(CheckpointLog(world.storage.sub(folder)))
        await restart(world)
        assert set(await (await world.client.open_table("t")).pull()) == {2.0}
        await asyncio.sleep(5)
        assert not problems(world)

    play(script)


def test_table_that_exists_only_in_the_storage_counts_as_durable() -> None:
    async def script(world: DurableCluster) -> None:
        await save_pushes(await create(world), 1)
        await restart(world)
        assert await Operator.is_durable(cast(Operator, world.client), "t")

    play(script)


def test_frozen_last_replica_is_awaited_before_a_rollback() -> None:
    async def script(world: DurableCluster) -> None:
        table = await create(world)
        await save_pushes(table, 1)
        await table.push(ONES, scale=-10)
        for pause, expected in ((RECOVERY_TIMEOUT, 2.0), (4 * RECOVERY_TIMEOUT, 1.0)):
            world.loop.freeze(world.up[1].process)
            await asyncio.sleep(pause)
            world.loop.thaw(world.up[1].process)
            await asyncio.sleep(3)
            assert set(await (await world.client.open_table("t")).pull()) == {expected}

    play(script)


def test_shards_with_different_folders_commit_nothing() -> None:
    async def script(world: DurableCluster) -> None:
        world.cluster.storage = MemoryDirectory()
        world.start_shards(1)
        with pytest.raises(StorageFailed, match="same folder"):
            await (await create(world)).checkpoint()

    play(script)


def test_shard_without_storage_is_refused(caplog: pytest.LogCaptureFixture) -> None:
    async def script(world: DurableCluster) -> None:
        world.cluster.storage = None
        (member,) = world.start_shards(1)
        await asyncio.sleep(1)
        events = "\n".join(world.cluster.fabric.trace.last)
        assert f"{member.name} ended: ConfigurationError" in events
        await restart(world)
        with pytest.raises(UserError, match=r"on shards with cluster\.storage are durable"):
            await (await create(world)).checkpoint()
        assert caplog.text.count("table 't' lives only in memory") == 1

    play(script)


def test_push_during_a_checkpoint_uses_reserved_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    async def script(world: DurableCluster) -> None:
        await asyncio.sleep(1)
        table = await world.client.create_table(
            "t", ONES, optimizer=Optimizer(name="adam"), min_slice_bytes=MIN_SLICE_BYTES
        )
        await save_pushes(table, 1)
        await table.push(ONES)
        pools = [member.peer.store.tables["t"].buffers for member in world.up if member.peer]
        writing = asyncio.Event()
        world.cluster.fabric.request_hooks.append(
            lambda message: writing.set() if isinstance(message, WriteSlices) else None
        )
        for member in world.up:
            member.process.disk = member.process.min_disk = 0.2
        saving = asyncio.create_task(table.checkpoint())
        await writing.wait()
        with monkeypatch.context() as patch:
            patch.delattr("paramserver.shard.memory.uninitialized")
            await table.push(ONES)
        assert not saving.done()
        await saving
        assert [pool.reserve for pool in pools] == [{}, {}]

    monkeypatch.setattr("paramserver.checkpoint.slices.primaries.MIN_RESERVED_SIZE", 0)
    play(script)


async def check_shutdown(
    world: DurableCluster, table: TableClient, shut_down: Awaitable[None]
) -> None:
    """Push throughout a shutdown, and check that a new cluster has all acknowledged pushes."""
    await save_pushes(table, 1)
    await table.push(ONES, scale=-10)
    acknowledged = 2

    async def push() -> None:
        nonlocal acknowledged
        while True:
            await table.push(ONES, scale=-10)
            acknowledged += 1
            await asyncio.sleep(0.2)

    pushing = asyncio.create_task(push())
    await shut_down
    pushing.cancel()
    await asyncio.gather(pushing, return_exceptions=True)
    world.cluster.host.start()
    await asyncio.sleep(0.1)
    world.start_shards(1)
    await asyncio.sleep(3 * REJOIN_GRACE)
    restored = await (await world.client.open_table("t")).pull()
    assert set(restored.round()) <= {acknowledged, acknowledged + 1}


def withhold_maps(monkeypatch: pytest.MonkeyPatch, late: Sequence[Member], leaving: Member) -> None:
    """Keep the coordinator from telling the ``late`` peers that ``leaving`` has handed off."""
    views = [member.peer.view for member in late if member.peer]
    read = StoredMap.read_if_newer

    def read_late(stored: StoredMap, document: Document | None) -> ClusterMap | None:
        new = read(stored, document)
        if new is None or stored._view not in views:
            return new
        replicas = {member.name for chain in new.chains for member in chain.all_members}
        return new if leaving.name in replicas else None

    monkeypatch.setattr(StoredMap, "read_if_newer", read_late)


@pytest.mark.parametrize(
    ("order", "gap", "replicas", "host_is_shard"),
    [
        pytest.param(
            order, gap, *rest, marks=[] if gap < 0.1 and order[1] < order[2] else [pytest.mark.long]
        )
        for order in itertools.permutations(range(3))
        for gap in (0.002, 0.25, 5.0)
        for rest in itertools.product((1, 2), (False, True))
    ],
    ids=str,
)
def test_shutdown_in_any_order_loses_no_acknowledged_push(
    order: tuple[int, ...],
    gap: float,
    replicas: int,
    host_is_shard: bool,
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def script(world: DurableCluster) -> None:
        peers = [world.cluster.host, *world.up]
        delays = {peer: turn * gap for peer, turn in zip(peers, order, strict=True)}
        await check_shutdown(world, await create(world), world.terminate(delays))

    play(script, replicas=replicas, host_is_shard=host_is_shard)
    assert "loses the pushes" not in caplog.text


@pytest.mark.parametrize("replicas", [2, 3])
@pytest.mark.parametrize("late", [[0], [1], [0, 1]], ids=str)
def test_shutdown_loses_nothing_if_the_host_exits_before_its_handoff_is_known(
    late: list[int],
    replicas: int,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def script(world: DurableCluster) -> None:
        async def shut_down() -> None:
            host = world.cluster.host
            withhold_maps(monkeypatch, [world.up[index] for index in late], host)
            for peer in (host, *world.up):
                await world.terminate({peer: 0.0})

        await check_shutdown(world, await create(world), shut_down())

    play(script, replicas=replicas, host_is_shard=True)
    assert "loses the pushes" not in caplog.text


@pytest.mark.parametrize("late", [0, 1], ids=["leaving", "staying"])
def test_shutdown_loses_nothing_if_a_host_without_slices_exits_during_a_handoff(
    late: int, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def script(world: DurableCluster) -> None:
        async def shut_down() -> None:
            withhold_maps(monkeypatch, [world.up[late]], world.up[0])
            await world.terminate({world.up[0]: 0.0, world.cluster.host: 0.2, world.up[1]: 10.0})

        await check_shutdown(world, await create(world), shut_down())

    play(script, replicas=2)
    assert "loses the pushes" not in caplog.text


def test_last_checkpoint_follows_a_map_that_only_another_shard_got(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    exchange = MapExchange.exchange
    calls = itertools.count()

    async def miss_first(maps: MapExchange) -> None:
        """Act as if the other shard got its map just after the first exchange."""
        if next(calls):
            await exchange(maps)

    async def script(world: DurableCluster) -> None:
        async def shut_down() -> None:
            withhold_maps(monkeypatch, [world.up[0]], world.up[0])
            await world.terminate({world.up[0]: 0.0, world.cluster.host: 0.2, world.up[1]: 10.0})

        await check_shutdown(world, await create(world), shut_down())

    monkeypatch.setattr(MapExchange, "exchange", miss_first)
    play(script, replicas=2)
    assert "loses the pushes" not in caplog.text


def test_host_that_cannot_hand_off_saves_although_other_replicas_stay(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def script(world: DurableCluster) -> None:
        async def shut_down() -> None:
            with monkeypatch.context() as patch:
                patch.setattr(
                    "paramserver.cluster.leader.decisions.repair_chains", lambda view: view.map
                )
                for peer in (world.cluster.host, *world.up):
                    await world.terminate({peer: 0.0})

        await check_shutdown(world, await create(world), shut_down())

    play(script, replicas=2, host_is_shard=True)


@pytest.mark.parametrize("change", ["replaced", "new primary"])
def test_another_shards_last_checkpoint_does_not_count_once_pushes_can_resume(change: str) -> None:
    async def script(world: DurableCluster) -> None:
        world.start_shards(1)
        await asyncio.sleep(2)
        table = await world.client.create_table("t", np.zeros(8, np.float32))
        (chain,) = world.client._maps.view.map.chains_of("t")
        primary, slow, first = (world.cluster.member(one.name) for one in chain.members)

        async def save(member: Member) -> None:
            drain = (await member.running())._drain
            assert drain is not None
            saving = drain.save_tables()
            await world.loop.create_task(saving, context=member.process.context.copy())

        durable = (await slow.running())._checkpoints
        assert durable is not None
        durable.begin_shutdown()  # its handoff will fail
        await save(first)
        assert durable._writer.is_saved("t")
        world.kill([first if change == "replaced" else primary])
        await asyncio.sleep(2 * RECOVERY_TIMEOUT)
        if change == "new primary":
            assert not durable._writer.is_saved("t")
            return
        await table.push(np.ones(8, np.float32), scale=-10)
        await save(slow)
        await restart(world)
        await asyncio.sleep(3 * REJOIN_GRACE)
        assert set(await (await world.client.open_table("t")).pull()) == {1.0}

    play(script, replicas=3)


def test_periodic_checkpoint_does_not_stand_in_for_a_failed_last_one() -> None:
    async def script(world: DurableCluster) -> None:
        table = await create(world)
        await table.checkpoint()
        await table.push(ONES)
        cluster_map = world.client._maps.view.map
        leader = cluster_map.chains_of("t")[0].members[0]

        async def request(ticket: tuple[int, int] | None) -> tuple[int, int]:
            message = CheckpointTable("t", 0.0, ticket, leader.id)
            reply = await world._pool.request(
                leader.address, message, timeout=1.0, attempt=cluster_map.tables["t"].attempt
            )
            assert not reply.done
            return reply.ticket

        world.storage.full = True
        ticket = await request(None)
        await asyncio.sleep(0.5)
        files = set(world.storage.files)
        world.storage.full = False
        await asyncio.sleep(5)
        assert set(world.storage.files) - files, "the retry, which pauses nothing, has succeeded"
        with pytest.raises(NotReady, match="was not paused"):
            await request(ticket)

    play(script)


async def restart_after_shutdown(world: DurableCluster) -> None:
    await world.terminate(dict.fromkeys([*world.up, world.cluster.host], 0.0))
    world.cluster.host.start()
    await asyncio.sleep(0.1)
    world.start_shards(2)
    await asyncio.sleep(3 * REJOIN_GRACE)


@pytest.mark.parametrize("refusals", [1, 2, 40])
def test_checkpoints_do_not_wait_for_the_pushes_that_a_full_shard_has_refused(
    refusals: int,
) -> None:
    async def script(world: DurableCluster) -> None:
        await asyncio.sleep(1)
        table = await world.client.create_sparse_table("t", dim=1, slices=4)
        ids = np.arange(32)
        ones = np.ones((32, 1))
        await table.push(ids, ones)
        (await world.up[0].running()).store.memory.limit = 0
        for _ in range(refusals):
            with pytest.raises(ShardFull):
                await table.push(ids + 32, ones)

        async def push_slowly() -> None:
            while True:
                await asyncio.sleep(0.7)
                await table.push(ids, 0 * ones)

        pushing = asyncio.create_task(push_slowly())
        started = world.loop.time()
        await table.checkpoint()
        assert world.loop.time() - started < 0.7
        await table.push(ids, ones)
        expected = await table.pull(np.arange(64))
        await restart_after_shutdown(world)
        pushing.cancel()
        await asyncio.gather(pushing, return_exceptions=True)
        restored = await world.client.open_sparse_table("t")
        assert (await restored.pull(np.arange(64)) == expected).all()

    play(script)


def test_a_step_that_a_full_shard_has_refused_is_left_out_of_the_checkpoint() -> None:
    async def script(world: DurableCluster) -> None:
        await asyncio.sleep(1)
        settings = {"optimizer": SparseOptimizer(name="adagrad"), "slices": 4, "microbatches": 1}
        table, twin = [await world.client.create_sparse_table(n, dim=1, **settings) for n in "tu"]
        ids = np.arange(64)
        ones = np.ones((64, 1))
        for one in (table, twin):
            await one.push_microbatch(ids[:32], ones[:32], step=0, microbatch=0)
        await twin.push_microbatch(ids, ones, step=1, microbatch=0)
        expected = await twin.pull(ids)
        (await world.up[0].running()).store.memory.limit = 0
        with pytest.raises(ShardFull):
            await table.push_microbatch(ids, ones, step=1, microbatch=0)
        await asyncio.sleep(TIMEOUT)
        stores = [(await member.running()).store for member in world.up]
        assert {s.step for store in stores for s in store.tables["t"].slices.values()} == {1, 2}
        await restart_after_shutdown(world)
        table = await world.client.open_sparse_table("t")
        await table.push_microbatch(ids, ones, step=1, microbatch=0)
        assert (await table.pull(ids) == expected).all()

    play(script)


def test_a_forged_ticket_starts_only_one_checkpoint() -> None:
    async def script(world: DurableCluster) -> None:
        router = (await create(world)).router

        async def request(ticket: tuple[int, int] | None) -> tuple[int, int]:
            message = CheckpointTable("t", 1.0, ticket)
            (status,) = await router.send_to_all(lambda call: call.request(message), slices=[0])
            return status.ticket

        issuer, _ = await request(None)
        await request((issuer, 1 << 62))
        requests: list[object] = []
        world.cluster.fabric.request_hooks.append(requests.append)
        await asyncio.sleep(1)
        assert not any(getattr(one, "table", None) == "t" for one in requests)

    play(script)
