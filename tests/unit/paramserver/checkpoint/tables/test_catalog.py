"""A table with a damaged checkpoint is restored only after ``paramserver storage rollback``."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from paramserver.base import Notifier
from paramserver.checkpoint.calls import StorageCalls
from paramserver.checkpoint.log import CheckpointLog
from paramserver.checkpoint.manifest import Manifest, slice_file_name
from paramserver.checkpoint.slices import loader
from paramserver.checkpoint.slices.loader import SliceLoader
from paramserver.checkpoint.storage.directory import LocalDirectory
from paramserver.checkpoint.tables.catalog import list_tables, roll_back, table_log
from paramserver.config.spec.slicing import MIN_SLICE_BYTES
from paramserver.config.spec.table import TableSpec
from paramserver.errors import BadCheckpoint, Fenced, UnsupportedFormat, UserError
from paramserver.shard.messages import SliceRef
from paramserver.shard.store import SliceStore
from tests.harness.checkpoints import DAMAGE, FIRST_SLICE, forged, manifest_path, write_slices
from tests.harness.command import error_line, run_in_process

TABLE = TableSpec(size=2000, min_slice_bytes=MIN_SLICE_BYTES)


def save(log: CheckpointLog, value: int, segment: int = 0) -> Path:
    """Commit a checkpoint of two slices, and return its folder."""
    position, _ = log.head(segment, "a")
    slices = write_slices(log, folder := f"{position}-{value}", TABLE, value)
    fields = {"table": "t", "owner": "a", "time": float(value), "shards": 1}
    log.commit(position, Manifest(spec=TABLE, folder=folder, slices=tuple(slices), **fields))
    return Path(log.location, folder)


@pytest.fixture
def storage(tmp_path: Path) -> LocalDirectory:
    return LocalDirectory(tmp_path)


@pytest.mark.parametrize("how", ["flipped", "emptied", "gone"])
def test_table_with_a_damaged_manifest_is_listed_only_after_a_rollback(
    storage: LocalDirectory, how: str
) -> None:
    save(log := table_log(storage, "t"), 1)
    DAMAGE[how](path := manifest_path(save(log, 2)))
    tables, (error,) = list_tables(storage, ())
    assert tables == []
    assert error.startswith(f"{path} is damaged")
    assert f"`paramserver storage rollback {log.location}`" in error
    before = storage.list("")
    assert roll_back(log)[0].time == 1
    assert storage.list("").items() >= before.items(), "a rollback deletes nothing"
    (table,), errors = list_tables(storage, ())
    assert (table.time, errors) == (1, [])


def test_rollback_verifies_slices_and_changes_nothing_unless_it_can_help(
    storage: LocalDirectory,
) -> None:
    log = table_log(storage, "t")
    first, *others = (save(log, value) / FIRST_SLICE for value in (1, 2, 3))
    before = storage.list("")
    assert roll_back(log) == (log.read(log.listing().checkpoints[0]), [])
    content = first.read_bytes()
    for path in (first, *others):
        DAMAGE["flipped"](path)
    with pytest.raises(UserError, match="has no intact checkpoint"):
        roll_back(log)
    assert storage.list("") == before
    first.write_bytes(content)
    manifest, damage = roll_back(log)
    assert (manifest.time, len(damage)) == (1, 2)
    assert log.listing().newest == (0, 0)
    before = storage.list("")
    roll_back(log)
    assert storage.list("") == before, "a repeated rollback must not fence the restored table"


class RestoringShard:
    """The primary of both slices of the table, in a cluster that has begun to restore it."""

    def __init__(self, storage: LocalDirectory) -> None:
        (found,), _ = list_tables(storage, ())
        self._storage = storage
        self._stored: Any = SimpleNamespace(
            identity=None, folder="t", segment=found.segment + 1, restoring=found.manifest
        )
        self._store = SliceStore()
        self._table = self._store.assign("t", TABLE, 1, [SliceRef(0, 1), SliceRef(1, 1)])
        self._table.restoring = True

    async def load(self) -> None:
        calls = StorageCalls(self._storage, 60.0)
        applier = SimpleNamespace(published=Notifier())
        view = SimpleNamespace(map=SimpleNamespace(tables={"t": SimpleNamespace(layout=None)}))
        parts: Any = self._store, applier, view, calls, None
        try:
            await SliceLoader(*parts, 60.0)._load(self._table, self._stored)
        finally:
            calls.close()

    @property
    def values(self) -> list[float | None]:
        return [one.current and one.current.array[0] for one in self._table.slices.values()]


@pytest.mark.parametrize("has_begun", [True, False])
async def test_shards_never_mix_a_damaged_checkpoint_with_the_older_one(
    storage: LocalDirectory, monkeypatch: pytest.MonkeyPatch, has_begun: bool
) -> None:
    monkeypatch.setattr(loader, "THREADS", 1)  # so that the intact slice is loaded first
    save(log := table_log(storage, "t"), 1)
    DAMAGE["flipped"](save(log, 2) / slice_file_name(1, 0))
    shard = RestoringShard(storage)
    if has_begun:
        with pytest.raises(BadCheckpoint, match=r"0001-0000\.safetensors is damaged.* rollback"):
            await shard.load()
    roll_back(log)
    with pytest.raises((Fenced, BadCheckpoint), match="rolled back.* restart"):
        await shard.load()
    assert shard.values == [2 if has_begun else None, None]
    await (restarted := RestoringShard(storage)).load()
    assert restarted.values == [1, 1]


def test_rollback_command(storage: LocalDirectory, tmp_path: Path) -> None:
    save(log := table_log(storage, "t"), 60)
    path = save(log, 120) / FIRST_SLICE
    command = "paramserver", "storage", "rollback"
    assert "nothing changed" in run_in_process(*command, log.location).stdout
    path.unlink()
    done = run_in_process(*command, log.location, "--json")
    damage = [f"{path} is damaged (no such file)"]
    assert json.loads(done.stdout) == {"table": "t", "time": 60, "damage": damage}
    assert "pass one table's folder" in error_line(run_in_process(*command, str(tmp_path)), 2)


def test_rollback_names_the_checkpoint_that_a_restore_will_use(tmp_path: Path) -> None:
    """A checkpoint stays given up even if its files are put back afterwards."""
    save(log := CheckpointLog(LocalDirectory(tmp_path)), 1)
    path = save(log, 2) / FIRST_SLICE
    intact = path.read_bytes()
    path.write_bytes(b"")
    older, _ = roll_back(log)
    path.write_bytes(intact)
    manifest, damage = roll_back(log)
    assert manifest == older
    assert "earlier rollback" in damage[0]


def test_table_whose_log_is_lost_is_reported_and_kept(storage: LocalDirectory) -> None:
    save(log := table_log(storage, "t"), 1)
    newest = save(log, 2)
    shutil.rmtree(newest.parent / "log")
    before = storage.list("")
    tables, (error,) = list_tables(storage, ())
    assert (tables, storage.list("")) == ([], before)
    assert newest.name in error


def test_checkpoint_of_another_version_is_not_rolled_back(storage: LocalDirectory) -> None:
    save(log := table_log(storage, "t"), 1)
    path = manifest_path(save(log, 2))
    path.write_bytes(
        forged(json.loads(path.read_bytes()) | {"format": "paramserver-checkpoint/99"})
    )
    _, (error,) = list_tables(storage, ())
    assert "rollback" not in error
    with pytest.raises(UnsupportedFormat, match="checkpoint/99"):
        roll_back(log)
    assert not log.listing().damaged
