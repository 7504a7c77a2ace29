"""The run directory: creation, locking, and cleanup if the run never starts."""

import errno
import fcntl
import os
from pathlib import Path

import pytest

from nodes.run.driver.resume import latest
from paramserver.config.spec.run import TableRunSpec
from paramserver.config.spec.table import TableSpec
from paramserver.errors import BadCheckpoint, UserError
from paramserver.training.driver.directory import RunDirectory, is_locked
from paramserver.training.driver.plan import new_run_name


def test_directory_is_removed_if_the_run_never_starts(tmp_path: Path) -> None:
    with RunDirectory(tmp_path / "runs" / "one") as folder:
        for name in ("peer-0.log", "data.npz"):
            (folder.path / name).touch()
            folder.track(folder.path / name)
    assert list(tmp_path.iterdir()) == []


def test_directory_of_a_started_run_is_kept(tmp_path: Path) -> None:
    with RunDirectory(tmp_path / "one") as folder:
        (folder.path / "peer-0.log").touch()
        folder.keep()
    assert (tmp_path / "one" / "peer-0.log").exists()


def test_resuming_an_active_run_without_a_checkpoint_is_rejected(tmp_path: Path) -> None:
    with RunDirectory(tmp_path / "one") as folder:
        with pytest.raises(UserError, match="one: .* in progress .* no checkpoint"):
            latest(folder.path)
        folder.keep()
    with pytest.raises(BadCheckpoint, match="contains no checkpoint"):
        latest(folder.path)


@pytest.mark.parametrize("path", ["thesis", "new/../thesis", "thesis/."])
def test_cleanup_keeps_untracked_files(tmp_path: Path, path: str) -> None:
    thesis = tmp_path / "thesis"
    thesis.mkdir()
    (thesis / "chapter.txt").touch()
    with RunDirectory(tmp_path / path) as folder:
        (folder.path / "notes.log").touch()  # created by someone else in the meantime
        (folder.path / "peer-1.log").touch()
        folder.track(folder.path / "peer-1.log")
    assert {file.name for file in thesis.iterdir()} == {"chapter.txt", "notes.log"}
    assert list(tmp_path.iterdir()) == [thesis]


def test_second_run_is_rejected_and_removes_nothing(tmp_path: Path) -> None:
    with RunDirectory(tmp_path / "one") as first:
        (first.path / "data.npz").touch()
        with (
            pytest.raises(UserError, match="another run is using"),
            RunDirectory(tmp_path / "one"),
        ):
            pass
        assert {file.name for file in first.path.iterdir()} == {".lock", "data.npz"}
        first.keep()
    with RunDirectory(tmp_path / "one"):
        pass
    assert (tmp_path / "one" / "data.npz").exists()


def test_lock_is_retried_if_the_directory_was_removed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    lock = tmp_path / "one" / ".lock"
    real = fcntl.flock
    released: list[int] = []

    def flock(descriptor: int, how: int) -> None:
        if not released:  # the previous owner removes the directory between open and flock
            released.append(descriptor)
            lock.unlink()
            lock.parent.rmdir()
        real(descriptor, how)

    monkeypatch.setattr(fcntl, "flock", flock)
    with RunDirectory(tmp_path / "one"):
        assert released
        assert lock.exists()
        with pytest.raises(UserError, match="another run"), RunDirectory(tmp_path / "one"):
            pass


def test_file_system_without_locks_is_supported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def flock(_descriptor: int, _how: int) -> None:
        raise OSError(errno.ENOLCK, "No locks available")

    monkeypatch.setattr(fcntl, "flock", flock)
    with RunDirectory(tmp_path / "one") as folder:
        assert is_locked(folder.path), "it has no result"
    assert list(tmp_path.iterdir()) == []


def test_existing_run_can_be_resumed_but_not_overwritten(tmp_path: Path) -> None:
    (tmp_path / "result.json").touch()  # of a run that failed before it had trained
    (partial := tmp_path / "checkpoints/.run-1-000000005.part").mkdir(parents=True)
    with RunDirectory(tmp_path):
        os.removedirs(partial)
    (tmp_path / "model.safetensors").touch()
    with pytest.raises(UserError, match="holds another run"), RunDirectory(tmp_path):
        pass
    with RunDirectory(tmp_path, resuming=True):
        pass
    assert {file.name for file in tmp_path.iterdir()} == {"result.json", "model.safetensors"}


@pytest.mark.parametrize("name", ["file/one", "x" * 300])
def test_failure_to_create_the_directory_is_reported(tmp_path: Path, name: str) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(UserError, match="cannot create directory"), RunDirectory(tmp_path / name):
        pass
    assert [file.name for file in tmp_path.iterdir()] == ["file"]


@pytest.mark.parametrize("recipe", ["digits", ".hidden", "..", "a/b c", ""])
def test_generated_run_name_is_valid_and_not_hidden(recipe: str) -> None:
    """A leading dot is reserved for incomplete checkpoints."""
    assert TableRunSpec(name=new_run_name(recipe), examples=1, table=TableSpec(size=1))
