"""Versioned tables in simulated clusters: random faults, and the cases that they rarely hit."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any
from unittest import mock

import numpy as np
import pytest

from paramserver.base import Span
from paramserver.client.connect import Client
from paramserver.client.publishing import after_clean_restart
from paramserver.client.results import PulledTable
from paramserver.client.routing import GroupCall
from paramserver.client.steps import PartialSum, StepPush
from paramserver.client.table import TableClient
from paramserver.config.spec.slicing import MIN_SLICE_BYTES
from paramserver.errors import (
    Fenced,
    Moved,
    NonFinite,
    NotReady,
    Rejected,
    RolledBack,
    TableExists,
    UnknownTable,
    UserError,
)
from paramserver.shard.messages import WRITER_IDS, HoldStep, PullVersion, WriteVersion
from tests.harness.simulation.durability import CLIENT_TIMEOUT, DurableCluster
from tests.harness.simulation.network import Uplink
from tests.harness.simulation.runner import simulate
from tests.harness.simulation.versioned import Program
from tests.harness.versions import bits_of, every_dtype, tag_of, tagged_weights
from tests.system.simulation.test_durability import SIZE, play, restart


@pytest.mark.parametrize(
    "seeds",
    [
        range(2),
        pytest.param(range(2, 6), marks=pytest.mark.system),
        pytest.param(range(6, 200), marks=pytest.mark.long),
    ],
)
def test_versions_survive_random_faults(seeds: range) -> None:
    for seed in seeds:
        assert not simulate(seed, library=True).failure, f"scripts/simulate --library --seed {seed}"


async def create(world: DurableCluster, tag: int = 0) -> TableClient:
    await asyncio.sleep(1)  # for the leader to see both shards
    initial = tagged_weights(tag, SIZE)
    return await world.client.create_table(
        "t", initial, versioned=True, min_slice_bytes=MIN_SLICE_BYTES, exist_ok=True
    )


async def publish(table: TableClient, tag: int) -> int:
    return await table.publish(tagged_weights(tag, SIZE))


async def newest(table: TableClient) -> tuple[int, int]:
    number, weights = await table.pull_version()
    return number, tag_of(weights)


async def die_halfway(world: DurableCluster, call: Awaitable[object]) -> None:
    """Cancel a call when a shard receives the first part of its version."""
    task = asyncio.ensure_future(call)
    hooks = world.cluster.fabric.request_hooks

    def cancel(request: object) -> None:
        if isinstance(request, WriteVersion):
            task.cancel()

    hooks.append(cancel)
    await asyncio.wait([task])
    hooks.remove(cancel)
    await asyncio.sleep(0.1)


async def a_new_writer_continues_the_numbering_and_fences_the_old(world: DurableCluster) -> None:
    old = await create(world)
    assert [*await asyncio.gather(publish(old, 11), publish(old, 12))] == [1, 2]
    new = await create(world, 99)
    assert await publish(old, 13) == 3, "opening a table does not take it over"
    await die_halfway(world, publish(old, 14))
    assert await newest(new) == (3, 13)
    assert await publish(new, 24) == 4
    for _ in range(2):
        with pytest.raises(Fenced, match="'t'"):
            await publish(old, 15)
    assert tag_of(await old.pull()) == 24


async def the_initial_weights_of_two_creators_are_not_mixed(world: DurableCluster) -> None:
    await die_halfway(world, create(world, 1))
    assert await newest(await create(world, 2)) == (0, 2)


async def a_wait_outlasts_the_timeout_and_ends_with_its_table(world: DurableCluster) -> None:
    table = await create(world)
    started = world.loop.time()
    assert await table.wait_for_version(newer_than=0, timeout=2.5) is None
    assert world.loop.time() - started == pytest.approx(2.5, abs=0.05)
    first, second = (asyncio.create_task(table.wait_for_version(newer_than=n)) for n in (0, 1))
    await asyncio.sleep(1.2 * CLIENT_TIMEOUT)
    await publish(table, 1)
    assert await asyncio.wait_for(first, 0.05) is not None
    await world.client.drop_table("t")
    await create(world)
    with pytest.raises(UnknownTable, match="'t'"):
        await second


async def replication_does_not_prolong_a_wait(world: DurableCluster) -> None:
    table = await create(world)
    waiting = asyncio.create_task(table.wait_for_version(newer_than=0, timeout=0.5))
    for _ in range(8):  # as if a large version were on its way to the backups
        await asyncio.sleep(0.1)
        for member in world.up:
            member.peer.store.tables["t"].replication.transferred += 1
            member.peer._applier.published.notify("t")
    assert waiting.result() is None


async def a_checkpoint_leaves_out_a_tentative_version(world: DurableCluster) -> None:
    table = await create(world)
    await publish(table, 1)
    await die_halfway(world, publish(table, 2))
    await table.checkpoint()
    await restart(world)
    with pytest.raises(RolledBack):
        await table.wait_for_version(newer_than=1)
    table = await create(world)
    assert await newest(table) == (1, 1)
    assert await publish(table, 3) == 2


async def a_shutdown_loses_no_version(world: DurableCluster) -> None:
    table = await create(world)
    numbers = [0]

    async def keep_publishing() -> None:
        while True:
            numbers.append(await publish(table, len(numbers)))

    writer = asyncio.create_task(keep_publishing())
    await world.terminate(dict.fromkeys(world.up, 0.05))
    writer.cancel()
    await restart(world)
    number, tag = await newest(await create(world))
    assert number == tag >= numbers[-1] > 0


async def restart_cleanly(world: DurableCluster) -> None:
    await world.terminate(dict.fromkeys(world.up, 0.05))
    await restart(world)
    await world.client.open_table("t")


async def handles_outlast_clean_restarts_but_not_a_loss(world: DurableCluster) -> None:
    replaced, writer, reader, idle = [await create(world) for _ in range(4)]
    await publish(replaced, 1)
    await publish(writer, 2)
    await writer.checkpoint()
    waiting = asyncio.create_task(reader.wait_for_version(newer_than=2))
    for _ in range(2):
        await restart_cleanly(world)
    with pytest.raises(Fenced):
        await publish(replaced, 9)
    assert await after_clean_restart(idle.router, seen=3) is None
    await idle.checkpoint()
    assert await publish(writer, 3) == 3
    assert tag_of((await waiting).weights) == 3
    await restart(world)
    assert await publish(await create(world), 4) == 3
    await restart_cleanly(world)
    for table in writer, reader, idle:
        with pytest.raises(RolledBack):
            await table.pull()


async def a_busy_writer_outlasts_a_clean_restart(world: DurableCluster) -> None:
    table = await create(world)
    restarting = asyncio.create_task(restart_cleanly(world))
    number = 0
    while not restarting.done():
        number += 1
        assert await publish(table, number) == number
        assert await newest(table) == (number, number)
    await restarting
    assert await publish(table, 0) == number + 1


async def all_dtypes_survive_a_failover_and_a_restore(world: DurableCluster) -> None:
    await asyncio.sleep(1)
    options = {"versioned": True, "min_slice_bytes": MIN_SLICE_BYTES, "exist_ok": True}
    table = await world.client.create_table("t", every_dtype(0), **options)
    state = every_dtype(1)
    await table.publish(state)
    assert table.size == sum(array.size for array in state.values())
    with pytest.raises(TableExists, match="dtype of count int64, not float64"):
        await world.client.create_table("t", state | {"count": 0.5}, **options)
    with pytest.raises(UserError, match="pull_version"):
        await table.pull_into(PulledTable(table.router.entry.spec), step=None, timeout=1)
    world.kill(world.up[:1])
    assert bits_of(await table.pull()) == bits_of(state)
    await table.checkpoint()
    await restart(world)
    assert bits_of(await (await world.client.open_table("t")).pull()) == bits_of(state)


async def a_slow_reader_keeps_up_with_a_fast_writer(world: DurableCluster) -> None:
    table = await create(world)
    pulled = []

    async def read(client: Client) -> None:
        pulled.append(await newest(await client.open_table("t")))

    world.cluster.fabric.uplinks.append(Uplink({"reader"}, 0.03, 1e9))
    reader = Program(world, "reader", read)
    number = 0
    while not reader.task.done():
        number = await publish(table, number + 1)
        assert number < 300
    assert pulled[0][0] == pulled[0][1] < number - 3


async def pull_last_slice(call: GroupCall, version: int) -> bytes:
    part = call.part(np.zeros(SIZE, np.float32))
    await call.request(PullVersion("t", call.group.refs, version), into=[part])
    return bytes(part)


async def a_hold_follows_an_overwritten_version(world: DurableCluster) -> None:
    table = await create(world)
    await die_halfway(world, publish(table, 9))
    send = table.router.send_to_all
    await send(lambda call: call.request(HoldStep("t", call.group.refs, 1, "r", 60)), slices=[3])
    for tag in range(1, 6):
        await publish(table, tag)
    (part,) = await send(lambda call: pull_last_slice(call, 1), slices=[3])
    assert tagged_weights(1, SIZE).tobytes().endswith(part)


async def a_deposed_primary_serves_no_tentative_version(world: DurableCluster) -> None:
    table = await create(world)
    cluster = world.cluster
    await die_halfway(world, publish(table, 9))
    (stale,) = await table.router.send_to_all(lambda call: asyncio.sleep(0, call), slices=[3])
    name = stale.group.member.name
    for other in (cluster.host, *cluster.members):
        cluster.fabric.silent |= {(name, other.name), (other.name, name)}
    assert await publish(table, 1) == 1
    with pytest.raises(NotReady, match="backups"):
        await pull_last_slice(stale, 1)


async def nothing_but_a_finite_version_changes_the_table(world: DurableCluster) -> None:
    table = await create(world)
    ones = np.ones(SIZE, np.float32)
    sums = [PartialSum(Span(0, 1), 1, ones)]
    step = StepPush(table.router, table.me, sums, step=0, microbatches=1)
    for call in table.push(ones), table.push_checked(ones), step.send(bounded=True):
        with pytest.raises(Rejected, match="publish"):
            await call

    async def send_nan(call: GroupCall) -> None:
        message = WriteVersion("t", call.group.refs, 9 * WRITER_IDS, 1)
        await call.request(message, [call.part(ones * np.nan)])

    with pytest.raises(NonFinite, match="not sent"):
        await table.publish(ones * np.nan)
    with pytest.raises(NonFinite):
        await table.router.send_to_all(send_nan)
    assert await newest(table) == (0, 0)
    with pytest.raises(UserError, match="versioned=True"):
        await (await world.client.create_table("plain", ones)).publish(ones)
    with pytest.raises(TableExists, match="versioned=True, not False"):
        await world.client.create_table("t", ones, exist_ok=True)


@pytest.mark.parametrize(
    "script",
    [
        a_new_writer_continues_the_numbering_and_fences_the_old,
        the_initial_weights_of_two_creators_are_not_mixed,
        pytest.param(a_wait_outlasts_the_timeout_and_ends_with_its_table, marks=pytest.mark.system),
        replication_does_not_prolong_a_wait,
        a_checkpoint_leaves_out_a_tentative_version,
        pytest.param(a_shutdown_loses_no_version, marks=pytest.mark.system),
        handles_outlast_clean_restarts_but_not_a_loss,
        pytest.param(a_busy_writer_outlasts_a_clean_restart, marks=pytest.mark.system),
        all_dtypes_survive_a_failover_and_a_restore,
        a_slow_reader_keeps_up_with_a_fast_writer,
        a_hold_follows_an_overwritten_version,
        a_deposed_primary_serves_no_tentative_version,
        nothing_but_a_finite_version_changes_the_table,
    ],
)
def test_that(script: Callable[[DurableCluster], Awaitable[None]]) -> None:
    play(script, replicas=2)


def test_a_push_that_counted_before_its_slice_moved_says_so() -> None:
    request = GroupCall.request
    rejections = [Moved("demoted before the backup's acknowledgment")]

    async def reject_first_reply(*arguments: Any, **options: Any) -> object:
        reply = await request(*arguments, **options)
        if rejections:
            raise rejections.pop()
        return reply

    async def script(world: DurableCluster) -> None:
        await asyncio.sleep(1)
        table = await world.client.create_table("t", [0.0], microbatches=1)
        with mock.patch.object(GroupCall, "request", reject_first_reply):
            result = await table.push_microbatch([1], step=0, microbatch=0)
        assert result.duplicate
        assert result.applied

    play(script)


def test_a_push_without_effect_says_so(caplog: pytest.LogCaptureFixture) -> None:
    async def script(world: DurableCluster) -> None:
        await asyncio.sleep(1)
        table = await world.client.create_table("t", [0.0], microbatches=1)
        world.cluster.fabric.lossy = 0.1
        results = [await table.push_microbatch([1], step=n, microbatch=0) for n in range(30)]
        world.cluster.fabric.lossy = 0.0
        assert any(result.duplicate for result in results), "a reply was lost"
        assert all(result.applied for result in results)
        restarted = await world.client.open_table("t")
        assert not (await restarted.push_microbatch([1], step=0, microbatch=0)).applied

    play(script)
    assert caplog.text.count("ignored microbatch") == 1
