"""A run's folder: made, held by one process, and gone again where the run did not begin."""

import errno
import fcntl
from pathlib import Path

import pytest

from nodes.driver.resume import latest
from paramserver.errors import BadCheckpoint, UserError
from paramserver.spec.run import RunSpec
from paramserver.spec.table import TableSpec
from paramserver.training.driver.directory import RunDirectory, is_locked
from paramserver.training.driver.plan import new_run_name


def test_a_run_that_does_not_begin_leaves_nothing(tmp_path: Path) -> None:
    with RunDirectory(tmp_path / "runs" / "one") as folder:
        for name in ("peer-0.log", "data.npz"):
            (folder.path / name).touch()
            folder.track(folder.path / name)
    assert list(tmp_path.iterdir()) == []


def test_one_that_begins_stays(tmp_path: Path) -> None:
    with RunDirectory(tmp_path / "one") as folder:
        (folder.path / "peer-0.log").touch()
        folder.keep()
    assert (tmp_path / "one" / "peer-0.log").exists()


def test_a_run_under_way_without_a_checkpoint_is_called_that(tmp_path: Path) -> None:
    with RunDirectory(tmp_path / "one") as folder:
        with pytest.raises(UserError, match="one: the run is in progress and has no checkpoint"):
            latest(folder.path)
        folder.keep()
    with pytest.raises(BadCheckpoint, match="contains no checkpoint"):
        latest(folder.path)


@pytest.mark.parametrize("path", ["thesis", "new/../thesis", "thesis/."])
def test_what_was_there_stays(tmp_path: Path, path: str) -> None:
    thesis = tmp_path / "thesis"
    thesis.mkdir()
    (thesis / "chapter.txt").touch()
    with RunDirectory(tmp_path / path) as folder:
        (folder.path / "notes.log").touch()  # somebody's, meanwhile
        (folder.path / "peer-1.log").touch()
        folder.track(folder.path / "peer-1.log")
    assert {file.name for file in thesis.iterdir()} == {"chapter.txt", "notes.log"}
    assert list(tmp_path.iterdir()) == [thesis]


def test_who_comes_second_is_refused_and_removes_nothing(tmp_path: Path) -> None:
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


def test_a_lock_that_goes_with_its_folder_is_no_lock(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    lock, real = tmp_path / "one" / ".lock", fcntl.flock
    given_up: list[int] = []

    def flock(descriptor: int, how: int) -> None:
        if not given_up:  # who held the folder gives it up between our open and our lock
            given_up.append(descriptor)
            lock.unlink()
            lock.parent.rmdir()
        real(descriptor, how)

    monkeypatch.setattr(fcntl, "flock", flock)
    with RunDirectory(tmp_path / "one"):
        assert given_up
        assert lock.exists()
        with pytest.raises(UserError, match="another run"), RunDirectory(tmp_path / "one"):
            pass


def test_a_disk_without_locks_holds_runs_too(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def flock(_descriptor: int, _how: int) -> None:
        raise OSError(errno.ENOLCK, "No locks available")

    monkeypatch.setattr(fcntl, "flock", flock)
    with RunDirectory(tmp_path / "one") as folder:
        assert is_locked(folder.path), "it has no result"
    assert list(tmp_path.iterdir()) == []


def test_another_run_is_not_written_over_but_gone_on_with(tmp_path: Path) -> None:
    (tmp_path / "result.json").touch()  # of a run that failed before it had trained
    with RunDirectory(tmp_path):
        pass
    (tmp_path / "model.safetensors").touch()
    with pytest.raises(UserError, match="holds another run"), RunDirectory(tmp_path):
        pass
    with RunDirectory(tmp_path, resuming=True):
        pass
    assert {file.name for file in tmp_path.iterdir()} == {"result.json", "model.safetensors"}


@pytest.mark.parametrize("name", ["file/one", "x" * 300])
def test_a_folder_that_cannot_be_made_is_named(tmp_path: Path, name: str) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(UserError, match="cannot create directory"), RunDirectory(tmp_path / name):
        pass
    assert [file.name for file in tmp_path.iterdir()] == ["file"]


@pytest.mark.parametrize("recipe", ["digits", ".hidden", "..", "a/b c", ""])
def test_a_run_s_name_is_valid_and_no_hidden_folder_s(recipe: str) -> None:
    """Names with a dot before them are those of unfinished checkpoints."""
    assert RunSpec(name=new_run_name(recipe), examples=1, table=TableSpec(size=1))
