"""Runs with rows: their model files and checkpoints, and every way of starting from those."""

from __future__ import annotations

import asyncio
import hashlib
import threading
from collections import defaultdict
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import load_file

from paramserver.checkpoint.calls import StorageCalls
from paramserver.checkpoint.log import CheckpointLog
from paramserver.checkpoint.manifest import slice_file_name
from paramserver.checkpoint.rows import MappedRows, add_rows
from paramserver.checkpoint.runs.saved import (
    MODEL_FILE,
    attempt_and_step,
    load_latest,
    newest_manifest,
)
from paramserver.checkpoint.slices import files, writer
from paramserver.checkpoint.slices.relay import RelayedFiles
from paramserver.checkpoint.storage.directory import LocalDirectory
from paramserver.checkpoint.tensor_files import TensorFile
from paramserver.checkpoint.tensors import write_safetensors
from paramserver.config.spec.rows import RowsSpec, coalesce
from paramserver.errors import BadCheckpoint, ShardFull, StorageFailed, StorageFull
from paramserver.shard.rows import scan
from paramserver.training.driver.best_model import BEST_FILE, read_validation
from paramserver.training.driver.plan import Plan, Resume
from paramserver.training.result import Result
from paramserver.training.task import Task
from paramserver.worker.table import WorkerTable
from tests.harness import row_runs
from tests.harness.checkpoints import DAMAGE, checkpoints_of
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
    """Make each slice take several files, as a large one does."""
    monkeypatch.setattr(files, "FILE_BYTES", 2000)
    monkeypatch.setattr(scan, "CHUNK_BYTES", 100)


def hashes(result: Result) -> list[str]:
    """Return the hashes of a run's model, and of the weights and state in its last checkpoint.

    The hashes do not depend on how the rows are split into files.
    """
    assert result.status == "done", result.error
    assert result.model_file is not None
    assert result.checkpoint is not None
    checkpoint = load_latest(Path(result.checkpoint))
    hashers = defaultdict(hashlib.sha256)
    for index, stored in enumerate(checkpoint.manifest.slices):
        for number, file in enumerate(stored.files):
            for name, array in files.decode(
                checkpoint.read(slice_file_name(index, number))
            ).items():
                hashers[file.store, name].update(array.tobytes())
    return [sha256(result.model_file), *(hashers[key].hexdigest() for key in sorted(hashers))]


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory: pytest.TempPathFactory) -> Result:
    async def train() -> Result:
        async with row_cluster(1, 1) as cluster:
            return await cluster.train(RowTask().plan(), tmp_path_factory.mktemp("undisturbed"))

    return asyncio.run(train())


def resuming(checkpoint: Path, task: RowTask | None = None) -> Plan[Task]:
    return (task or RowTask()).plan(resume=Resume(load_latest(checkpoint)))


def test_the_best_model_has_the_rows_that_were_validated(undisturbed: Result) -> None:
    assert undisturbed.model_file is not None
    best = Path(undisturbed.model_file).with_name(BEST_FILE)
    tables = MappedRows.open(TensorFile(best))
    bias = load_file(best)["dense"][0] / 8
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
                written[item] = step
                sightings[item] = 0
    items = [item for item, at in written.items() if STEPS - 1 - at < 6]
    assert undisturbed.model_file is not None
    tables = MappedRows.open(TensorFile(Path(undisturbed.model_file)))
    counts = {name: len(rows) for name, rows in tables.items()}
    assert counts == {"users": len(users), "items.id": len(items), "wide": 50}
    assert tables["items.id"].lookup(np.array(items)).all()


