"""A healthy worker restarts only if that costs nothing of the files that its script keeps open."""

from __future__ import annotations

from pathlib import Path
from unittest import mock

import pytest

from nodes.frameworks.worker.open_files import flush_open_files


@pytest.mark.parametrize(
    ("name", "mode", "in_place", "is_obstacle"),
    [
        ("loss.csv", "a", True, False),
        ("loss.csv", "w", False, False),
        ("loss.csv", "w", True, True),
        ("events.out.tfevents.1", "w", True, False),
        ("samples.tar", "w", False, True),
    ],
)
def test_files_are_flushed_and_obstacles_are_named(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    name: str,
    mode: str,
    in_place: bool,
    is_obstacle: bool,
) -> None:
    monkeypatch.chdir(tmp_path)
    with open("closed.bin", "wb") as closed:
        pass
    with open(name, mode) as file, mock.patch("gc.get_objects", return_value=[closed, 7, file]):
        file.write("a line\n")
        obstacle = flush_open_files(in_place=in_place)
        assert Path(name).read_text() == "a line\n"
    assert (name in (obstacle or "")) == is_obstacle
