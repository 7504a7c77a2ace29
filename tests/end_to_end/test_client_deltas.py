"""A client's deltas on real shards: streams, compression between hosts, and running statistics."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest

import paramserver
from paramserver.client.connect import Client, open_client
from paramserver.client.routing import GroupCall
from paramserver.client.table import TableClient
from paramserver.config import TableSpec, write_credential
from paramserver.errors import NonFinite, UnknownTable, UserError
from paramserver.shard.messages import Pull, Push
from tests.harness.cluster import SECRET, Cluster, cluster
from tests.harness.keyrings import new_credential
from tests.harness.shard_thread import shard_thread

SIZE = 4096
ZEROS = np.zeros(SIZE, np.float32)


@contextlib.asynccontextmanager
async def two_shards(hosts: int) -> AsyncIterator[tuple[Cluster, Client]]:
    """Run two shards, each of which has every slice, and connect to them."""
    async with cluster(shards=2, replicas=2, hosts=hosts) as running:
        addresses = [running.host.address]
        async with open_client(
            Client, addresses, cluster="local", secret=SECRET, timeout=30
        ) as client:
            yield running, client


@pytest.fixture
async def client() -> AsyncIterator[Client]:
    async with two_shards(hosts=1) as (_, client):
        yield client


async def create(client: Client, **options: Any) -> TableClient:
    """Return a new handle to a table of zeros, which has several slices."""
    return await client.create_table("w", ZEROS, min_slice_bytes=4096, exist_ok=True, **options)


@contextlib.contextmanager
def recorded_compression() -> Iterator[set[tuple[type, bool]]]:
    """Yield a set that collects the type of each push and pull, and whether it is compressed."""
    seen: set[tuple[type, bool]] = set()
    request = GroupCall.request

    def record(call: GroupCall, message: Any, *args: Any, **options: Any) -> Any:
        if isinstance(message, Push | Pull):
            is_compressed = message.encoded if isinstance(message, Push) else bool(message.shadows)
            seen.add((type(message), is_compressed))
        return request(call, message, *args, **options)

    with mock.patch.object(GroupCall, "request", record):
        yield seen


@pytest.mark.parametrize("max_steps", [1, 3, 32])
async def test_every_step_of_a_lone_worker_counts_once(client: Client, max_steps: int) -> None:
    # The slices cut through both arrays, of which one is not contiguous.
    weights = {"a": np.ones((50, 30), np.float32).T, "b": np.ones(SIZE, np.float32)}
    table = await client.create_table("w", weights, min_slice_bytes=4096)
    weights["a"][:] = 7  # which the table's weights replace
    step = np.arange(1500).reshape(30, 50)
    async with table.stream_deltas(weights, max_steps=max_steps) as stream:
        for _ in range(50):
            weights["a"] += step
            weights["b"] = weights["b"] - 1  # a new array in the same dict
            await stream.step()
    for result in (weights, await table.pull()):
        assert np.array_equal(result["a"], 1 + 50 * step)
        assert (result["b"] == -49).all()
    assert table.rate_factor == 1


async def test_a_stream_receives_the_progress_of_others(client: Client) -> None:
    table = await create(client)
    weights = await table.pull()
    async with table.stream_deltas(weights, max_steps=4) as stream:
        await (await create(client)).push(ZEROS + 5, scale=-1, learning_rate=1)
        for _ in range(8):  # exchanges end in any order, but each before its fragment is sent again
            weights[0] += 1
            await stream.step()
        assert (weights[1:] == 5).all()


async def test_a_step_waits_only_at_the_bound(client: Client) -> None:
    table = await client.create_table("w", np.zeros(3))
    weights = await table.pull()
    network = asyncio.Event()
    push = table.push_checked

    async def slow_push(*args: Any, **options: Any) -> Any:
        await network.wait()
        return await push(*args, **options)

    with mock.patch.object(table, "push_checked", slow_push):
        async with table.stream_deltas(weights, max_steps=10) as stream:
            for _ in range(10):  # the first starts an exchange
                weights += 1
                await stream.step()
            weights += 1
            waiting = asyncio.create_task(stream.step())
            assert not (await table.pull()).any()
            assert not waiting.done()
            network.set()
            await waiting
    assert weights.tolist() == [11] * 3


async def test_the_rate_factor_follows_the_workers(client: Client) -> None:
    tables = [await create(client) for _ in range(4)]
    for active, factor in ((tables, 2), (tables[:1], 1)):
        for table in active * 60:
            await table.pull()
            await table.push_delta(ZEROS)
        assert tables[0].rate_factor == pytest.approx(factor, abs=0.05)


async def stream_toward(
    client: Client, targets: list[np.ndarray], rates: list[float], ignoring: int = -1
) -> tuple[list[float], np.ndarray]:
    """Let clients take turns in steps toward their targets; return their factors and the weights."""
    async with contextlib.AsyncExitStack() as stack:
        clients = []
        for _ in targets:
            table = await client.create_table("w", np.ones(8), exist_ok=True)
            weights = await table.pull()
            stream = await stack.enter_async_context(table.stream_deltas(weights, max_steps=1))
            clients.append((table, weights, stream))
        for _ in range(150):
            for index, (table, weights, stream) in enumerate(clients):
                factor = 1 if index == ignoring else table.rate_factor
                weights += rates[index] * factor * np.tanh(targets[index] - weights)
                await stream.step()
    return [table.rate_factor for table, _, _ in clients], await table.pull()


async def test_clients_with_disjoint_data_stay_at_the_floor_and_still_learn(client: Client) -> None:
    targets = [2 + 0.5 * row for row in np.tile([[1, 1], [1, -1], [-1, 1], [-1, -1]], 4)]
    factors, weights = await stream_toward(client, [4 * one - 6 for one in targets], [0.6] * 4)
    assert factors == pytest.approx([0.5] * 4, abs=0.1)
    assert weights == pytest.approx(2, abs=0.9)


async def test_a_client_that_ignores_the_factor_does_not_lower_that_of_others(
    client: Client,
) -> None:
    targets = [np.full(8, 1000.0)] * 3 + [np.full(8, -1000.0)]
    factors, _ = await stream_toward(client, targets, [0.001] * 3 + [1.0], ignoring=3)
    assert factors[:3] == pytest.approx([2] * 3, abs=0.2)


@pytest.mark.parametrize(("hosts", "compress"), [(2, True), (2, False), (1, True)])
async def test_only_deltas_between_hosts_are_compressed(
    hosts: int, compress: bool, rng: np.random.Generator
) -> None:
    compresses = hosts == 2 and compress
    step = rng.uniform(-1, 1, SIZE).astype(np.float32)
    async with two_shards(hosts) as (running, client):
        table = await create(client)
        with recorded_compression() as seen:
            await table.push(step, scale=-1, learning_rate=1)
            assert np.array_equal(await table.pull(), step)
        assert seen == {(Push, False), (Pull, False)}

        with recorded_compression() as seen:
            for _ in range(20):
                await table.push_delta(step, compress=compress)
        assert seen == {(Push, compresses)}
        weights = await table.pull()
        # Without error feedback, the error would be twenty times that of one delta.
        assert np.abs(weights - 21 * step).max() < (0.3 if compresses else 1e-4)
        for stored in (peer.store.tables["w"] for peer in running.peers):
            assert not stored.has_shadows
            assert any(map(stored.replays_updates, stored.slices.values())) == (hosts == 2)

        async with table.stream_deltas(weights, max_steps=4, compress=compress) as stream:
            with recorded_compression() as seen:
                for _ in range(20):
                    weights += step
                    await stream.step()
        assert seen == {(Push, compresses)}, "the replies carry the news"
        assert np.array_equal(weights, await table.pull())
        assert np.abs(weights - 41 * step).max() < (1.0 if compresses else 1e-3)


async def test_a_writers_credential_suffices_for_compression(tmp_path: Path) -> None:
    write_credential(tmp_path / "writer", new_credential("writer", [SECRET], "local"))
    async with (
        two_shards(hosts=2) as (running, _),
        paramserver.connect(running.host.address, credential_file=tmp_path / "writer") as client,
    ):
        table = await create(client)
        weights = await table.pull()
        with recorded_compression() as seen:
            async with table.stream_deltas(weights) as stream:
                weights += 1
                await stream.step()
        assert seen >= {(Push, True), (Pull, True)}


async def test_a_table_from_before_compression_still_takes_deltas() -> None:
    async with two_shards(hosts=2) as (_, client):
        older = TableSpec(size=SIZE, min_slice_bytes=4096)
        await client._create_or_roll_back("w", older, ZEROS, exist_ok=False, any_rate=False)
        table = await create(client)
        await table.pull()
        await table.push_delta(np.arange(SIZE))
        assert np.array_equal(await table.pull(), np.arange(SIZE))


@pytest.mark.parametrize("hosts", [1, 2])
async def test_a_round_of_tasks_moves_the_table_by_their_mean(hosts: int) -> None:
    async with two_shards(hosts) as (_, client):
        for count in (10, 3):
            tasks = [await create(client) for _ in range(count)]
            pulled = [await task.pull() for task in tasks]
            await asyncio.gather(
                *(task.push_delta(at + 1 - pulled[at]) for at, task in enumerate(tasks))
            )
            assert await tasks[0].pull() == pytest.approx((count + 1) / 2, abs=0.05)  # int4


async def test_a_named_pull_does_not_make_a_delta_look_fresh(client: Client) -> None:
    initial = {"mu": np.zeros(2), "sigma": np.ones(2), "step": 0}  # which are no statistics
    tasks = [await client.create_table("w", initial, exist_ok=True) for _ in range(4)]
    for task in tasks:
        await task.pull()
    for task in tasks:
        await task.pull("step")
        await task.push_delta({"mu": np.ones(2), "sigma": np.zeros(2), "step": 0})
    assert (await tasks[0].pull())["mu"].tolist() == [1, 1]


async def test_a_pull_that_names_all_arrays_is_a_whole_one(client: Client) -> None:
    ones = {"a": np.ones(2), "b": np.ones(2)}
    table, other = [await client.create_table("w", ones, exist_ok=True) for _ in range(2)]
    for _ in range(9):
        await other.pull()
        await other.push_delta(ones)
    await table.pull(["a", "b"])
    await table.push_delta(ones)
    assert (await table.pull())["a"].tolist() == [11, 11]


async def test_a_validated_optimizer_gets_its_default_rate(client: Client) -> None:
    table = await create(client, optimizer=paramserver.Optimizer.model_validate({"name": "adam"}))
    assert await table.push_pull(ZEROS + 1) == pytest.approx(-0.001, rel=1e-3)


@pytest.mark.parametrize(
    "value",
    [
        {"norm.weight": np.ones(2), "norm.running_var": np.ones(2)},
        {"params": np.ones(2), "batch_stats": {"var": np.ones(2)}},
        [np.ones((2, 2)), np.zeros(2), np.ones(2), np.array(0)],
    ],
)
async def test_statistics_among_the_weights_are_refused(client: Client, value: object) -> None:
    with pytest.raises(UserError, match="running statistic: .*statistics="):
        await client.create_table("w", value)
    with pytest.raises(UserError, match="running statistic: .*its own statistics"):
        await client.create_table("w", value, microbatches=2)


async def test_statistics_are_averaged(client: Client) -> None:
    first = await client.create_table("w", np.zeros(2), statistics={"variance": np.ones(1)})
    second = await client.open_table("w")
    await second.pull()
    await first.push_delta((np.full(2, 4), {"variance": [0.25]}))
    await second.push_delta((np.full(2, 4), {"variance": [0.125]}))
    weights, statistics = await first.pull()
    assert weights.tolist() == [4, 4]
    assert statistics["variance"].tolist() == [0.1875]
    with pytest.raises(UserError, match="table 'bsp' has statistics"):
        await client.create_table("bsp", np.zeros(2), statistics=np.ones(1), microbatches=2)


@pytest.mark.parametrize(
    ("second", "problem"),
    [
        (np.zeros(SIZE), "'b', not this ndarray of float64"),
        (ZEROS.tolist(), "'b', not this list"),
        (np.broadcast_to(np.float32(0), SIZE), "writable .* 'b'"),
        (np.zeros(3, np.float32), "'b' of shape"),
        (ZEROS[:], "'b' is also 'a'"),
    ],
)
async def test_arrays_that_cannot_be_updated_are_refused(
    client: Client, second: object, problem: str
) -> None:
    table = await client.create_table("w", {"a": ZEROS, "b": ZEROS})
    with pytest.raises(UserError, match=problem):
        async with table.stream_deltas({"a": ZEROS, "b": second}):
            pytest.fail("the block was entered")


async def test_a_failed_block_leaves_no_task_and_pushes_nothing_more(client: Client) -> None:
    table = await create(client)
    weights = await table.pull()
    stream = table.stream_deltas(weights)
    with contextlib.suppress(ZeroDivisionError):
        async with stream:
            await stream.step()
            weights += 1
            raise ZeroDivisionError
    assert not [task for task in asyncio.all_tasks() if "DeltaStream" in repr(task.get_coro())]
    assert not (await table.pull()).any()
    with pytest.raises(UserError, match="within the with block of table 'w'"):
        await stream.step()


def test_a_blocking_stream_reports_what_went_wrong() -> None:
    def train(change: Any) -> None:
        weights = table.pull()
        with table.stream_deltas(weights, max_steps=2) as stream:
            for _ in range(5):
                weights = change(weights)
                stream.step()

    def drop(weights: Any) -> Any:
        if client.tables():
            client.drop_table("w")
        return np.add(weights, 1, out=weights)

    with shard_thread() as shard, paramserver.connect_sync(shard.address) as client:
        table = client.create_table("w", np.zeros(3))
        train(lambda weights: np.add(weights, 1, out=weights))
        with pytest.raises(UserError, match=r"table 'w'.* in place"):
            train(lambda weights: weights + 1)
        with pytest.raises(NonFinite, match="table 'w'"):
            train(lambda weights: np.add(weights, np.nan, out=weights))
        assert table.pull().tolist() == [5] * 3
        with pytest.raises(UnknownTable):
            train(drop)
        with pytest.raises(UserError, match="'bsp' takes no deltas"):
            client.create_table("bsp", ZEROS, microbatches=2).stream_deltas(ZEROS)


def test_statistics_do_not_hide_that_the_weights_never_change() -> None:
    def train(table: Any) -> None:
        weights, mean = table.pull()
        with table.stream_deltas((weights, mean)) as stream:
            mean += 1
            stream.step()

    with shard_thread() as shard, paramserver.connect_sync(shard.address) as client:
        table = client.create_table("w", np.zeros(3), statistics=np.zeros(2))
        with pytest.raises(UserError, match="in place"):
            train(table)
