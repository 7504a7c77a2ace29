"""Chains of increments, and the rows that they store, from a real slice but without a network."""

from __future__ import annotations

import contextlib
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest

from nodes.run.detached.checkpoints import copy_checkpoint
from paramserver.checkpoint.calls import StorageCalls
from paramserver.checkpoint.manifest import slice_file_name
from paramserver.checkpoint.messages import SliceFile, StoredSlice, WriteSlices
from paramserver.checkpoint.runs import chains
from paramserver.checkpoint.runs.checkpointer import Checkpointer
from paramserver.checkpoint.runs.run_log import RunLog
from paramserver.checkpoint.runs.saved import Checkpoint, load_latest, open_log
from paramserver.checkpoint.runs.snapshots import Snapshot
from paramserver.checkpoint.slices import files
from paramserver.config.spec.rows import RowBlock, RowsSpec, keys_of
from paramserver.config.spec.run import TableRunSpec
from paramserver.config.spec.table import TableSpec
from paramserver.errors import BadCheckpoint, TryAgain
from paramserver.scheduler.machine.table.run import TableRun
from paramserver.shard.pinning import SliceSnapshot
from paramserver.shard.rows import changes, scan
from paramserver.shard.rows.partition import RowMemory, RowPartition
from paramserver.shard.rows.update import RowGradients, RowUpdate
from paramserver.shard.table import ShardTable
from tests.harness.checkpoints import DAMAGE
from tests.harness.stored_runs import StorageHost

ROWS = RowsSpec(dim=4, admit_after=2, expire_after=8)
TABLE = TableSpec(size=2, consistency="bsp", rows={"a": ROWS}, row_slices=1)
SPEC = TableRunSpec(name="run", examples=100, table=TABLE)


class Trainer:
    """Updates one slice's rows, and commits checkpoints with a real `Checkpointer`."""

    replicas = ()

    def __init__(self, output: Path, rng: np.random.Generator) -> None:
        self.log = RunLog(open_log(output))
        self._rng = rng
        self.rows = RowPartition(TABLE, RowMemory())
        self.calls = StorageCalls(None, 60.0)
        self.keep = 100
        self.checkpointer = Checkpointer(SPEC, mock.Mock(), str, output)
        self.checkpointer.snapshots = mock.Mock(
            take=self._take, session=lambda **_: contextlib.nullcontext()
        )
        for _ in range(ROWS.admit_after):
            self.update(np.arange(400))

    def update(self, ids: np.ndarray) -> None:
        keys = np.unique(keys_of(ids))
        gradient = RowBlock(keys, self._rng.random((len(keys), ROWS.dim), np.float32))
        update = RowUpdate([RowGradients(self.rows, (gradient,), 1.0)], 1)
        update.compute()
        update.apply()

    async def _take(self, _: object) -> tuple[object, Snapshot]:
        scheduler = TableRun(SPEC, 0.0)
        step = self.rows.n
        scheduler.step.number = step
        primaries: Any = self
        return scheduler.progress(0.0), Snapshot(primaries, "id", step, [(step, step)])

    async def write(self, message: WriteSlices, _: object) -> list[StoredSlice]:
        rows = self.rows.pin()
        step = self.rows.n
        rows.track_changes(message.folder)
        snapshot = SliceSnapshot(step, step, {"weights": np.full(2, step, np.float32)}, rows)
        folder = files.FolderFiles(self.calls, self.log.checkpoints, message.folder)
        stored = await files.write_slice(self.calls, folder, 0, snapshot, message.increment)
        rows.release()
        return [stored]

    async def learn(self, failure: Exception | None = None) -> Checkpoint:
        """Change a few rows and counters, and commit a checkpoint."""
        self.update(self._rng.integers(350, 450, 20))
        opaque = mock.AsyncMock(return_value=[])
        check = mock.AsyncMock(side_effect=failure)
        return await self.checkpointer.save(self.log, opaque, check, keep=self.keep, training=True)

    def numbers(self, *, damaged: bool = False) -> list[int]:
        """Return the numbers, from 1, of the intact or the damaged checkpoints, the newest first."""
        listing = self.log.checkpoints.listing()
        return [at.number + 1 for at in listing.checkpoints if (at in listing.damaged) == damaged]


@pytest.fixture
def trainer(
    tmp_path: Path, rng: np.random.Generator, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Trainer]:
    monkeypatch.setattr(chains, "MAX_INCREMENTS", 3)
    monkeypatch.setattr(files, "FILE_BYTES", 4000)
    monkeypatch.setattr(scan, "CHUNK_BYTES", 1000)
    trainer = Trainer(tmp_path, rng)
    with contextlib.closing(trainer.calls), contextlib.closing(trainer.checkpointer):
        yield trainer


def listed(*blocks: RowBlock) -> list[tuple[int, bytes]]:
    return [(key, row.tobytes()) for block in blocks for key, row in zip(*block, strict=True)]


def in_memory(rows: RowPartition | None) -> list[object]:
    assert rows is not None
    pinned = rows.pin()
    blocks = [pinned.read(store, np.unique(pinned.keys(store))) for store in (0, 1)]
    pinned.release()
    return [*map(listed, blocks)]


