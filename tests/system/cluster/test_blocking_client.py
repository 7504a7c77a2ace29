"""Which thread runs the blocking client's event loop, and what signals, forks and exits do to it."""

from __future__ import annotations

import asyncio
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

import paramserver
from paramserver import Optimizer, SyncClient
from paramserver.client import signals, thread
from tests.harness.shard_thread import shard_thread

ADD = Optimizer(learning_rate=1.0)
SECONDS = 30.0


@pytest.fixture(scope="module")
def shard() -> Iterator[str]:
    with shard_thread() as peer:
        yield peer.address


@pytest.fixture
def client(shard: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[SyncClient]:
    """A client whose loop is free, and whose thread takes it only when it is woken for work."""
    monkeypatch.setattr(thread, "LINGER", 3600.0)
    with paramserver.connect_sync(shard, timeout=SECONDS) as found:
        while found.call(running_thread()) is not threading.current_thread():
            pass
        yield found


@pytest.fixture(autouse=True)
def own_handler() -> Iterator[None]:
    before = signal.signal(signal.SIGUSR1, signal.default_int_handler)
    yield
    signal.signal(signal.SIGUSR1, before)


async def running_thread() -> threading.Thread:
    return threading.current_thread()


def test_a_caller_runs_the_loop_unless_it_is_inside_another(client: SyncClient) -> None:
    async def from_a_loop() -> threading.Thread:
        return client.call(running_thread())

    assert client.call(running_thread()) is threading.current_thread()
    assert asyncio.run(from_a_loop()).name == "paramserver client"


def test_a_task_that_outlives_its_call_goes_on(client: SyncClient) -> None:
    returned = threading.Event()
    finished = threading.Event()

    async def outlive() -> None:
        await asyncio.to_thread(returned.wait, SECONDS)
        finished.set()

    async def start() -> asyncio.Task[None]:
        return asyncio.create_task(outlive())

    _task = client.call(start())
    returned.set()
    assert finished.wait(SECONDS)


def test_the_loop_of_an_idle_client_runs(shard: str) -> None:
    """Or else the client would answer no ping, and lose its connections."""
    fired = threading.Event()

    async def set_timer() -> None:
        asyncio.get_running_loop().call_later(2 * thread.LINGER, fired.set)

    with paramserver.connect_sync(shard) as client:
        client.tables()
        client.call(set_timer())
        assert fired.wait(SECONDS)


def test_no_call_is_left_behind_when_threads_take_turns(client: SyncClient) -> None:
    table = client.create_table("turns", np.zeros(3), optimizer=ADD)
    with ThreadPoolExecutor(4) as pool:
        for _ in range(30):
            list(pool.map(table.push_pull, [-np.ones(3)] * 4))
    assert table.pull().tolist() == [120.0] * 3


def test_a_signal_cancels_the_call_where_it_waits(client: SyncClient) -> None:
    steps = []

    async def interrupted() -> None:
        signal.raise_signal(signal.SIGUSR1)
        steps.append("went on")
        try:
            await asyncio.sleep(SECONDS)
        except asyncio.CancelledError:
            steps.append("canceled")
            raise

    with pytest.raises(KeyboardInterrupt):
        client.call(interrupted())
    assert steps == ["went on", "canceled"]
    assert signal.getsignal(signal.SIGUSR1) is signal.default_int_handler


def test_a_signal_handler_may_use_the_client(client: SyncClient) -> None:
    table = client.create_table("handled", [1.0])
    handled = asyncio.Event()

    async def report() -> None:
        handled.set()

    async def signaled() -> str:
        signal.raise_signal(signal.SIGUSR1)
        await asyncio.wait_for(handled.wait(), SECONDS)
        return "done"

    signal.signal(signal.SIGUSR1, lambda *_: (table.pull(), client.call(report())))
    assert client.call(signaled()) == "done"


def test_a_second_signal_ends_a_call_that_blocks_the_loop(
    client: SyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(signals, "MAX_DELAY", 0.0)
    sent = []

    async def stuck() -> None:
        for count in range(1, 4):
            sent.append(count)
            signal.raise_signal(signal.SIGUSR1)

    with pytest.raises(KeyboardInterrupt):
        client.call(stuck())
    assert sent == [1, 2]


LATE_THREADS = """
import asyncio, sys, threading
import numpy as np

def blocking(paramserver, weights):
    with paramserver.connect_sync(sys.argv[1], timeout=30) as client:
        table = client.create_table("late", weights)
        with table.stream_deltas(weights, compress=False) as stream:
            for _ in range(5):
                weights += 1
                stream.step()

async def asynchronous(paramserver, weights):
    async with paramserver.connect(sys.argv[1], timeout=30) as client:
        table = await client.open_table("late")
        async with table.stream_deltas(weights, compress=False) as stream:
            weights += 1
            await stream.step()

def work():
    threading.main_thread().join()
    import paramserver, paramserver.client.run_config
    weights = np.zeros(100_000, np.float32)
    blocking(paramserver, weights)
    print(weights.mean())
    asyncio.run(asynchronous(paramserver, weights))
    print(weights.mean() > 5)

threading.Thread(target=work).start()
"""


def test_a_thread_works_after_the_main_thread_has_ended(shard: str) -> None:
    address = shard.replace("127.0.0.1", "localhost")  # which takes a thread to resolve
    command = [sys.executable, "-c", LATE_THREADS, address]
    ran = subprocess.run(command, capture_output=True, text=True, timeout=4 * SECONDS, check=True)
    assert ran.stdout.split() == ["5.0", "True"], ran.stderr
