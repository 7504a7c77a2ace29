"""Workers get their data from the driver, directly or through the relay, whatever the network does."""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path
from unittest.mock import patch

import pytest

from paramserver.base.identity import Consistency
from paramserver.config.spec.slicing import MIN_SLICE_BYTES
from paramserver.config.spec.table import Optimizer, TableSpec
from paramserver.errors import BlobUnavailable, TryAgain
from paramserver.files.messages import CHUNK_SIZE, BlobRange, ReadBlobs, WriteBlobs
from paramserver.training.blobs.client import BlobClient
from paramserver.training.blobs.server import BlobServer
from tests.harness.simulation.blobs import SimulatedData
from tests.harness.simulation.cluster import Cluster
from tests.harness.simulation.invariants import check_final_state
from tests.harness.simulation.loop import Process, WouldBlock
from tests.harness.simulation.training import RunOutcome, SimulatedRun
from tests.system.simulation.test_slow_runs import RECOVERY_TIMEOUT, TIMEOUT, simulate_run

routes = pytest.mark.parametrize("relayed", [False, True], ids=["direct", "relayed"])
SHARD_AND_WORKERS = ((True, False), (False, True), (False, True))


@pytest.fixture(autouse=True)
def _quiet(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.CRITICAL)


def table(consistency: Consistency = "bsp") -> TableSpec:
    return TableSpec(
        size=64,
        consistency=consistency,
        microbatches=2 if consistency == "bsp" else 1,
        optimizer=Optimizer(learning_rate=1.0),
        min_slice_bytes=MIN_SLICE_BYTES,
    )


async def client_of(cluster: Cluster, run: SimulatedRun, driver: str | None) -> BlobClient:
    """Return a client on a worker's peer, once the run has started."""
    while run.state is None:
        await asyncio.sleep(0.1)
    peer = await cluster.members[1].running()
    return BlobClient(run.spec, peer.blob_pool, lambda: driver, lambda: peer.runs.address("r"))


@pytest.mark.parametrize(
    ("consistency", "relayed"), [("bsp", False), pytest.param("asp", True, marks=pytest.mark.long)]
)
def test_slow_download_is_not_a_failure(
    tmp_path: Path, consistency: Consistency, relayed: bool
) -> None:
    """A chunk takes longer than every timeout, and one worker waits for the other at the end."""
    data = SimulatedData(1, CHUNK_SIZE, relayed)

    async def end(_: Cluster, __: SimulatedRun, training: asyncio.Task[RunOutcome]) -> RunOutcome:
        async with asyncio.timeout(100 * RECOVERY_TIMEOUT):
            return await training

    outcome = simulate_run(
        tmp_path,
        end,
        table(consistency),
        work=0.01,
        epochs=1,
        bandwidth=CHUNK_SIZE / (1.1 * RECOVERY_TIMEOUT),
        machines=SHARD_AND_WORKERS,
        recipe=data.recipe(),
    )
    check_final_state(outcome, fault_free=True)
    kinds = {event["kind"] for event in outcome.state["events"]}
    assert not kinds & {"evicted", "straggling"}


@routes
def test_lost_replies_are_repeated(tmp_path: Path, relayed: bool) -> None:
    data = SimulatedData(4, 2 * CHUNK_SIZE + 5, relayed)
    replies: list[object] = []

    async def end(cluster: Cluster, _: object, training: asyncio.Task[RunOutcome]) -> RunOutcome:
        def cut_some(client: Process, server: Process, request: object, _: object) -> None:
            if isinstance(request, ReadBlobs | WriteBlobs):
                replies.append(request)
                if len(replies) % 7 == 0:
                    cluster.fabric.cut(client.name, server.name)

        cluster.fabric.on_reply = cut_some
        async with asyncio.timeout(10 * RECOVERY_TIMEOUT):
            return await training

    outcome = simulate_run(
        tmp_path, end, table(), epochs=1, machines=SHARD_AND_WORKERS, recipe=data.recipe()
    )
    check_final_state(outcome, fault_free=False)
    assert len(replies) > 28
    assert any(isinstance(request, WriteBlobs) for request in replies) == relayed


@pytest.mark.parametrize("driver", ["nowhere:1", "another peer"])
def test_unreachable_driver_uploads_each_chunk_once(tmp_path: Path, driver: str) -> None:
    data = SimulatedData(2, 2 * CHUNK_SIZE)

    async def fetch_twice(cluster: Cluster, run: SimulatedRun, _: object) -> None:
        requests: list[object] = []
        cluster.fabric.request_hooks.append(requests.append)
        other = (await cluster.members[2].running()).address
        for _ in range(2):
            client = await client_of(cluster, run, other if driver == "another peer" else driver)
            assert await client.start(data.digest(1)) == data.content(1)
        assert sum(isinstance(request, WriteBlobs) for request in requests) == 3  # size, 2 chunks

    simulate_run(tmp_path, fetch_twice, table(), machines=SHARD_AND_WORKERS, recipe=data.recipe())


@routes
def test_only_intact_blobs_of_the_run_are_delivered(tmp_path: Path, relayed: bool) -> None:
    data = SimulatedData(64)

    async def fetch(cluster: Cluster, run: SimulatedRun, _: object) -> None:
        client = await client_of(cluster, run, None if relayed else cluster.address)
        (tmp_path / "blob-62").unlink()
        (tmp_path / "blob-63").write_bytes(data.content(0))
        errors = {64: "driver has no blob", 62: "driver cannot read blob", 63: "is damaged"}
        for index, text in errors.items():
            with pytest.raises(BlobUnavailable, match=text):
                await client.start(data.digest(index))
        assert await client.start(data.digest(61)) == data.content(61)

    simulate_run(tmp_path, fetch, table(), machines=SHARD_AND_WORKERS, recipe=data.recipe())


@routes
def test_wait_for_a_dead_driver_is_bounded(tmp_path: Path, relayed: bool) -> None:
    data = SimulatedData(2)

    async def fetch(
        cluster: Cluster, run: SimulatedRun, training: asyncio.Task[RunOutcome]
    ) -> float:
        client = await client_of(cluster, run, None if relayed else cluster.address)
        cluster.host.crash(silently=True)
        training.cancel()
        started = cluster.fabric.loop.time()
        with pytest.raises(TryAgain, match="driver of run r .* 60 s"):
            await cluster.members[1].process.context.run(client.start, data.digest(1))
        return cluster.fabric.loop.time() - started

    seconds = simulate_run(
        tmp_path, fetch, table(), machines=SHARD_AND_WORKERS, recipe=data.recipe()
    )
    assert RECOVERY_TIMEOUT <= seconds <= RECOVERY_TIMEOUT + 2 * TIMEOUT


@routes
def test_worker_waits_while_the_driver_rebuilds_a_blob(tmp_path: Path, relayed: bool) -> None:
    data = SimulatedData(64)

    async def fetch(cluster: Cluster, run: SimulatedRun, _: object) -> None:
        client = await client_of(cluster, run, None if relayed else cluster.address)
        read = BlobServer._read_file
        rebuilt = asyncio.create_task(asyncio.sleep(1.5 * RECOVERY_TIMEOUT))

        def slow_read(server: BlobServer, chunk: BlobRange) -> object:
            if not rebuilt.done():
                raise WouldBlock(rebuilt)
            return read(server, chunk)

        with patch.object(BlobServer, "_read_file", slow_read):
            assert await client.start(data.digest(63)) == data.content(63)
        assert rebuilt.done()

    simulate_run(tmp_path, fetch, table(), machines=SHARD_AND_WORKERS, recipe=data.recipe())
