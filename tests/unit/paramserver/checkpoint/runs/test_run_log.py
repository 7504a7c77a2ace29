"""The driver that starts last owns a run's log, and checkpoints are verified when they are copied."""

from __future__ import annotations

from pathlib import Path

import pytest

from paramserver.checkpoint.log import CheckpointLog
from paramserver.checkpoint.runs.run_log import RunLog
from paramserver.checkpoint.runs.saved import BEST_FILE, load_latest, open_log
from paramserver.errors import BadCheckpoint, LockLost
from paramserver.training import Resume
from tests.harness.checkpoints import DAMAGE, FIRST_SLICE, checkpoints_of, prepare, save, weights_of
from tests.unit.paramserver.checkpoint.test_log import MemoryDirectory


@pytest.fixture
def log() -> CheckpointLog:
    return CheckpointLog(MemoryDirectory())


def test_later_driver_fences_the_earlier_one(log: CheckpointLog) -> None:
    old = RunLog(log)
    new = RunLog(log)
    old.commit(*prepare(old, 1))
    stale = prepare(old, 2)
    new.take_over()
    for write in (lambda: old.commit(*stale), old.take_over):
        with pytest.raises(LockLost, match="another driver"):
            write()
    latest = new.latest()
    assert latest is not None
    assert latest.step == 1


def test_checkpoints_of_an_earlier_run_of_the_same_name_are_ignored(log: CheckpointLog) -> None:
    (earlier := RunLog(log, 1)).commit(*prepare(earlier, 1))
    assert RunLog(log, 3, since=2).latest() is None


def test_copy_is_made_once_and_needs_all_files_but_the_best_model(
    log: CheckpointLog, tmp_path: Path
) -> None:
    folder = save(tmp_path, 7, opaque={BEST_FILE: b"best"})
    target = RunLog(log)
    manifest = load_latest(tmp_path).manifest
    DAMAGE["flipped"](folder / BEST_FILE)
    assert target.add_copy(manifest, folder) == target.add_copy(manifest, folder)
    DAMAGE["flipped"](folder / FIRST_SLICE)
    with pytest.raises(BadCheckpoint, match=FIRST_SLICE):
        RunLog(log).add_copy(manifest, folder)
    copy = target.latest()
    assert copy is not None
    assert (copy.step, copy.manifest.opaque, copy.older) == (7, {}, [])
    assert (weights_of(copy) == 7).all()


def test_superseded_checkpoints_neither_displace_nor_replace_the_resumed_one(
    tmp_path: Path,
) -> None:
    first, _, last = (save(tmp_path, step) for step in (100, 200, 300))
    (log := RunLog(open_log(tmp_path))).commit(*prepare(log, 150, attempt=2))
    (other := tmp_path / "other").mkdir()
    log.supersede_after(load_latest(save(other, 100)))
    assert len(log.positions()) == 4, "that checkpoint is in another log"
    log.supersede_after(load_latest(first))
    log.checkpoints.collect(2)
    assert load_latest(tmp_path).previous(BadCheckpoint("damaged")).directory == first
    assert load_latest(last).step == 300
    for step in (250, 350):
        save(tmp_path, step, keep=2, attempt=3)
    assert [one.step for one in checkpoints_of(tmp_path)] == [250, 350]


def test_verification_falls_back_from_damaged_slices(tmp_path: Path) -> None:
    first, *others = (save(tmp_path, step, opaque={BEST_FILE: b"best"}) for step in (1, 2, 3))
    for path in (first / BEST_FILE, *(folder / FIRST_SLICE for folder in others)):
        DAMAGE["flipped"](path)
    checkpoint = Resume(load_latest(tmp_path), batch_size=7).verified().checkpoint
    assert (checkpoint.directory, checkpoint.run["batch_size"]) == (first, 7)
