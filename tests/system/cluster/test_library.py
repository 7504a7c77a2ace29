"""The library on a real shard: failing and concurrent creation, and the blocking client."""

from __future__ import annotations

import asyncio
import copy
import gc
import os
import signal
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np
import pytest

import paramserver
from paramserver import Optimizer, SyncClient
from paramserver.client import sync, thread
from paramserver.client.table import TableClient
from paramserver.config.spec.slicing import MIN_SLICE_BYTES
from paramserver.errors import (
    ClientClosed,
    DeadlineExceeded,
    NonFinite,
    ParamserverError,
    Rejected,
    TableExists,
    UnknownTable,
    UserError,
)
from paramserver.peer.peer import Peer
from tests.harness.cluster import until
from tests.harness.shard_thread import shard_thread

ADD = Optimizer(learning_rate=1.0)
"""With learning rate 1, a push subtracts the gradient from the weights."""
MODEL = {"layers": [{"w": np.ones((2, 3)), "b": np.zeros(3)}], "scale": 2.0}


@pytest.fixture(scope="module")
def running() -> Iterator[Peer]:
    with shard_thread() as peer:
        yield peer


@pytest.fixture
def shard(running: Peer) -> Iterator[str]:
    """The address of a shard without tables."""
    yield running.address
    with paramserver.connect_sync(running.address) as client:
        for name in client.tables():
            client.drop_table(name)


@pytest.fixture
def client(shard: str) -> Iterator[SyncClient]:
    with paramserver.connect_sync(shard, timeout=3.0) as found:
        yield found


async def test_sync_client_works_inside_a_running_loop(client: SyncClient) -> None:
    table = client.create_table("net", MODEL, optimizer=ADD)
    assert table.push(MODEL).applied
    pulled = client.open_table("net").pull()
    assert repr(pulled) == repr(
        {
            "layers": [{"w": np.zeros((2, 3), np.float32), "b": np.zeros(3, np.float32)}],
            "scale": np.array(0, np.float32),
        }
    )
    assert (client.tables(), table.size, table.name) == ({"net": 10}, 10, "net")
    with pytest.raises(UserError, match=r"'layers\[0\].w' of shape \[2, 3\], not \[3, 2\]"):
        table.push({"layers": [{"w": np.ones((3, 2)), "b": np.zeros(3)}], "scale": 1})
    with pytest.raises(NonFinite, match="at 'scale': not sent"):
        table.push({**MODEL, "scale": np.nan})
    client.drop_table("net")
    with pytest.raises(UnknownTable, match="no table 'net'"):
        table.pull()


def test_device_arrays_are_copied_in_the_callers_thread(client: SyncClient) -> None:
    """A device array may still be in progress on a stream that only the caller's thread knows."""
    threads: list[threading.Thread] = []

    class OnDevice:
        def __array__(self, *_: object, **__: object) -> Any:
            threads.append(threading.current_thread())
            return np.ones(2, np.float32)

    table = client.create_table("t", {"w": OnDevice()}, optimizer=ADD)
    table.push({"w": OnDevice()})
    assert table.pull()["w"].tolist() == [0.0, 0.0]
    assert set(threads) == {threading.current_thread()}


def test_existing_table_requires_exist_ok_and_the_same_spec(client: SyncClient) -> None:
    client.create_table("t", MODEL)
    with pytest.raises(TableExists, match="'t' .* exist_ok=True"):
        client.create_table("t", MODEL)
    reordered = dict(reversed(MODEL.items()))
    assert list(client.create_table("t", reordered, exist_ok=True).pull()) == ["layers", "scale"]
    with pytest.raises(TableExists, match=r"scale \[\], not \[1\]"):
        client.create_table("t", {**MODEL, "scale": [2.0]}, exist_ok=True)
    with pytest.raises(TableExists, match=r"optimizer.learning_rate 0.1, not 1.0"):
        client.create_table("t", MODEL, optimizer=ADD, exist_ok=True)


def test_optimizer_with_phases(client: SyncClient) -> None:
    optimizer = Optimizer(
        name="momentum",
        learning_rate=1.0,
        momentum=[[0, 0.5], [9, 0.9]],
        l1=0.5,
        phases=[{"first": 1, "learning_rate": 2.0}],
    )
    table = client.create_table("t", np.zeros(2), optimizer=optimizer)
    table.push(np.ones(2))
    assert table.pull().tolist() == [-1, -1]
    table.push(np.ones(2))
    assert table.pull().tolist() == [-2, -2]  # 2 * (1 - 0.5), and nothing of the first push
    client.create_table("t", np.zeros(2), optimizer=optimizer, exist_ok=True)
    with pytest.raises(
        TableExists, match=r"with optimizer.momentum \[\[0, 0.5\], .*; optimizer.l1 0.5"
    ):
        client.create_table("t", np.zeros(2), exist_ok=True)


