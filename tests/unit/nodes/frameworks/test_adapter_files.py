"""Output files appear complete or not at all, and a successor writes what a dead worker has not."""

from pathlib import Path
from unittest import mock

import pytest

from nodes.frameworks.adapters.files import in_main_worker, remove, staged
from paramserver.errors import NotReady


def names(directory: Path) -> list[str]:
    return sorted(str(path.relative_to(directory)) for path in directory.rglob("*"))


def write(path: Path) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.touch()


def test_entries_replace_their_namesakes_once_all_are_written(tmp_path: Path) -> None:
    for name in ("kept", "checkpoint/old", ".partial-of-a-dead-worker/half"):
        write(tmp_path / name)
    with staged(tmp_path) as new:
        write(new / "checkpoint/new")
        assert names(tmp_path / "checkpoint") == ["old"]
    assert names(tmp_path) == ["checkpoint", "checkpoint/new", "kept"]
    remove(tmp_path / "checkpoint")
    assert names(tmp_path) == ["kept"]


def test_a_worker_that_was_frozen_publishes_nothing(tmp_path: Path) -> None:
    def save() -> None:
        with staged(tmp_path) as frozen:
            write(frozen / "checkpoint/first")
            with staged(tmp_path) as successor:
                write(successor / "checkpoint/whole")
            write(frozen / "checkpoint/second")

    with pytest.raises(NotReady, match="taken over"):
        save()
    assert names(tmp_path) == ["checkpoint", "checkpoint/whole"]


def test_the_successor_of_a_main_worker_does_its_work() -> None:
    script, work = mock.Mock(is_main=False), mock.Mock()

    def exchange(_: str, is_done: bool) -> dict[str, bool]:
        script.is_main = True
        return {"this worker": is_done}

    script.exchange = exchange
    in_main_worker(script, "saving", work)
    work.assert_called_once()
