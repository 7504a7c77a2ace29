"""Runs lose no work when steps or transfers take longer than the cluster's timeouts."""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from paramserver.base.identity import Consistency, PeerId
from paramserver.client.connect import Client
from paramserver.client.table import TableClient
from paramserver.cluster.map_view import RemoteMap
from paramserver.config.spec.run import TableRunSpec
from paramserver.config.spec.slicing import MIN_SLICE_BYTES
from paramserver.config.spec.table import Optimizer, TableSpec
from paramserver.errors import DeadlineExceeded, RequestFailed
from paramserver.rpc.pool import ConnectionPool
from paramserver.rpc.wire.handshake import Identity
from tests.harness.simulation.cluster import Cluster
from tests.harness.simulation.loop import SimulatedLoop
from tests.harness.simulation.network import Fabric, SimulatedNetwork
from tests.harness.simulation.runner import unwind
from tests.harness.simulation.trace import Trace
from tests.harness.simulation.training import RunOutcome, SimulatedRun

SIZE = 64 * 128
TIMEOUT = 10.0
RECOVERY_TIMEOUT = 60.0
CHECKPOINT_INTERVAL = 5.0
"""Seconds between two checkpoints."""


@pytest.fixture(autouse=True)
def _quiet(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.CRITICAL)


def simulate_run[T](
    directory: Path,
    observe: Callable[[Cluster, SimulatedRun, asyncio.Task[RunOutcome]], Awaitable[T]],
    table: TableSpec,
    *,
    work: float = 1.0,
    epochs: int = 100_000,
    batch_size: int = 8,
    validation_examples: int = 0,
    bandwidth: float | None = None,
    machines: Sequence[tuple[bool, bool]] = ((True, True),),
    **settings: Any,
) -> T:
    """Train on ``machines``, each a (shard, worker); return the result of ``observe``.

    A minibatch takes up to ``work`` seconds. ``bandwidth`` is the bytes that a process can send in a
    second. ``settings`` are further fields of the run's spec.
    """
    loop = SimulatedLoop(1)
    random.seed(1)
    spec = TableRunSpec(
        name="r",
        min_in_use=1024,
        table=table,
        examples=64,
        epochs=epochs,
        validation_examples=validation_examples,
        batch_size=batch_size,
        timeout=TIMEOUT,
        recovery_timeout=RECOVERY_TIMEOUT,
        min_shards=sum(shard for shard, _ in machines),
        min_workers=sum(worker for _, worker in machines),
        **settings,
    )
    fabric = Fabric(loop, Trace())
    fabric.bandwidth = bandwidth
    cluster = Cluster(
        fabric,
        machines,
        timeout=TIMEOUT,
        recovery_timeout=RECOVERY_TIMEOUT,
        work=work,
        replicas=2,
        hosts="abc",
    )

    async def run() -> T:
        cluster.host.start()
        driver = SimulatedRun(await cluster.host.running(), spec, directory, CHECKPOINT_INTERVAL)
        for member in cluster.members:
            member.start()
            await member.running()
        context = cluster.host.process.context.copy()
        return await observe(cluster, driver, loop.create_task(driver.run(), context=context))

    try:
        return loop.run_until_complete(run())
    finally:
        unwind(loop)
        loop.close()


def test_checkpoints_are_written_despite_slow_steps(tmp_path: Path) -> None:
    async def eight_steps(_: Cluster, driver: SimulatedRun, __: object) -> None:
        while driver.state is None or driver.state["steps"] < 8:
            await asyncio.sleep(1)

    optimizer = Optimizer(learning_rate=1.0)
    table = TableSpec(
        size=SIZE,
        consistency="bsp",
        microbatches=1,
        optimizer=optimizer,
        min_slice_bytes=MIN_SLICE_BYTES,
    )
    simulate_run(tmp_path, eight_steps, table, work=RECOVERY_TIMEOUT)
    assert [*tmp_path.glob("checkpoints/*")]