def test_only_one_concurrent_creator_sets_the_weights(client: SyncClient) -> None:
    size = 100_000  # several slices

    def create(number: int) -> Any:
        return client.create_table(
            "t", np.full(size, number), exist_ok=True, min_slice_bytes=MIN_SLICE_BYTES
        ).pull()

    with ThreadPoolExecutor(8) as pool:
        pulled = list(pool.map(create, range(8)))
    assert len({float(number) for one in pulled for number in one[:: size // 64]}) == 1

    def create_exclusively(number: int) -> bool:
        try:
            client.create_table("u", np.full(size, number), min_slice_bytes=MIN_SLICE_BYTES)
        except TableExists:
            return False
        return True

    with ThreadPoolExecutor(8) as pool:
        assert sum(pool.map(create_exclusively, range(8))) == 1


def test_failed_create_is_rolled_back(client: SyncClient, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(size: int, shared: bool = False) -> Any:
        raise Rejected("this peer has no memory")

    with monkeypatch.context() as patch:
        patch.setattr("paramserver.shard.memory.allocate", full)
        with pytest.raises(Rejected, match="no memory"):
            client.create_table("t", MODEL)
    assert client.tables() == {}
    client.create_table("t", MODEL)
    with pytest.raises(TableExists):
        client.create_table("t", MODEL)
    assert client.tables() == {"t": 10}, "a table that another call created is kept"


def test_bsp_step_averages_its_microbatches(client: SyncClient) -> None:
    def work(rank: int) -> Any:
        table = client.create_table("t", [8.0, 8.0], optimizer=ADD, microbatches=2, exist_ok=True)
        seen = []
        table.pull()
        for step in range(table.step, 3):
            seen.append(table.pull(step=step).tolist())
            table.push_microbatch([rank, 2.0], step=step, microbatch=rank)
        return seen

    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(work, range(2))) == [[[8.0, 8.0], [7.5, 6.0], [7.0, 4.0]]] * 2
        assert list(pool.map(work, range(2))) == [[], []], (
            "restarted workers resume after the last step"
        )
    with pytest.raises(Rejected, match="push"):
        client.open_table("t").push([1, 1])


def test_push_microbatch_waits_for_the_step(client: SyncClient) -> None:
    table = client.create_table("t", [8.0, 8.0], optimizer=ADD, microbatches=2)
    with pytest.raises(DeadlineExceeded, match="push microbatch 0 again"):
        table.push_microbatch([0, 2.0], step=0, microbatch=0)
    with ThreadPoolExecutor(1) as pool:
        late = pool.submit(table.push_microbatch, [0, 2.0], step=0, microbatch=0)
        table.push_microbatch([1, 2.0], step=0, microbatch=1)
        assert not late.result().applied, "the step had this microbatch from the first call"
    assert table.pull(step=1).tolist() == [7.5, 6.0]


def test_a_short_timeout_does_not_blame_a_healthy_shard(shard: str, client: SyncClient) -> None:
    client.create_table("t", [8.0, 8.0], optimizer=ADD, microbatches=2)
    with paramserver.connect_sync(shard, timeout=0.8) as impatient:  # the long poll is 1 s
        table = impatient.open_table("t")
        with pytest.raises(DeadlineExceeded, match="step 0 .* missing microbatch 1:"):
            table.push_microbatch([0, 2.0], step=0, microbatch=0)
        with pytest.raises(DeadlineExceeded, match="'t' .* step 1"):
            table.pull(step=1)


def test_ctrl_c_interrupts_a_call_and_the_client_stays_usable(shard: str) -> None:
    # Shells make background jobs ignore SIGINT.
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        interrupt_a_call(shard)
    finally:
        signal.signal(signal.SIGINT, before)


def interrupt_a_call(shard: str) -> None:
    # The call cannot end by itself within the test's time limit, so only the signal can end it.
    with paramserver.connect_sync(shard, timeout=3600.0) as client:
        table = client.create_table("t", [1.0], microbatches=1)
        main = threading.main_thread().ident
        assert main is not None
        timer = threading.Timer(0.2, signal.pthread_kill, (main, signal.SIGINT))
        timer.start()
        with pytest.raises(KeyboardInterrupt):
            table.pull(step=5)
        assert table.pull().tolist() == [1.0]


def test_call_times_out(shard: str) -> None:
    with paramserver.connect_sync(shard, timeout=1.2) as client:
        table = client.create_table("t", [1.0], microbatches=1)
        with pytest.raises(DeadlineExceeded, match="1.2 s .*'t' .* step 5"):
            table.pull(step=5)


async def test_closed_client_fails_immediately(shard: str) -> None:
    with paramserver.connect_sync(shard) as client:
        table = client.create_table("t", [1.0])
        waiting = client.create_table("u", [1.0], microbatches=1)
        with ThreadPoolExecutor(1) as pool:
            pulled = pool.submit(waiting.pull, step=5)
            await until(pulled.running)
            client.close()
            with pytest.raises(ClientClosed):
                pulled.result()
    for call in (table.pull, client.tables, lambda: table.push([1.0]), lambda: table.size):
        with pytest.raises(ClientClosed, match="closed"):
            call()
    async with paramserver.connect(shard) as other:
        same = await other.open_table("t")
    for late in (same.pull, other.tables, lambda: same.push([1.0]), lambda: other.open_table("t")):
        with pytest.raises(ClientClosed, match="closed"):
            late().send(None)  # it fails before its first wait


def test_client_closes_when_unreferenced_and_rejects_use_after_fork(shard: str) -> None:
    def threads() -> int:
        return sum(one.name == "paramserver client" for one in threading.enumerate())

    table = paramserver.connect_sync(shard).create_table("t", [1.0])
    gc.collect()
    assert table.pull().tolist() == [1.0]
    with pytest.raises(TypeError, match="connect there"):
        copy.deepcopy(table)
    child = os.fork()
    if not child:
        try:
            table.pull()
        except UserError as error:
            os._exit(0 if "connect after the fork" in str(error) else 1)
        os._exit(2)
    assert os.waitpid(child, 0)[1] == 0
    assert threads() == 1
    del table
    gc.collect()
    assert threads() == 0


async def test_blocked_client_thread_times_out(
    client: SyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A caller that is inside an event loop leaves its call to the client's thread."""
    monkeypatch.setattr(thread, "GRACE_PERIOD", 0.1)
    blocked = threading.Event()

    async def block() -> None:
        blocked.wait(10.0)

    with pytest.raises(ParamserverError, match="client thread"):
        client._thread.call(block(), 0.2)
    blocked.set()


async def test_slow_call_is_awaited_while_the_event_loop_runs(
    client: SyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A large transfer may take longer than the timeout, which measures lack of progress."""
    monkeypatch.setattr(sync, "GRACE_PERIOD", 0.1)
    assert client._thread.call(asyncio.sleep(1.0, "done"), 0.3) == "done"


@pytest.mark.parametrize("uploaded", [True, False])
async def test_timed_out_create_keeps_a_table_that_another_client_shares(
    shard: str, monkeypatch: pytest.MonkeyPatch, uploaded: bool
) -> None:
    """The creator times out after its weights have arrived, or before."""
    created = asyncio.Event()
    opened = asyncio.Event()
    initialize = TableClient.initialize

    async def time_out(table: TableClient, *arguments: Any, **options: Any) -> int:
        monkeypatch.undo()
        if uploaded:
            await initialize(table, *arguments, **options)
        created.set()
        await opened.wait()
        raise DeadlineExceeded("no reply to Initialize")

    monkeypatch.setattr(TableClient, "initialize", time_out)
    async with (
        paramserver.connect(shard) as first,
        paramserver.connect(shard, timeout=3.0) as second,
    ):
        creating = asyncio.create_task(first.create_table("t", [1.0], exist_ok=True))
        await created.wait()
        table = await second.create_table("t", [2.0], exist_ok=True)
        opened.set()
        with pytest.raises(DeadlineExceeded, match="no reply to Initialize"):
            await creating
        assert (await table.pull()).tolist() == [1.0 if uploaded else 2.0]


async def test_exist_ok_recreates_a_table_whose_exclusive_creator_rolls_back(
    shard: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    created = asyncio.Event()

    async def time_out(*_: Any, **__: Any) -> int:
        monkeypatch.undo()
        created.set()
        await until(lambda: "t" in second._maps.view.map.tables)
        raise DeadlineExceeded("no reply to Initialize")

    async with paramserver.connect(shard) as first, paramserver.connect(shard) as second:
        monkeypatch.setattr(TableClient, "initialize", time_out)
        creating = asyncio.create_task(first.create_table("t", [1.0]))
        await created.wait()
        table = await second.create_table("t", [2.0], exist_ok=True)
        with pytest.raises(DeadlineExceeded, match="no reply to Initialize"):
            await creating
        assert (await table.pull()).tolist() == [2.0]


def test_threads_that_push_wait_for_their_turn(
    client: SyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in "client.window", "shard.dedup":
        monkeypatch.setattr(f"paramserver.{module}.MAX_UNACKED", 4)
    dense = client.create_table("dense", np.zeros(3), optimizer=Optimizer(learning_rate=0.5))
    sparse = client.create_sparse_table("sparse", dim=1, optimizer="sgd", init_scale=0, slices=2)

    def push(_: int) -> None:
        dense.push(np.ones(3), learning_rate=1.0)
        sparse.push([7], [[1.0]], learning_rate=1.0)

    with ThreadPoolExecutor(50) as threads:
        assert len([*threads.map(push, range(200))]) == 200
    assert [*dense.pull(), *sparse.pull([7])[0]] == [-200] * 4


async def test_more_concurrent_pushes_than_a_shard_tracks_are_each_applied_once(shard: str) -> None:
    async with paramserver.connect(shard, timeout=30.0) as client:
        table = await client.create_table("t", np.zeros(3), optimizer=ADD)
        await asyncio.gather(*(table.push(np.ones(3)) for _ in range(5000)))
        assert (await table.pull() == -5000).all()