async def test_ids_are_read_once_and_during_the_previous_push(
    undisturbed: Result, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked: list[tuple[int, int]] = []
    row_ids = row_runs._Compute.row_ids
    push_sums = WorkerTable.push_sums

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


def is_requested(cluster: RowCluster) -> bool:
    """Return True if all slices wait to be pinned at a later step than 3."""
    works: Any = [follow.__self__ for slice_ in cluster.slices() for follow in slice_.on_publish]
    return len(works) == 6 and all(work._target > 3 for work in works)


class Periodic:
    """Keeps a run at step 3 until its shards expect to take a snapshot at a later one."""

    def __init__(self) -> None:
        self.requested = threading.Event()

    def on_step(self, step: int) -> None:
        assert step < 3 or self.requested.wait(60)

    async def train(self, cluster: RowCluster, output: Path) -> Result:
        async def release() -> None:
            await until(lambda: is_requested(cluster))
            self.requested.set()

        plan = RowTask().plan(checkpoint_interval=0.0)
        return (await asyncio.gather(cluster.train(plan, output), release()))[0]


async def test_a_checkpoint_taken_while_training_resumes_on_other_shards(
    undisturbed: Result, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    periodic = Periodic()
    async with row_cluster(3, 2, periodic.on_step, replicas=2) as cluster:

        async def write_late(*arguments: Any, weights_only: bool) -> Any:
            if (updates := arguments[3].updates) > 3 and not weights_only:
                await until(lambda: all(s.n >= min(updates + 8, STEPS) for s in cluster.slices()))
            return await files.write_slice(*arguments, weights_only=weights_only)

        with monkeypatch.context() as patch:
            patch.setattr(writer, "write_slice", write_late)
            result = await periodic.train(cluster, tmp_path / "first")
    assert hashes(result) == hashes(undisturbed)
    saved = checkpoints_of(tmp_path / "first")
    early = min((one for one in saved if one.step > 3), key=lambda one: one.step)
    assert early.step < STEPS
    async with row_cluster(2, 1, replicas=2) as cluster:
        output = tmp_path / "second"
        result = await cluster.train(resuming(early.directory), output)
    assert hashes(result) == hashes(undisturbed)


@pytest.mark.long
async def test_the_final_rows_are_read_again_if_a_shard_fails(
    undisturbed: Result, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write = files.FolderFiles.write
    stopped = []
    async with row_cluster(2, 1, replicas=2) as cluster:

        async def fail_midway(folder: Any, index: int, number: int, pieces: Any) -> None:
            if number and not stopped:
                stopped.append(asyncio.create_task(cluster.stop(cluster.shards[0])))
                await asyncio.shield(stopped[0])
                assert not (tmp_path / MODEL_FILE).exists()
            await write(folder, index, number, pieces)

        monkeypatch.setattr(files.FolderFiles, "write", fail_midway)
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
    reached = threading.Event()
    lost = threading.Event()

    def on_step(step: int) -> None:
        if step == 15:
            reached.set()
            assert lost.wait(60)

    async with row_cluster(2, 1, on_step) as cluster:

        async def lose_a_shard() -> None:
            await until(reached.is_set)
            await cluster.stop(next(shard for shard in cluster.shards if shard.store.tables))
            lost.set()

        plan = resuming(tmp_path)
        result, _ = await asyncio.gather(cluster.train(plan, tmp_path, restarts=1), lose_a_shard())
    assert result.restarts == 1
    assert hashes(result) == hashes(undisturbed)


@pytest.mark.long
async def test_shards_with_storage_checkpoint_and_restore_a_runs_rows(
    undisturbed: Result, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    holds = {3: threading.Event(), STEPS - 1: threading.Event()}
    output = tmp_path / "storage/run"
    monkeypatch.delattr(RelayedFiles, "read")

    def on_step(step: int) -> None:
        assert step not in holds or holds[step].wait(60)

    async with row_cluster(2, 1, on_step, storage=str(tmp_path / "storage")) as cluster:

        def is_stored() -> bool:
            newest = newest_manifest(output)
            return newest is not None and attempt_and_step(newest.folder)[1] > 3

        async def lose_a_shard() -> None:
            await until(lambda: is_requested(cluster))
            holds[3].set()
            await until(is_stored)
            await cluster.stop(next(shard for shard in cluster.shards if shard.store.tables))
            holds[STEPS - 1].set()

        training = cluster.train(RowTask().plan(checkpoint_interval=0.0), output, restarts=1)
        result, _ = await asyncio.gather(training, lose_a_shard())
    assert result.restarts == 1
    assert hashes(result) == hashes(undisturbed)


@pytest.mark.parametrize("in_storage", [False, True])
async def test_a_run_falls_back_from_a_damaged_slice(
    undisturbed: Result, tmp_path: Path, caplog: pytest.LogCaptureFixture, in_storage: bool
) -> None:
    """Shards that have loaded the intact slices of the damaged checkpoint must not keep them."""
    output = tmp_path / "run"
    settings = {"storage": str(tmp_path)} if in_storage else {}
    async with row_cluster(2, 1, **settings) as cluster:
        await cluster.train(RowTask(epochs=1).plan(), output)
        await cluster.train(resuming(output, RowTask(epochs=2)), output)
        path = load_latest(output).directory / slice_file_name(5, 1)
        DAMAGE["flipped"](path)
        result = await cluster.train(resuming(output), output)
    assert hashes(result) == hashes(undisturbed)
    assert f"{path} is damaged" in caplog.text
    assert "falling back to the checkpoint of step 10, which repeats 10 steps" in caplog.text


async def test_the_driver_relays_files_for_shards_whose_storage_fails(
    undisturbed: Result, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    lost = CheckpointLog(LocalDirectory(tmp_path / "not mounted"))
    monkeypatch.setattr(StorageCalls, "run_log", lambda _, path: path and lost)
    async with row_cluster(2, 1, storage=str(tmp_path)) as cluster:
        await cluster.train(RowTask(epochs=1).plan(), output := tmp_path / "run")
        result = await cluster.train(resuming(output), output)
    assert hashes(result) == hashes(undisturbed)


async def test_a_full_disk_is_trimmed_to_two_checkpoints_and_the_model_is_still_written(
    undisturbed: Result, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(*_: object) -> None:
        raise StorageFull("No space left on device")

    async with row_cluster(1, 1) as cluster:
        await cluster.train(RowTask(epochs=1).plan(), tmp_path)
        for _ in range(2):
            await cluster.train(resuming(tmp_path, RowTask(epochs=2)), tmp_path)
        *older, _ = (one.directory for one in checkpoints_of(tmp_path))
        monkeypatch.setattr(files.FolderFiles, "write", fail)
        with pytest.raises(StorageFailed, match="No space left"):
            await cluster.train(resuming(tmp_path), tmp_path)
    assert [folder.exists() for folder in older] == [False, True]
    assert sha256(tmp_path / MODEL_FILE) == hashes(undisturbed)[0]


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
        assert 0 < load_latest(checkpoint).step < STEPS
        members = cluster.host.coordinator.members.current.values()
        assert sum("worker" in member.roles for member in members) == 2
    async with row_cluster(1, 1, shard_memory=18_000) as cluster:
        with pytest.raises(ShardFull, match=r"cluster\.shard_memory"):
            await cluster.train(resuming(checkpoint, task), tmp_path)
    async with row_cluster(1, 1) as cluster:
        result = await cluster.train(resuming(checkpoint, task), tmp_path)
    assert result.epochs == 3
    assert consistency != "bsp" or hashes(result) == hashes(undisturbed)


async def test_a_warm_start_has_the_rows_of_its_model(
    tmp_path: Path, rng: np.random.Generator
) -> None:
    ids = np.arange(10**6, 10**6 + 500)
    source = tmp_path / "source.safetensors"
    values = rng.normal(size=(500, 3)).astype(np.float32)
    write_safetensors(source, {}, {})
    add_rows(source, dict.fromkeys(("users", "wide", "other"), coalesce(ids, values)))
    plan = RowTask(epochs=1).plan(
        weights=np.ones(3, np.float32), rows=MappedRows.open(TensorFile(source))
    )
    async with row_cluster(2, 1) as cluster:
        await cluster.train(plan, tmp_path)
    tables = MappedRows.open(TensorFile(tmp_path / MODEL_FILE))
    assert np.array_equal(tables["users"].lookup(ids), values)
    assert not tables["wide"].lookup(ids).any()  # it has another dimension


def test_a_checkpoint_does_not_resume_with_other_sparse_tables(
    undisturbed: Result, tmp_path: Path
) -> None:
    assert undisturbed.checkpoint is not None
    task = RowTask(rows={**ROWS, "users": RowsSpec(dim=3)})
    with pytest.raises(BadCheckpoint, match="its sparse tables have other"):
        resuming(Path(undisturbed.checkpoint), task).spec(workers=1, min_workers=1, min_shards=1)


async def test_a_new_run_does_not_inherit_the_best_model_of_a_killed_one(tmp_path: Path) -> None:
    """That run was killed before its first checkpoint, so its directory counts as unused."""
    write_safetensors(tmp_path / BEST_FILE, {}, {"validation": '{"epoch": 9}'})
    async with row_cluster(1, 1) as cluster:
        await cluster.train(RowTask(epochs=1).plan(), tmp_path)
    assert (tmp_path / "best-epoch-9.safetensors").is_file()


async def test_a_shard_that_misses_the_end_of_a_run_does_not_take_the_next_one_for_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both runs have the same name and table. The second one must train too."""
    steps: list[int] = []
    async with row_cluster(1, 1, steps.append) as cluster:
        (shard,) = cluster.shards
        apply = shard._apply_map
        monkeypatch.setattr(shard, "_apply_map", lambda group, new: new.runs and apply(group, new))
        for output in ("first", "second"):
            steps.clear()
            result = await cluster.train(RowTask(1).plan(), tmp_path / output)
            assert (result.status, len(set(steps))) == ("done", STEPS_PER_EPOCH)
            await until(lambda: not cluster.host.view.map.runs)
