"""Output files appear complete or not at all, and a successor writes what a dead worker has not."""

import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

import pytest

from nodes.frameworks.adapters.files import copy_to_all_hosts, in_main_worker, remove, staged
from nodes.frameworks.loop.script import script_of
from nodes.frameworks.state import NUMPY
from paramserver.errors import NotReady
from tests.harness.scripts import SavingGroup, new_script


def names(directory: Path) -> list[str]:
    return sorted(str(path.relative_to(directory)) for path in directory.rglob("*"))


def write(path: Path) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.touch()


def test_entries_replace_their_namesakes_once_all_are_written(tmp_path: Path) -> None:
    for name in (".partial-kept/x", "checkpoint/old", ".partial-0123456789abcdef/half"):
        write(tmp_path / name)
    with staged(tmp_path) as new:
        write(new / "checkpoint/new")
        assert names(tmp_path / "checkpoint") == ["old"]
    assert names(tmp_path) == [".partial-kept", ".partial-kept/x", "checkpoint", "checkpoint/new"]
    remove(tmp_path / "checkpoint")
    assert names(tmp_path) == [".partial-kept", ".partial-kept/x"]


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


def test_without_a_main_worker_the_oldest_one_does_the_work() -> None:
    group = SavingGroup()
    work = mock.Mock()
    group.is_main = False
    with new_script(group):
        in_main_worker(script_of(NUMPY), "saving", work)
    work.assert_called_once()


@pytest.mark.parametrize(("main", "expected"), [(0, b"0123456789"), (2, b"older")])
def test_a_file_reaches_the_hosts_that_lack_it_or_have_another(
    main: int, expected: bytes, tmp_path: Path
) -> None:
    paths = [tmp_path / host / "best" for host in ("empty", "holder", "stale", "holder")]
    for path, content in zip(paths[1:], (b"0123456789", b"older"), strict=False):
        write(path)
        path.write_bytes(content)
    barrier = threading.Barrier(len(paths), timeout=30)
    notes = {}

    def work(index: int) -> None:
        def exchange(label: str, value: object) -> dict[int, object]:
            notes[index] = value
            barrier.wait()
            result = dict(sorted(notes.items()))
            barrier.wait()
            return result

        copy_to_all_hosts(mock.Mock(exchange=exchange, is_main=index == main), paths[index])

    with (
        mock.patch("nodes.frameworks.adapters.files.PIECE_BYTES", 4),
        ThreadPoolExecutor(4) as pool,
    ):
        list(pool.map(work, range(len(paths))))
    assert [path.read_bytes() for path in paths] == [expected] * 4
    assert len(names(tmp_path)) == 6
