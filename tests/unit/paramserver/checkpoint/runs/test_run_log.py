"""The driver that starts last owns a run's log, and checkpoints are verified when they are copied."""

from __future__ import annotations

from pathlib import Path

import pytest

from paramserver.checkpoint.log import CheckpointLog
from paramserver.checkpoint.runs.run_log import RunLog
from paramserver.checkpoint.runs.saved import BEST_FILE, load_latest
from paramserver.errors import BadCheckpoint, LockLost
from tests.harness.checkpoints import DAMAGE, FIRST_SLICE, prepare, save, weights_of
from tests.unit.paramserver.checkpoint.test_log import MemoryDirectory


@pytest.fixture
def log() -> CheckpointLog:
    return CheckpointLog(MemoryDirectory())


def test_later_driver_fences_the_earlier_one(log: CheckpointLog) -> None:
    old, new = RunLog(log), RunLog(log)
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
    folder, target = save(tmp_path, 7, opaque={BEST_FILE: b"best"}), RunLog(log)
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
