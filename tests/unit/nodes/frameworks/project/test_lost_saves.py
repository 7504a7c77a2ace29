"""The files that a lost main worker was saving are named, unless they are known to be complete."""

from __future__ import annotations

import io
import math
import os
import pickle
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import safetensors.numpy

from nodes.frameworks.project.cut_off import may_be_cut_off
from nodes.frameworks.project.lost_saves import MARKERS, LossRecord, SaveMarker, find_cut_off
from tests.harness.project_files import Run, sweep, write


def saved(save: Callable[..., Any], dtype: type = float) -> bytes:
    save(buffer := io.BytesIO(), np.ones(100, dtype))
    return buffer.getvalue()


def create(path: Path, second: int, content: bytes = b"\0") -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)
    os.utime(path, (second, second))


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("best.bin", saved(np.savez)),
        ("best.npy", saved(np.save)),
        ("objects.npy", saved(np.save, object)),
        ("best.safetensors", safetensors.numpy.save({"w": np.ones(100)})),
        ("best.pkl", pickle.dumps(np.ones(100))),
        ("best.json", b'{\n"loss": 1,\n"epoch": 2\n}'),
        ("plot.png", b"\x89PNG\0\0\0IEND\xaeB`\x82"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_known_format_shows_whether_it_is_whole(name: str, content: bytes) -> None:
    for size in (0, 3, len(content) // 2, len(content) - 1, len(content)):
        Path(name).write_bytes(content[:size])
        assert may_be_cut_off(name, is_rewritten=True) == (size < len(content)), size


@pytest.mark.parametrize(
    ("name", "content", "is_rewritten", "is_named"),
    [
        ("weights", b"\0\1", False, True),
        ("best.pt", b"", False, True),
        ("scores.csv", b"a\n1\n", True, True),
        ("scores.csv", b"a\n1", False, True),
        ("scores.csv", b"a\n1\n", False, False),
        ("train.log", b"half a li", True, False),
        ("best.pt.tmp", b"PK\3\4", True, False),
        ("student_temp_4.pt", b"PK\3\4", True, True),  # a temperature
        ("done", b"", True, False),
    ],
)
def test_other_files_are_named_unless_they_are_logs_or_temporary(
    name: str, content: bytes, is_rewritten: bool, is_named: bool
) -> None:
    Path(name).write_bytes(content)
    assert may_be_cut_off(name, is_rewritten=is_rewritten) == is_named


def test_only_files_from_between_the_marker_and_the_loss_count(project: Path) -> None:
    output = project / "out"
    create(output / MARKERS / "a.marker", 10)
    create(output / MARKERS / "a.loss", 20)
    create(output / MARKERS / "b.marker", 30)  # of a driver that was killed
    for name, second in {"older": 9, "deep/cut": 15, "saved again": 21, "unrelated": 31}.items():
        create(project / name, second)
    for _ in range(2):  # a resumed run still knows
        record = LossRecord(output)
        record.note_loss()
        assert record.close([str(project)], has_gaps=True) == {f"{project}/deep/cut"}
    create(project / "deep/cut", 40)
    assert LossRecord(output).close([str(project)], has_gaps=True) == set()
    assert os.listdir(output) == []


def test_the_journal_finds_a_file_outside_the_project(tmp_path: Path) -> None:
    marker = SaveMarker(path := tmp_path / "a.marker")
    for name in ("earlier.csv", "scores.csv"):
        marker.touch(is_main=True)
        marker.audit("open", (tmp_path / name, "w", os.O_WRONLY | os.O_TRUNC))
        (tmp_path / name).write_text("a\n")
    assert find_cut_off(path, math.inf, []) == {f"{tmp_path}/scores.csv"}
    marker.touch(is_main=False)
    assert not path.exists()


async def test_a_lost_save_on_a_host_counts_until_it_is_repeated(project: Path) -> None:
    run = Run(project)
    old, there = await run.main_worker("a")
    with (there / "open.bin").open("w"), (there / "loss.csv").open("w"):
        await sweep(old)
    new, there = await run.main_worker("b", 2)
    write(there, {"last.pt": "again"})
    await sweep(new)
    await run.client.report_cut_off("a", [f"{project}/best.pt", f"{project}/last.pt"])
    assert run.service.unsaved == {f"{project}/best.pt", f"{project}/open.bin"}
    write(there, {"best.pt": "again"})
    await sweep(new)
    assert run.service.unsaved == {f"{project}/open.bin"}