def test_checkpoint_slower_than_the_timeout_is_saved_and_resumed(tmp_path: Path) -> None:
    """With Adam's state a checkpoint has three times the bytes of a pull."""

    async def end(_: Cluster, __: SimulatedRun, training: asyncio.Task[RunOutcome]) -> RunOutcome:
        async with asyncio.timeout(20 * RECOVERY_TIMEOUT):
            return await training

    table = TableSpec(size=SIZE, optimizer=Optimizer(name="adam"), min_slice_bytes=MIN_SLICE_BYTES)
    bandwidth = SIZE * 4 / (0.5 * TIMEOUT)
    first = simulate_run(tmp_path, end, table, epochs=10, bandwidth=bandwidth)
    assert first.state["epochs"] == 10
    assert [*tmp_path.glob("checkpoints/*")]
    again = simulate_run(tmp_path, end, table, epochs=12, bandwidth=bandwidth)
    assert (again.spec.resumed, again.state["epochs"]) == (True, 12)


def test_push_succeeds_if_replication_exceeds_the_timeout(tmp_path: Path) -> None:
    async def train(_: Cluster, driver: SimulatedRun, __: object) -> tuple[int, int]:
        await asyncio.sleep(2.5 * RECOVERY_TIMEOUT)
        assert driver.state is not None
        return driver.state["examples"], driver.state["repeated_examples"]

    table = TableSpec(size=SIZE, optimizer=Optimizer(name="adam"), min_slice_bytes=MIN_SLICE_BYTES)
    bandwidth = SIZE * 4 / (0.25 * TIMEOUT)
    machines = [(True, True)] * 2
    examples, repeated = simulate_run(
        tmp_path, train, table, bandwidth=bandwidth, machines=machines
    )
    assert examples > 2 * repeated


def test_worker_drains_in_time_despite_an_unreachable_shard(tmp_path: Path) -> None:
    async def leave(cluster: Cluster, driver: SimulatedRun, _: object) -> float:
        while driver.state is None or not driver.state["steps"]:
            await asyncio.sleep(0.1)
        _, shard, worker = cluster.members
        cluster.fabric.silent |= {(shard.name, worker.name), (worker.name, shard.name)}
        await asyncio.sleep(0.1 * TIMEOUT)  # by then a push is in flight
        assert worker.peer is not None
        loop = asyncio.get_running_loop()
        context = worker.process.context.copy()
        started = loop.time()
        await loop.create_task(worker.peer.drain(), context=context)
        return loop.time() - started

    machines = [(True, False), (True, False), (False, True)]
    assert (
        simulate_run(
            tmp_path,
            leave,
            TableSpec(size=SIZE, min_slice_bytes=MIN_SLICE_BYTES),
            machines=machines,
        )
        < 1.5 * TIMEOUT
    )


@pytest.mark.parametrize("seconds", [2 * TIMEOUT, 2 * RECOVERY_TIMEOUT])
def test_workers_recover_promptly_after_all_peers_were_frozen(
    tmp_path: Path, seconds: float
) -> None:
    async def pause(cluster: Cluster, driver: SimulatedRun, _: object) -> None:
        def examples() -> list[int]:
            workers = driver.state["workers"] if driver.state is not None else {}
            return [workers.get(name, {"examples": 0})["examples"] for name in ("peer-1", "peer-2")]

        while not all(examples()):
            await asyncio.sleep(0.1)
        loop = cluster.fabric.loop
        members = (cluster.host, *cluster.members)
        for member in members:
            loop.freeze(member.process)
        await asyncio.sleep(seconds)
        for member in members:
            loop.thaw(member.process)
        await asyncio.sleep(0.25 * TIMEOUT)  # results from before the pause arrive
        before = examples()
        await asyncio.sleep(0.25 * TIMEOUT)
        assert all(now not in (0, then) for now, then in zip(examples(), before, strict=True))

    table = TableSpec(
        size=SIZE,
        consistency="bsp",
        microbatches=2,
        optimizer=Optimizer(learning_rate=1.0),
        min_slice_bytes=MIN_SLICE_BYTES,
    )
    simulate_run(tmp_path, pause, table, work=0.05, machines=[SHARD, WORKER, WORKER])


