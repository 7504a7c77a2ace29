"""A worker knows whether repeating its script's set-up would erase later output."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from nodes.frameworks.worker.erasures import Erasures


@pytest.mark.parametrize(
    ("event", "arguments", "is_lost"),
    [
        ("open", ("out/loss.csv", "w", os.O_TRUNC), True),
        ("open", ("out/loss.csv", "a", os.O_APPEND), False),
        ("open", (7, "w", os.O_TRUNC), False),
        ("os.remove", (b"out/loss.csv", -1), True),
        ("shutil.rmtree", (Path("out"), None), True),
    ],
)
def test_only_later_output_counts(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    event: str,
    arguments: tuple[object, ...],
    is_lost: bool,
) -> None:
    monkeypatch.chdir(tmp_path)
    table = Path("out/loss.csv")
    table.parent.mkdir()
    erasures = Erasures()
    erasures.audit(event, arguments)
    table.write_text("loss\n")
    erasures.end_setup()
    erasures.audit("open", (table, "w", os.O_TRUNC))
    assert erasures.describe_loss() is None
    table.write_text("loss\n0.9\n")
    erasures.end_setup()
    assert (erasures.describe_loss() is not None) == is_lost


@pytest.mark.parametrize("has_existed", [False, True])
def test_a_new_directory_may_be_erased_by_the_next_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_existed: bool
) -> None:
    monkeypatch.chdir(tmp_path)
    if has_existed:
        Path("out").mkdir()
    erasures = Erasures()
    erasures.audit("os.mkdir", ("out", 0o777, -1))
    Path("out").mkdir(exist_ok=True)
    erasures.end_setup()
    Path("out/best.pt").write_text("weights")
    assert (erasures.describe_loss() is None) == has_existed


def test_the_set_up_reports_what_it_has_left_smaller(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("log.txt").write_text("loss\n0.9\n")
    Path("settings.json").write_text("{}")
    Path(".lock").write_text("1234")
    erasures = Erasures()
    for name, text in (("log.txt", "loss\n"), ("settings.json", "{}"), (".lock", "")):
        erasures.audit("open", (name, "w", os.O_TRUNC | os.O_CREAT))
        Path(name).write_text(text)
    erasures.audit("open", ("scratch", "x", os.O_EXCL | os.O_CREAT))
    Path("scratch").write_text("temporary")
    erasures.audit("os.remove", ("scratch", -1))
    Path("scratch").unlink()
    assert erasures.end_setup() == ["log.txt"]
    assert erasures.end_setup() == []
