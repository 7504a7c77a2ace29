"""A run resumes from its newest valid checkpoint, and says how many steps a fallback repeats."""

from __future__ import annotations

import errno
import resource
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from paramserver.checkpoint.runs.run_log import RunLog
from paramserver.checkpoint.runs.saved import (
    BEST_FILE,
    MODEL_INFO_FILE,
    has_checkpoints,
    load_latest,
    newest_manifest,
    open_log,
)
from paramserver.errors import BadCheckpoint, LockLost, StorageFailed
from tests.harness.checkpoints import (
    DAMAGE,
    FIRST_SLICE,
    SPEC,
    act_like_a_fuse_mount,
    checkpoints_of,
    manifest_path,
    prepare,
    save,
    step_at,
    weights_of,
)
from tests.harness.process import ROOT


def steps_in(run: Path) -> list[int]:
    return [checkpoint.step for checkpoint in checkpoints_of(run)]


def test_round_trip_and_rotation(tmp_path: Path) -> None:
    folders = [save(tmp_path, step) for step in (1, 2, 10, 9, 30)]
    for location in (tmp_path, tmp_path / "checkpoints", folders[-1]):
        checkpoint = load_latest(location)
        assert (checkpoint.step, checkpoint.spec, checkpoint.home) == (30, SPEC, tmp_path)
        assert (checkpoint.directory, checkpoint.is_named) == (folders[-1], location == folders[-1])
    assert [folder.exists() for folder in folders] == [False, False, True, True, True]


def test_attempt_resumed_from_an_older_checkpoint_is_the_newest(tmp_path: Path) -> None:
    first, *_ = (save(tmp_path, step) for step in (100, 200, 300))
    assert load_latest(first).step == 100
    for attempt in (2, 3):
        made = save(tmp_path, 150, attempt=attempt)
        assert load_latest(tmp_path).directory == made
    assert steps_in(tmp_path) == [300, 150, 150]


@pytest.mark.parametrize("name", ["manifest", MODEL_INFO_FILE])
@pytest.mark.parametrize("how", DAMAGE)
def test_damaged_checkpoint_is_reported_and_skipped(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, name: str, how: str
) -> None:
    good, bad = (save(tmp_path, step, opaque={MODEL_INFO_FILE: b"{}"}) for step in (10, 25))
    DAMAGE[how](path := manifest_path(bad) if name == "manifest" else bad / name)
    with pytest.raises(BadCheckpoint, match=f"{path} is damaged.* older checkpoint {good}$"):
        load_latest(bad)
    assert load_latest(tmp_path).step == 10
    (warning,) = caplog.messages
    assert warning.startswith(f"{path} is damaged")
    assert warning.endswith("falling back to the checkpoint of step 10, which repeats 15 steps")
    manifest_path(good).unlink()
    with pytest.raises(BadCheckpoint, match="no older checkpoint") as caught:
        load_latest(tmp_path)
    assert all(str(one) in str(caught.value) for one in (path, manifest_path(good)))
    assert has_checkpoints(tmp_path), "a new run must not take the directory"


