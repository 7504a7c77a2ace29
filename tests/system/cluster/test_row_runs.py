"""Runs with rows: their model files and checkpoints, and every way of starting from those."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import load_file

from paramserver.checkpoint.rows import MappedRows, add_rows
from paramserver.checkpoint.runs import checkpointer, row_transfer
from paramserver.checkpoint.runs.files import (
    MODEL_FILE,
    STATE_FILE,
    attempt_and_step,
    list_checkpoints,
    load,
    load_latest,
)
from paramserver.checkpoint.runs.row_state import write_rows
from paramserver.checkpoint.runs.row_transfer import PinnedRows
from paramserver.checkpoint.tensors import write_safetensors
from paramserver.config.spec.rows import RowBlock, RowsSpec, coalesce
from paramserver.errors import BadCheckpoint, ShardFull
from paramserver.shard.rows import scan
from paramserver.training.driver.best_model import BEST_FILE, read_validation
from paramserver.training.driver.plan import Plan, Resume
from paramserver.training.result import Result
from paramserver.training.task import Task
from paramserver.training.worker.table import WorkerTable
from tests.harness import row_runs
from tests.harness.cluster import until
from tests.harness.row_runs import (
    BATCH,
    ROWS,
    STEPS_PER_EPOCH,
    RowCluster,
    RowTask,
    ids_at,
    row_cluster,
    sha256,
)

STEPS = 30


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make each slice take several requests, as a large one does."""
    monkeypatch.setattr(row_transfer, "CHUNK_BYTES", 2000)
    monkeypatch.setattr(scan, "CHUNK_BYTES", 100)


def hashes(result: Result) -> list[str]:
    assert result.status == "done", result.error
    assert result.model_file is not None
    assert result.checkpoint is not None
    files = Path(result.checkpoint) / MODEL_FILE, Path(result.checkpoint) / STATE_FILE
    return [*map(sha256, (result.model_file, *files))]


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory: pytest.TempPathFactory) -> Result:
    async def train() -> Result:
        async with row_cluster(1, 1) as cluster:
            return await cluster.train(RowTask().plan(), tmp_path_factory.mktemp("undisturbed"))

    return asyncio.run(train())


def resuming(checkpoint: Path, output: Path, task: RowTask | None = None) -> Plan[Task]:
    plan = (task or RowTask()).plan()
    return replace(plan, resume=Resume.load(load(checkpoint), plan.task, output))


def test_the_best_model_has_the_rows_that_were_validated(undisturbed: Result) -> None:
    assert undisturbed.model_file is not None
    best = Path(undisturbed.model_file).with_name(BEST_FILE)
    tables, bias = MappedRows.open(best), load_file(best)["dense"][0] / 8
    loss = sum(
        np.square(tables[name].lookup(ids) + bias - (1 + ids % 3)[:, np.newaxis]).sum()
        for name, ids in ids_at("validation", 0, 0, BATCH).items()
    )
    validation: Any = read_validation(best)
    assert loss / BATCH == pytest.approx(validation["metrics"]["loss"], rel=1e-5)


def test_a_model_has_the_rows_that_were_admitted_and_have_not_expired(undisturbed: Result) -> None:
    sightings: dict[int, int] = {}
    written: dict[int, int] = {}
    users: set[int] = set()
    for step in range(STEPS):
        ids = ids_at("train", 0, step * BATCH, (step + 1) * BATCH)
        users.update(ids["users"].tolist())
        written = {item: at for item, at in written.items() if step - 1 - at < 6}
        for item in set(ids["items.id"].tolist()):
            sightings[item] = sightings.get(item, 0) + 1
            if item in written or sightings[item] == 2:
                written[item], sightings[item] = step, 0
    items = [item for item, at in written.items() if STEPS - 1 - at < 6]
    assert undisturbed.model_file is not None
    tables = MappedRows.open(Path(undisturbed.model_file))
    counts = {name: len(rows) for name, rows in tables.items()}
    assert counts == {"users": len(users), "items.id": len(items), "wide": 50}
    assert tables["items.id"].lookup(np.array(items)).all()