def test_run_waits_for_a_worker_that_prepares_longer_than_recovery_timeout(tmp_path: Path) -> None:
    async def first_worker(
        _: Cluster, run: SimulatedRun, training: asyncio.Task[RunOutcome]
    ) -> float:
        loop = asyncio.get_running_loop()
        started = loop.time()
        while run.state is None or not run.state["workers"]:
            assert not training.done(), training.exception()
            waits_for.add(run.state["waits_for"] if run.state else None)
            await asyncio.sleep(1)
        notices = [event for event in run.state["events"] if event["kind"] == "preparing"]
        assert 2 < len(notices) < 10, "the interval between notices doubles"
        return loop.time() - started

    # Opening the device and building the model each take up to `work` seconds.
    waits_for: set[str | None] = set()
    waited = simulate_run(
        tmp_path,
        first_worker,
        TableSpec(size=SIZE, min_slice_bytes=MIN_SLICE_BYTES),
        work=5 * RECOVERY_TIMEOUT,
    )
    assert waited > 2 * RECOVERY_TIMEOUT
    assert "a worker: peer-0 is compiling kernels" in waits_for


# Transfers that take several timeouts

SLOW = SIZE * 4 / (2 * TIMEOUT)
"""Bytes per second at which the weights take two timeouts, and Adam's full state six."""
SHARD = (True, False)
WORKER = (False, True)


@pytest.mark.parametrize(
    "consistency",
    [
        "bsp",
        pytest.param("ssp", marks=pytest.mark.long),
        "asp",
    ],
)
def test_slow_links_evict_no_worker_and_lose_no_model(
    consistency: Consistency, tmp_path: Path
) -> None:
    async def finish(
        _: Cluster, __: SimulatedRun, training: asyncio.Task[RunOutcome]
    ) -> RunOutcome:
        async with asyncio.timeout(50 * RECOVERY_TIMEOUT):
            return await training

    table = TableSpec(
        size=SIZE,
        consistency=consistency,
        microbatches=1,
        optimizer=Optimizer(learning_rate=1.0),
        min_slice_bytes=MIN_SLICE_BYTES,
    )
    machines = [SHARD, SHARD, WORKER, WORKER]
    outcome = simulate_run(
        tmp_path,
        finish,
        table,
        epochs=1,
        batch_size=32,
        validation_examples=8,
        bandwidth=SLOW,
        machines=machines,
    )
    state = outcome.state
    assert (state["status"], state["repeated_examples"], state["evicted"]) == ("done", 0, {})
    assert "straggling" not in {event["kind"] for event in state["events"]}
    assert (tmp_path / "best.safetensors").exists()


def new_client(cluster: Cluster, name: str) -> Client:
    """Return a library client on the host, with connections of its own."""
    me = PeerId(name, 1)
    identity = Identity("local", *me, "client")
    network = SimulatedNetwork(cluster.fabric, cluster.host.process, identity, TIMEOUT / 2)
    pool = ConnectionPool(network)
    return Client("local", pool, RemoteMap(pool, [cluster.address]), me, TIMEOUT)


def on_host[T](cluster: Cluster, work: Coroutine[object, object, T]) -> asyncio.Task[T]:
    return asyncio.create_task(work, context=cluster.host.process.context.copy())


def with_client[T](
    tmp_path: Path, use: Callable[[Cluster, Client], Coroutine[object, object, T]]
) -> T:
    """Call ``use`` with a library client of two shards on `SLOW` links."""

    async def run(cluster: Cluster, _: SimulatedRun, training: asyncio.Task[RunOutcome]) -> T:
        training.cancel()
        await asyncio.sleep(TIMEOUT)
        return await on_host(cluster, use(cluster, new_client(cluster, "client")))

    return simulate_run(
        tmp_path,
        run,
        TableSpec(size=SIZE, min_slice_bytes=MIN_SLICE_BYTES),
        bandwidth=SLOW,
        machines=[SHARD, SHARD, WORKER],
    )


def test_library_calls_wait_for_slow_transfers_and_slow_replication(tmp_path: Path) -> None:
    async def use(_: Cluster, client: Client) -> None:
        ones = np.ones(SIZE, np.float32)
        table = await client.create_table(
            "t", ones, optimizer=Optimizer(name="adam"), min_slice_bytes=MIN_SLICE_BYTES
        )
        assert not (await table.push(ones)).duplicate
        assert (await table.pull() < 1).all()

    with_client(tmp_path, use)


