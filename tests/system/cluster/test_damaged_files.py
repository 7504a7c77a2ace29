"""Each file of a table's and of a run's checkpoints is damaged in turn, under a real cluster.

tests/integration/test_damaged_objects.py repeats these checks in an object store.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

import numpy as np
import pytest

from paramserver import Client, Optimizer
from paramserver.base.identity import new_identity
from paramserver.checkpoint.log import CheckpointLog
from paramserver.checkpoint.runs.run_log import RunLog
from paramserver.checkpoint.runs.saved import BEST_FILE, MODEL_FILE, load_latest, open_log
from paramserver.checkpoint.storage.directory import open_directory
from paramserver.checkpoint.storage.urls import parse_location
from paramserver.checkpoint.tables.catalog import roll_back
from paramserver.client.table import TableClient
from paramserver.cluster.map_view import RemoteMap
from paramserver.errors import BadCheckpoint, NotReady, RequestFailed
from paramserver.training.driver.plan import Resume
from tests.harness.cluster import until
from tests.harness.file_damage import DAMAGES, damage_each, read_all
from tests.harness.row_runs import ROWS, STEPS_PER_EPOCH, RowTask, row_cluster, sha256

SIZE = 2048


@contextlib.asynccontextmanager
async def restarted(storage: str, timeout: float = 30.0) -> AsyncIterator[Client]:
    """Start a cluster that knows nothing but its storage."""
    settings = {"storage": storage, "restore_delay": 0.01, "checkpoint_interval": 3600}
    # A parallel test may listen on the previous shard's port by now. The restore then cannot tell that
    # this shard has exited, and waits for the recovery timeout, which the client must outlast.
    async with row_cluster(1, 0, recovery_timeout=10.0, **settings) as cluster:
        maps = RemoteMap(cluster.host.pool, [cluster.host.address])
        try:
            yield Client("local", cluster.host.pool, maps, new_identity("client"), timeout)
        finally:
            await maps.close()


async def open_table(client: Client) -> TableClient:
    """Open a table of two slices as a user's script would, which creates it if it seems absent."""
    sgd = Optimizer(learning_rate=1.0)
    return await client.create_table(
        "t", np.zeros(SIZE), optimizer=sgd, min_slice_bytes=2 * SIZE, exist_ok=True
    )


async def count_and_push(storage: str, *, push: bool = True) -> float:
    """Restore the table and return the number of its pushes; then checkpoint one more."""
    async with restarted(storage) as client:
        table = await open_table(client)
        (count,) = np.unique(await table.pull())
        if push:
            await table.push(-np.ones(SIZE))
            await table.checkpoint()
    return float(count)


async def check_table(storage: str, how: str, caplog: pytest.LogCaptureFixture) -> None:
    """A table has its last checkpoint, or refuses until its operator rolls it back."""
    assert [await count_and_push(storage, push=turn < 2) for turn in range(3)] == [0, 1, 2]
    tables = open_directory(parse_location(storage)).sub("local/tables")
    (folder,) = {key.partition("/")[0] for key in tables.list("")}
    log = CheckpointLog(tables.sub(folder))
    newest, _ = listing = log.listing().checkpoints
    last_seal = max(log.directory.list("log"))
    for key, intact in damage_each(log.directory, how):
        is_needed = str(newest) in key and not key.endswith(".ack")
        # A seal with content cannot be told from a manifest that was damaged before its marker.
        if is_needed or (key, how) == (last_seal, "flipped"):
            caplog.clear()
            async with restarted(storage, timeout=0.2) as client:
                await until(lambda key=key: f"{key} is damaged" in caplog.text)  # type: ignore[misc]
                with pytest.raises((BadCheckpoint, NotReady, RequestFailed)):
                    await (await open_table(client)).pull()
            assert intact.items() <= read_all(log.directory).items(), key
            assert key in "".join(roll_back(log)[1])
        assert await count_and_push(storage) == 2 - is_needed, key
        restored = str(listing[is_needed])
        kept = read_all(log.directory)
        assert all(kept.get(one) == intact[one] for one in intact if restored in one), key


async def check_run(
    storage: str, run: str, how: str, scratch: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """A run resumes from its last checkpoint or says that it falls back, and gives the same model.

    The shards read the slices themselves if the run's directory ``run`` lies in their ``storage``.
    """
    location = parse_location(run)
    outputs = (scratch / str(number) for number in range(1000))
    async with row_cluster(1, 1, storage=storage) as cluster:

        async def train(epochs: int, log: RunLog | None, *, resume: bool) -> str:
            plan = RowTask(epochs, rows={"users": ROWS["users"]}, row_slices=2).plan(
                log=log,
                resume=Resume(load_latest(location)) if resume else None,
                keep_checkpoints=2,
                model_info=lambda: b"{}",
            )
            result = await cluster.train(plan, output := next(outputs))
            assert (result.status, result.steps) == ("done", epochs * STEPS_PER_EPOCH)
            await until(lambda: not cluster.host.view.map.runs)
            return sha256(output / MODEL_FILE)

        expected = await train(3, None, resume=False)
        log = open_log(location)
        for epochs in (1, 2):
            await train(epochs, RunLog(log), resume=epochs > 1)
        newest, _ = listing = log.listing().checkpoints
        assert len(log.read(newest).opaque) == 2
        for key, intact in damage_each(log.directory, how):
            caplog.clear()
            assert await train(3, RunLog(log), resume=True) == expected, key
            is_needed = str(newest) in key and not key.endswith((".ack", BEST_FILE))
            assert ("falling back" in caplog.text) == is_needed, (key, caplog.text)
            if is_needed:
                assert f"{key} is damaged" in caplog.text
                assert f"step {STEPS_PER_EPOCH}, which repeats {STEPS_PER_EPOCH}" in caplog.text
            elif str(newest) in key and key.endswith(BEST_FILE):
                assert key in caplog.text
            restored = str(listing[is_needed])
            kept = read_all(log.directory)
            assert all(kept.get(one) == intact[one] for one in intact if restored in one), key


@pytest.mark.parametrize("how", DAMAGES)
async def test_a_table_is_restored_or_refused(
    tmp_path: Path, how: str, caplog: pytest.LogCaptureFixture
) -> None:
    await check_table(str(tmp_path), how, caplog)


@pytest.mark.parametrize(
    ("run", "how"),
    [
        # CI tries each damage once, and takes turns between the two paths of a checkpoint.
        pytest.param(run, how, id=f"{path}-{how}", marks=[pytest.mark.long] * ((i + j) % 2))
        for i, (path, run) in enumerate([("direct", "storage/run"), ("relayed", "run")])
        for j, how in enumerate(DAMAGES)
    ],
)
async def test_a_run_resumes_or_says_that_it_falls_back(
    tmp_path: Path, run: str, how: str, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / run).mkdir(parents=True)
    await check_run(str(tmp_path / "storage"), str(tmp_path / run), how, tmp_path, caplog)