async def test_ids_are_read_once_and_during_the_previous_push(
    undisturbed: Result, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked: list[tuple[int, int]] = []
    row_ids, push_sums = row_runs._Compute.row_ids, WorkerTable.push_sums

    def recording(compute: Any, split: str, epoch: int, start: int, *others: Any) -> Any:
        if split == "train" and not others[-1].discarded:
            asked.append((epoch, start))
        return row_ids(compute, split, epoch, start, *others)

    async def push_late(table: WorkerTable, *sums: Any, step: int, **options: Any) -> Any:
        if options["early"]:  # the worker knows its next step
            epoch, position = divmod(step + 1, STEPS_PER_EPOCH)
            await until(lambda: (epoch, position * BATCH) in asked)
            waited.append(step)
        return await push_sums(table, *sums, step=step, **options)

    waited: list[int] = []
    monkeypatch.setattr(row_runs._Compute, "row_ids", recording)
    monkeypatch.setattr(WorkerTable, "push_sums", push_late)
    async with row_cluster(1, 1) as cluster:
        result = await cluster.train(RowTask().plan(), tmp_path)
    assert waited
    assert len(asked) < 2 * STEPS + len(waited)
    assert hashes(result) == hashes(undisturbed)


class Periodic:
    """Keeps a run at step 3 until its shards expect to take a snapshot at a later one."""

    def __init__(self) -> None:
        self.requested = threading.Event()

    def on_step(self, step: int) -> None:
        assert step < 3 or self.requested.wait(60)

    async def train(self, cluster: RowCluster, output: Path) -> Result:
        def is_requested() -> bool:
            slices = cluster.slices()
            steps = [s._snapshot_request.step for s in slices if s._snapshot_request is not None]
            return len(steps) == 6 and min(steps) > 3

        async def release() -> None:
            await until(is_requested)
            self.requested.set()

        plan = RowTask().plan(checkpoint_interval=0.0)
        return (await asyncio.gather(cluster.train(plan, output), release()))[0]


async def test_a_checkpoint_taken_while_training_resumes_on_other_shards(
    undisturbed: Result, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    periodic = Periodic()
    async with row_cluster(3, 2, periodic.on_step, replicas=2) as cluster:

        async def write_late(pinned: PinnedRows, *arguments: Any) -> None:
            if (updates := pinned.slices[0][1]) > 3:
                await until(lambda: all(s.n >= min(updates + 8, STEPS) for s in cluster.slices()))
            await write_rows(pinned, *arguments)

        with monkeypatch.context() as patch:
            patch.setattr(checkpointer, "write_rows", write_late)
            result = await periodic.train(cluster, tmp_path / "first")
    assert hashes(result) == hashes(undisturbed)
    saved = [load(path) for path in list_checkpoints(tmp_path / "first" / "checkpoints")]
    early = min((one for one in saved if one.step > 3), key=lambda one: one.step)
    assert early.step < STEPS
    async with row_cluster(2, 1, replicas=2) as cluster:
        output = tmp_path / "second"
        result = await cluster.train(resuming(early.directory, output), output)
    assert hashes(result) == hashes(undisturbed)


@pytest.mark.long
async def test_the_final_rows_are_read_again_if_a_shard_fails(
    undisturbed: Result, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    blocks, stopped = PinnedRows.blocks, []
    async with row_cluster(2, 1, replicas=2) as cluster:

        async def fail_midway(
            pinned: PinnedRows, store: int, *rest: Any
        ) -> AsyncIterator[RowBlock]:
            if store == 3 and not stopped:  # the counters, which only a checkpoint has
                stopped.append(await cluster.stop(cluster.shards[0]))
                assert not (tmp_path / MODEL_FILE).exists()
            async for block in blocks(pinned, store, *rest):
                yield block

        monkeypatch.setattr(PinnedRows, "blocks", fail_midway)
        result = await cluster.train(RowTask().plan(), tmp_path)
    assert stopped
    assert hashes(result) == hashes(undisturbed)
    assert not await asyncio.to_thread(lambda: [*tmp_path.rglob(".*")])


@pytest.mark.long
async def test_a_run_restarts_from_its_rows_when_slices_are_lost(
    undisturbed: Result, tmp_path: Path
) -> None:
    async with row_cluster(1, 1) as cluster:
        await cluster.train(RowTask(epochs=1).plan(), tmp_path)
    reached, lost = threading.Event(), threading.Event()

    def on_step(step: int) -> None:
        if step == 15:
            reached.set()
            assert lost.wait(60)

    async with row_cluster(2, 1, on_step) as cluster:

        async def lose_a_shard() -> None:
            await until(reached.is_set)
            await cluster.stop(next(shard for shard in cluster.shards if shard.store.tables))
            lost.set()

        plan = resuming(load_latest(tmp_path, print).directory, tmp_path)
        result, _ = await asyncio.gather(cluster.train(plan, tmp_path, restarts=1), lose_a_shard())
    assert result.restarts == 1
    assert hashes(result) == hashes(undisturbed)


@pytest.mark.long
async def test_shards_with_storage_checkpoint_and_restore_a_runs_rows(
    undisturbed: Result, tmp_path: Path
) -> None:
    holds, output = {3: threading.Event(), STEPS - 1: threading.Event()}, tmp_path / "run"

    def on_step(step: int) -> None:
        assert step not in holds or holds[step].wait(60)

    async with row_cluster(2, 1, on_step, storage=str(tmp_path / "storage")) as cluster:

        def is_requested() -> bool:
            cuts: Any = [s.on_publish for s in cluster.slices() if s.on_publish is not None]
            return len(cuts) == 6 and all(cut.__self__._target > 3 for cut in cuts)

        def is_stored() -> bool:
            newest = list_checkpoints(output / "checkpoints")[:1]
            return any(attempt_and_step(one)[1] > 3 and one.suffix == ".stored" for one in newest)

        async def lose_a_shard() -> None:
            await until(is_requested)
            holds[3].set()
            await until(is_stored)
            await cluster.stop(next(shard for shard in cluster.shards if shard.store.tables))
            holds[STEPS - 1].set()

        training = cluster.train(RowTask().plan(checkpoint_interval=0.0), output, restarts=1)
        result, _ = await asyncio.gather(training, lose_a_shard())
    assert result.restarts == 1
    assert hashes(result) == hashes(undisturbed)


@pytest.mark.parametrize("consistency", ["bsp", pytest.param("asp", marks=pytest.mark.long)])
async def test_a_full_shard_stops_the_run_with_a_checkpoint(
    undisturbed: Result, tmp_path: Path, consistency: Any
) -> None:
    task = RowTask(consistency=consistency)
    async with row_cluster(2, 2, shard_memory=18_000) as cluster:
        result = await cluster.train(task.plan(), tmp_path)
        assert (result.status, result.exit_code) == ("failed", ShardFull.exit_code)
        assert result.error is not None
        assert result.error.startswith("shard-")
        assert "cluster.shard_memory" in result.error
        assert "\n" not in result.error
        assert result.checkpoint is not None
        checkpoint = Path(result.checkpoint)
        assert 0 < load(checkpoint).step < STEPS
        members = cluster.host.coordinator.members.current.values()
        assert sum("worker" in member.roles for member in members) == 2
    async with row_cluster(1, 1, shard_memory=18_000) as cluster:
        with pytest.raises(ShardFull, match=r"cluster\.shard_memory"):
            await cluster.train(resuming(checkpoint, tmp_path, task), tmp_path)
    async with row_cluster(1, 1) as cluster:
        result = await cluster.train(resuming(checkpoint, tmp_path, task), tmp_path)
    assert result.epochs == 3
    assert consistency != "bsp" or hashes(result) == hashes(undisturbed)


async def test_a_warm_start_has_the_rows_of_its_model(
    tmp_path: Path, rng: np.random.Generator
) -> None:
    ids, source = np.arange(10**6, 10**6 + 500), tmp_path / "source.safetensors"
    values = rng.normal(size=(500, 3)).astype(np.float32)
    write_safetensors(source, {}, {})
    add_rows(source, dict.fromkeys(("users", "wide", "other"), coalesce(ids, values)))
    plan = RowTask(epochs=1).plan(weights=np.ones(3, np.float32), rows=MappedRows.open(source))
    async with row_cluster(2, 1) as cluster:
        await cluster.train(plan, tmp_path)
    tables = MappedRows.open(tmp_path / MODEL_FILE)
    assert np.array_equal(tables["users"].lookup(ids), values)
    assert not tables["wide"].lookup(ids).any()  # it has another dimension


def test_a_checkpoint_does_not_resume_with_other_sparse_tables(
    undisturbed: Result, tmp_path: Path
) -> None:
    assert undisturbed.checkpoint is not None
    task = RowTask(rows={**ROWS, "users": RowsSpec(dim=3)})
    with pytest.raises(BadCheckpoint, match="its sparse tables have other"):
        resuming(Path(undisturbed.checkpoint), tmp_path, task).spec(
            workers=1, min_workers=1, min_shards=1
        )