def test_transfer_that_keeps_breaking_is_not_retried_forever(tmp_path: Path) -> None:
    async def use(cluster: Cluster, client: Client) -> None:
        table = await client.create_table(
            "t", np.ones(SIZE, np.float32), min_slice_bytes=MIN_SLICE_BYTES
        )
        push = asyncio.create_task(table.push(np.ones(SIZE, np.float32)))
        for _ in range(10):
            await asyncio.wait({push}, timeout=TIMEOUT / 2)
            for member in cluster.members:
                cluster.fabric.cut("host", member.name)
        assert isinstance(push.exception(), RequestFailed)

    with_client(tmp_path, use)


# Other traffic is not progress

ADAM = Optimizer(name="adam")


async def keep_replication_busy(cluster: Cluster, name: str) -> None:
    """Create a table, and push to it forever from two clients, faster than it replicates."""
    ones = np.ones(SIZE, np.float32)

    async def push_forever(client: Client) -> None:
        table = await client.create_table(
            name, ones, optimizer=ADAM, exist_ok=True, min_slice_bytes=MIN_SLICE_BYTES
        )
        while True:
            await table.push(ones)

    await asyncio.gather(*[push_forever(new_client(cluster, f"{name}-{i}")) for i in range(2)])


def test_pull_gets_a_read_lease_although_every_batch_outlasts_it(tmp_path: Path) -> None:
    async def use(cluster: Cluster, client: Client) -> None:
        ones = np.ones(SIZE, np.float32)
        table = await client.create_table(
            "t", ones, optimizer=ADAM, min_slice_bytes=MIN_SLICE_BYTES
        )
        pushing = asyncio.create_task(keep_replication_busy(cluster, "t"))
        await asyncio.sleep(3 * RECOVERY_TIMEOUT)
        pull = asyncio.create_task(table.pull())
        await asyncio.wait({pull}, timeout=6 * RECOVERY_TIMEOUT)
        assert not pushing.done()
        assert (pull.result() < 1).all()

    with_client(tmp_path, use)


def test_wait_for_a_step_times_out_despite_other_downloads(tmp_path: Path) -> None:
    async def use(_: Cluster, client: Client) -> None:
        busy = [
            await client.create_table(
                name, np.ones(SIZE, np.float32), min_slice_bytes=MIN_SLICE_BYTES
            )
            for name in "ab"
        ]
        stalled = await client.create_table(
            "t", np.ones(4, np.float32), microbatches=2, min_slice_bytes=MIN_SLICE_BYTES
        )
        pull = asyncio.create_task(stalled.pull(step=1))

        async def pull_repeatedly(table: TableClient) -> None:
            for _ in range(5):
                await table.pull()

        others = asyncio.gather(*map(pull_repeatedly, busy))
        await asyncio.wait({pull, others}, return_when=asyncio.FIRST_COMPLETED)
        assert isinstance(pull.exception(), DeadlineExceeded)

    with_client(tmp_path, use)


def test_hung_worker_is_a_straggler_although_its_peer_replicates(tmp_path: Path) -> None:
    async def hang(cluster: Cluster, driver: SimulatedRun, _: object) -> None:
        busy = [on_host(cluster, keep_replication_busy(cluster, name)) for name in "ab"]
        await asyncio.sleep(2 * TIMEOUT)
        worker = cluster.members[0].peer._role._worker
        worker._thread.run = lambda *_: asyncio.Event().wait()
        steps = driver.state["steps"]
        async with asyncio.timeout(10 * RECOVERY_TIMEOUT):  # steps queue behind the other tables
            while driver.state["steps"] < steps + 3 or "peer-0" not in driver.state["stragglers"]:
                await asyncio.sleep(1)
        assert not any(task.done() for task in busy)

    optimizer = Optimizer(learning_rate=1.0)
    table = TableSpec(size=64, consistency="bsp", microbatches=2, optimizer=optimizer)
    simulate_run(tmp_path, hang, table, bandwidth=SLOW, machines=[(True, True), SHARD, WORKER])