def test_fallback_from_a_damaged_slice_keeps_its_checkpoint_from_the_collector(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    first, second, third = (save(tmp_path, step) for step in (100, 200, 300))
    DAMAGE["flipped"](third / FIRST_SLICE)
    DAMAGE["emptied"](manifest_path(second))
    checkpoint = load_latest(tmp_path)
    with pytest.raises(BadCheckpoint) as caught:
        weights_of(checkpoint)
    with pytest.raises(BadCheckpoint, match=f"pass the older checkpoint {first}$"):
        load_latest(third).previous(caught.value)
    older = checkpoint.previous(caught.value)
    (warning,) = caplog.messages
    assert warning.endswith("step 100, which repeats 200 steps")
    assert all(str(path) in warning for path in (third / FIRST_SLICE, manifest_path(second)))
    save(tmp_path, 150, keep=2, attempt=2)
    assert (weights_of(older) == 100).all()
    save(tmp_path, 250, keep=2, attempt=2)
    assert steps_in(tmp_path) == [150, 250]


def test_fallback_is_announced_if_only_the_marker_is_left(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    save(tmp_path, 1)
    shutil.rmtree(lost := save(tmp_path, 2))
    manifest_path(lost).unlink()
    assert newest_manifest(tmp_path) is not None
    assert not caplog.messages
    assert step_at(tmp_path) == 1
    assert caplog.messages[0].endswith("which repeats the steps since then")


def test_manifest_of_another_checkpoint_is_damage(tmp_path: Path) -> None:
    first, _, third = (save(tmp_path, step) for step in (1, 2, 3))
    shutil.copy(manifest_path(first), manifest_path(third))
    assert step_at(tmp_path) == 2


def test_damaged_best_model_costs_no_steps(tmp_path: Path) -> None:
    save(tmp_path, 1)
    (save(tmp_path, 2, opaque={BEST_FILE: b"best"}) / BEST_FILE).unlink()
    assert step_at(tmp_path) == 2


def test_unreadable_file_is_not_taken_for_damage(tmp_path: Path) -> None:
    save(tmp_path, 1)
    path = save(tmp_path, 2, opaque={MODEL_INFO_FILE: b"{}"}) / MODEL_INFO_FILE
    path.unlink()
    path.symlink_to(path)  # gives an error other than ENOENT, also to root
    with pytest.raises(StorageFailed, match=MODEL_INFO_FILE):
        load_latest(tmp_path)
    assert not open_log(tmp_path).listing().damaged


def test_directory_without_checkpoints_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(BadCheckpoint, match="contains no checkpoint"):
        load_latest(tmp_path)
    with pytest.raises(BadCheckpoint, match="nowhere: no such directory"):
        load_latest(tmp_path / "nowhere")


CRASH_SCRIPT = """
import os, signal
from pathlib import Path
import sys; sys.path.insert(0, sys.argv[2])
os.fsync = lambda _: None  # the page cache survives a kill
from tests.harness.checkpoints import save, step_at

parent, step, steps = Path(sys.argv[1]), 1, 0
save(parent, step)
while True:
    child = os.fork()
    if child == 0:
        left = [steps]
        def hook(event, arguments):
            if event in ("os.mkdir", "os.rename", "os.link", "os.remove", "os.rmdir"):
                left[0] -= 1
                if left[0] < 0:
                    os.kill(os.getpid(), signal.SIGKILL)
        sys.addaudithook(hook)
        save(parent, step + 1, keep=2)
        os._exit(0)
    _, status = os.waitpid(child, 0)
    now = step_at(parent)
    assert now in (step, step + 1), (step, now)
    if status == 0:
        assert now == step + 1
        break
    save(parent, step + 2, keep=2)
    step = step_at(parent)
    steps += 1
print(steps)
"""


def test_sigkill_at_any_step_leaves_a_good_checkpoint(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-c", CRASH_SCRIPT, str(tmp_path), str(ROOT)],
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert int(done.stdout) > 10  # killed at every mkdir, rename, link and removal


def test_full_disk_keeps_the_last_checkpoint(tmp_path: Path) -> None:
    folder = save(tmp_path, 1)
    sizes = [path.stat().st_size for path in (folder / FIRST_SLICE, manifest_path(folder))]
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    for limit in (0, 100, max(sizes) - 10):
        resource.setrlimit(resource.RLIMIT_FSIZE, (limit, hard))
        try:
            with pytest.raises(StorageFailed, match="cannot write"):
                save(tmp_path, 2)
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
        assert step_at(tmp_path) == 1
        assert not [*tmp_path.rglob("*.part")]
    save(tmp_path, 2)
    assert step_at(tmp_path) == 2


def test_a_run_directory_may_be_named_checkpoints(tmp_path: Path) -> None:
    (run := tmp_path / "checkpoints").mkdir()
    save(tmp_path, 1)  # another run, in the parent directory
    folder = save(run, 2)
    for location in (run, run / "checkpoints", folder):
        assert (load_latest(location).step, load_latest(location).home) == (2, run)


def test_fallback_to_an_earlier_attempt_warns_of_its_settings(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    save(tmp_path, 10)
    manifest_path(save(tmp_path, 20, attempt=2)).write_bytes(b"")
    assert step_at(tmp_path) == 10
    assert "repeat any options that have changed the run's settings since" in caplog.text


def test_loss_of_the_newest_records_is_announced(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    _, *lost = (save(tmp_path, step) for step in (1, 2, 3))
    for path in sorted((tmp_path / "checkpoints/log").iterdir())[3:]:
        path.unlink()
    assert load_latest(tmp_path).step == 1
    assert lost[-1].name in caplog.text


def test_driver_that_takes_a_new_manifest_for_a_seal_still_wins(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without hard links, a manifest is empty between its creation and its renaming."""
    act_like_a_fuse_mount(monkeypatch, errno.ENOSYS)
    old = RunLog(open_log(tmp_path))
    new = RunLog(open_log(tmp_path))
    replace = Path.replace
    old.commit(*prepare(old, 1))
    prepared = prepare(old, 2)

    def take_over_first(staged: Path, path: Path) -> Path:
        monkeypatch.setattr(Path, "replace", replace)
        new.take_over()
        assert step_at(tmp_path) == 1
        return replace(staged, path)

    monkeypatch.setattr(Path, "replace", take_over_first)
    old.commit(*prepared)
    new.commit(*prepare(new, 5))
    with pytest.raises(LockLost):
        prepare(old, 3)
    assert steps_in(tmp_path) == [1, 2, 5]
