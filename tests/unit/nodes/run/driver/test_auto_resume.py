"""`--resume auto` judges its output: what it may start over, and which run has finished."""

import errno
import json
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from nodes.builtin.driver.session import TrainingSession
from nodes.run.driver.auto_resume import finished_result, resume_source
from nodes.run.driver.session import record_outcome
from paramserver.checkpoint.runs.run_log import RunLog
from paramserver.checkpoint.runs.saved import MODEL_FILE, open_log
from paramserver.errors import TryAgain
from paramserver.monitor import ProgressDisplay
from paramserver.training.driver.directory import RunDirectory
from paramserver.training.result import Result
from paramserver.training.result_file import RESULT_FILE
from tests.harness.checkpoints import (
    act_like_a_fuse_mount,
    contents,
    forged,
    manifest_path,
    prepare,
    save,
)
from tests.harness.cluster import recipe_of
from tests.harness.command import error_line, run_in_process

AUTO = ("--output", "out", "--resume", "auto")
JOBS = [("train", "digits", *AUTO), ("run", *AUTO, "fit.py")]


@pytest.mark.parametrize("origin", ["elsewhere", "s3://bucket/run"])
def test_a_copied_run_is_finished_only_with_its_model(tmp_path: Path, origin: str) -> None:
    recipe = recipe_of()
    result = Result("run", "recipe", "done", output=origin, settings=recipe.dump())
    result.model_file = f"{origin}/{MODEL_FILE}"
    result.checkpoint = f"{origin}/checkpoints/last"
    result.write(tmp_path)
    assert finished_result(tmp_path, tmp_path, recipe) is None
    (tmp_path / MODEL_FILE).write_bytes(b"model")
    found = finished_result(tmp_path, tmp_path, recipe)
    assert found is not None
    paths = (tmp_path, tmp_path / MODEL_FILE, tmp_path / "checkpoints/last")
    assert (found.output, found.model_file, found.checkpoint) == tuple(map(str, paths))


async def test_a_crash_after_the_last_step_does_not_finish_the_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The model in the directory is that of an earlier attempt, with fewer epochs."""
    recipe = recipe_of()
    result = Result("run", "recipe", output=str(tmp_path), settings=recipe.dump())

    async def crash(*_: object) -> None:
        result.status = "done"  # as the scheduler has reported
        raise MemoryError

    (tmp_path / MODEL_FILE).write_bytes(b"stale")
    monkeypatch.setattr(TrainingSession, "_train", crash)
    with pytest.raises(MemoryError), record_outcome(result):
        await TrainingSession(result, output=tmp_path).run(ProgressDisplay())
    assert json.loads((tmp_path / RESULT_FILE).read_bytes())["status"] == "failed"
    assert finished_result(tmp_path, tmp_path, recipe) is None


def lose_the_log(newest: Path) -> str:
    shutil.rmtree(newest.parent / "log")
    return newest.name


def lose_all_records_but_the_seals(newest: Path) -> str:
    for marker in newest.parent.glob("log/*.ack"):
        marker.unlink()
        marker.with_suffix(".json").unlink()
    return newest.name


def use_a_layout_without_a_log(newest: Path) -> str:
    shutil.rmtree(newest.parent)
    (folder := newest.with_name("run-1-000000450")).mkdir(parents=True)
    (folder / "manifest.json").write_text("{}")
    return folder.name


def continue_with_a_later_version(newest: Path) -> str:
    document = json.loads((path := manifest_path(newest)).read_bytes())
    path.write_bytes(forged(document | {"format": "paramserver-checkpoint/99"}))
    return "checkpoint/99"


@pytest.mark.parametrize("job", JOBS, ids=lambda job: job[0])
@pytest.mark.parametrize(
    "change",
    [
        lose_the_log,
        lose_all_records_but_the_seals,
        use_a_layout_without_a_log,
        continue_with_a_later_version,
    ],
)
def test_checkpoints_that_are_not_understood_are_named_and_kept(
    tmp_path: Path, job: tuple[str, ...], change: Callable[[Path], str]
) -> None:
    (output := tmp_path / "out").mkdir()
    found = change([save(output, step) for step in (1, 2, 3)][-1])
    before = contents(output)
    assert found in error_line(run_in_process("paramserver", *job, cwd=tmp_path), 2)
    assert contents(output) == before


@pytest.mark.parametrize("options", [("digits", "--output", "out"), ("--resume", "out")])
def test_no_other_command_takes_a_run_without_its_log_for_empty(
    tmp_path: Path, options: tuple[str, ...]
) -> None:
    (output := tmp_path / "out").mkdir()
    found = lose_the_log(save(output, 1))
    before = contents(output)
    assert found in error_line(run_in_process("paramserver", "train", *options, cwd=tmp_path), 2)
    assert contents(output) == before


def test_a_new_run_does_not_replace_a_result_that_is_not_a_runs(tmp_path: Path) -> None:
    (tmp_path / RESULT_FILE).write_text('{"thesis": 1}')
    before = contents(tmp_path)
    done = run_in_process("paramserver", "train", "digits", "--output", ".", cwd=tmp_path)
    assert f"{RESULT_FILE} would be overwritten" in error_line(done, 2)
    assert contents(tmp_path) == before


def test_checkpoints_on_a_missing_mount_are_not_taken_for_none(tmp_path: Path) -> None:
    (tmp_path / "out").mkdir()
    (tmp_path / "out/checkpoints").symlink_to(tmp_path / "mount/checkpoints")
    assert "mounted" in error_line(run_in_process("paramserver", *JOBS[0], cwd=tmp_path), 3)


def test_a_new_run_keeps_a_recipe_that_the_user_wrote(tmp_path: Path) -> None:
    (path := tmp_path / "recipe.toml").write_text("seed = 1")
    with TrainingSession(Result("run", "recipe"), output=tmp_path) as session:
        session._write_recipe(recipe_of())
    assert path.read_text() == "seed = 1"


def test_a_run_that_was_killed_during_its_first_checkpoints_starts_again(tmp_path: Path) -> None:
    for _ in range(3):
        prepare(RunLog(open_log(tmp_path)), 1)
        (tmp_path / "checkpoints/.DS_Store").write_bytes(b"icons")
        with resume_source(tmp_path) as source, RunDirectory(tmp_path):
            assert source is None


@pytest.mark.parametrize("job", JOBS, ids=lambda job: job[0])
@pytest.mark.parametrize("has_checkpoint", [False, True])
def test_a_job_tries_again_while_its_previous_process_holds_the_lock(
    tmp_path: Path, job: tuple[str, ...], has_checkpoint: bool
) -> None:
    with RunDirectory(output := tmp_path / "out"):
        if has_checkpoint:
            save(output, 1)
        before = contents(output)
        assert "another process" in error_line(
            run_in_process("paramserver", *job, cwd=tmp_path), 75
        )
        assert contents(output) == before


def test_a_job_tries_again_if_another_takes_the_lock_first(tmp_path: Path) -> None:
    with (
        pytest.raises(TryAgain),
        resume_source(tmp_path),
        RunDirectory(tmp_path),
        RunDirectory(tmp_path),
    ):
        pass


@pytest.mark.parametrize("code", [errno.ENOTSUP, errno.ENOSYS, errno.EPERM])
def test_the_lock_file_of_a_killed_run_does_not_count_without_locks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    act_like_a_fuse_mount(monkeypatch, code)
    with RunDirectory(tmp_path) as killed:
        killed.keep()
        save(tmp_path, 1)
    with resume_source(tmp_path) as source, RunDirectory(tmp_path, resuming=True):
        assert source == tmp_path