def on_disk(checkpoint: Checkpoint) -> list[object]:
    return [listed(*chains.read_rows(checkpoint, store)) for store in (0, 1)]


async def test_every_checkpoint_is_read_and_restored_exactly(trainer: Trainer) -> None:
    longer = ROWS.model_copy(update={"expire_after": 99})  # which must revive no row
    lengths = []
    for _ in range(10):
        manifest = (checkpoint := await trainer.learn()).manifest
        lengths.append(len(manifest.chain))
        table = ShardTable("t", TABLE.model_copy(update={"rows": {"a": longer}}), 0)
        table.add_slice(0, 1)
        folder = files.FolderFiles(trainer.calls, checkpoint.log, manifest.folder, manifest.chain)
        slice_ = table.slices[0]
        await files.restore_slice(
            trainer.calls, folder, manifest.slices[0], table, slice_, lambda: True
        )
        assert on_disk(checkpoint) == in_memory(slice_.rows) == in_memory(trainer.rows)
    assert lengths == [0, 0, 1, 2, 3, 0, 1, 2, 3, 0]


async def test_an_increment_reads_and_writes_only_the_changed_rows(trainer: Trainer) -> None:
    for _ in range(2):
        await trainer.learn()
    with mock.patch.object(trainer.rows.stores[0], "keys", side_effect=AssertionError):
        checkpoint = await trainer.learn()
    (stored,) = checkpoint.manifest.slices
    assert 0 < sum(file.rows for file in stored.files if not file.age and not file.store) <= 20


@pytest.mark.parametrize("doubt", ["failed try", "failover", "gone"])
async def test_any_doubt_leads_to_a_full_copy(trainer: Trainer, doubt: str) -> None:
    *_, last = [await trainer.learn() for _ in range(3)]
    if doubt == "failed try":
        with pytest.raises(TryAgain):
            await trainer.learn(TryAgain("diverged"))
    elif doubt == "failover":
        trainer.rows.changed_since = None
        trainer.rows.changed = []
    else:
        DAMAGE[doubt](max(last.directory.iterdir()))
    checkpoint = await trainer.learn()
    assert (checkpoint.manifest.chain, trainer.numbers()[0]) == ((), 4)
    assert on_disk(checkpoint) == in_memory(trainer.rows)


def test_tracking_has_the_updates_since_the_pin_and_is_bounded(
    trainer: Trainer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(changes, "MAX_RECENT_KEYS", 8)
    monkeypatch.setattr("paramserver.shard.rows.partition.MAX_TURN_BYTES", 100)
    first = trainer.rows.pin()
    trainer.update(np.arange(3))
    trainer.update(np.arange(3, 9))
    assert trainer.rows.unwritten
    first.track_changes("first")
    trainer.update(np.arange(9, 20))
    second = trainer.rows.pin()
    trainer.update(np.arange(400))
    assert {*second.changed_keys(0)} == {*keys_of(np.arange(20))}
    assert (second.changed_since, trainer.rows.pin().changed_since) == ("first", None)


async def test_a_damaged_full_copy_falls_back_to_the_other_chain(
    trainer: Trainer, tmp_path: Path
) -> None:
    trainer.keep = 2
    checkpoints = [await trainer.learn() for _ in range(9)]
    assert trainer.numbers() == [9, 8, 5]
    DAMAGE["flipped"](checkpoints[5].directory / slice_file_name(0, 1))
    with pytest.raises(BadCheckpoint) as damage:
        checkpoints[-1].verify()
    load_latest(tmp_path).previous(damage.value).verify()
    assert (trainer.numbers(), trainer.numbers(damaged=True)) == ([5], [9, 8])


async def test_a_copy_in_another_log_is_self_contained(trainer: Trainer, tmp_path: Path) -> None:
    first, *_, last = [await trainer.learn() for _ in range(4)]
    other = tmp_path / "other"
    for source in first, last:
        other.mkdir()
        RunLog(open_log(other)).add_copy(source.manifest, source.directory)
        assert on_disk(load_latest(other)) == on_disk(source)
        shutil.rmtree(other)


async def test_a_download_has_the_inherited_files(trainer: Trainer, tmp_path: Path) -> None:
    *_, last = [await trainer.learn() for _ in range(4)]
    target = tmp_path / "download"
    target.mkdir()
    with contextlib.closing(StorageHost(tmp_path / "host")) as host:
        shutil.copytree(last.directory.parent, host.stored.checkpoints.location)
        await copy_checkpoint(host.client(), mock.Mock(run="run"), last.manifest, target, keep=2)
    assert on_disk(load_latest(target)) == on_disk(last)


def test_a_slice_that_was_written_in_full_inherits_nothing() -> None:
    dense, old, changed, full = (SliceFile(size, "", 0, 0) for size in range(4))
    parent = mock.Mock(folder="parent", chain=(), slices=[StoredSlice(1, 1, [dense, old])] * 2)
    written = StoredSlice(2, 2, [dense, changed], True), StoredSlice(2, 2, [dense, full])
    (tracked, failed_over), chain = chains.extend(parent, written)
    assert tracked.files == [dense, old._replace(age=1), changed]
    assert (failed_over.files, chain) == ([dense, full], ("parent",))
