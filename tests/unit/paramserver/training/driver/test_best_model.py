"""The best-model file matches the scheduler's best validation across attempts."""

from __future__ import annotations

import errno
import json
import os
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from nodes.builtin.data import Schema
from nodes.builtin.models import Model
from nodes.builtin.models.config import ModelConfig
from nodes.builtin.models.file import write_model
from paramserver.checkpoint.runs.saved import Checkpoint, load_latest
from paramserver.errors import NotReady
from paramserver.training.driver.best_model import (
    BEST_FILE,
    link,
    link_best,
    pin_best,
    read_validation,
    restore_best,
    set_best_aside,
)
from tests.harness.checkpoints import DAMAGE, save

MODEL = Model(ModelConfig.model_validate({"layers": [{}]}), (2,), 3)


def write(path: Path, epoch: int) -> dict[str, Any]:
    found = {"epoch": epoch, "steps": epoch * 10, "metrics": {"loss": 0.1 * epoch, "accuracy": 0.5}}
    path.parent.mkdir(parents=True, exist_ok=True)
    weights = np.zeros(MODEL.size, np.float32)
    write_model(
        path,
        weights,
        MODEL,
        Schema("classification", (2,), 3),
        "{}",
        {"validation": json.dumps(found)},
    )
    return found


def checkpoint(home: Path, best: dict[str, Any] | None, model: Path | None = None) -> Checkpoint:
    """Return a checkpoint of the run in ``home``, which has a copy of ``model`` if that is given."""
    folder = save(home, 1, opaque={BEST_FILE: model.read_bytes()} if model else None)
    return replace(load_latest(folder), run={"early_stopping": {"best": best}})


def test_matching_best_model_is_kept(tmp_path: Path) -> None:
    best = write(tmp_path / BEST_FILE, 3)
    restore_best(checkpoint(tmp_path, best), tmp_path)
    assert {path.name for path in tmp_path.iterdir()} == {BEST_FILE, "checkpoints"}


def test_best_model_of_an_abandoned_attempt_is_replaced(tmp_path: Path) -> None:
    folder = tmp_path / "run"
    best = write(tmp_path / "c" / BEST_FILE, 2)
    ahead = write(folder / BEST_FILE, 5)
    saved = checkpoint(folder, best, tmp_path / "c" / BEST_FILE)
    restore_best(saved, folder)
    assert read_validation(folder / BEST_FILE) == best
    assert read_validation(folder / "best-epoch-5.safetensors") == ahead
    # A new best model replaces the file without changing the checkpoint's copy.
    write(folder / BEST_FILE, 7)
    assert read_validation(saved.directory / BEST_FILE) == best


def test_damaged_best_model_is_reported_and_not_restored(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    best = write(tmp_path / "model", 2)
    saved = checkpoint(tmp_path, best, tmp_path / "model")
    DAMAGE["longer"](saved.directory / BEST_FILE)
    restore_best(saved, tmp_path)
    assert not (tmp_path / BEST_FILE).exists()
    assert f"{BEST_FILE} is damaged" in caplog.text


def test_checkpoint_links_the_best_model_at_snapshot_time(tmp_path: Path) -> None:
    best = write(tmp_path / BEST_FILE, 3)
    pin_best(tmp_path, 0)
    later = write(tmp_path / BEST_FILE, 4)
    for number, expected in enumerate((best, later, None)):
        (tmp_path / str(number)).mkdir()
        link_best(expected, tmp_path, tmp_path / str(number) / BEST_FILE)
        assert read_validation(tmp_path / str(number) / BEST_FILE) == expected


def test_new_output_directory_gets_the_best_model(tmp_path: Path) -> None:
    best = write(tmp_path / "old" / BEST_FILE, 2)
    (tmp_path / "new").mkdir()
    restore_best(checkpoint(tmp_path / "old", best), tmp_path / "new")
    assert read_validation(tmp_path / "new" / BEST_FILE) == best
    restore_best(checkpoint(tmp_path / "old", None), tmp_path / "new")
    assert not (tmp_path / "new" / BEST_FILE).exists(), "nothing was validated yet"


def test_missing_or_corrupt_model_is_ignored(tmp_path: Path) -> None:
    link(tmp_path / BEST_FILE, tmp_path / "there")
    assert list(tmp_path.iterdir()) == []
    (tmp_path / "corrupt").write_bytes(b"x")
    assert read_validation(tmp_path / "corrupt") is None


def test_link_falls_back_to_copy_and_reports_write_errors(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write(tmp_path / BEST_FILE, 3)

    def deny(*_: object) -> None:
        raise PermissionError(errno.EPERM, "no links here")

    monkeypatch.setattr(os, "link", deny)
    link(tmp_path / BEST_FILE, tmp_path / "copy")
    assert (tmp_path / "copy").read_bytes() == (tmp_path / BEST_FILE).read_bytes()
    monkeypatch.setattr(os, "fsync", lambda _: deny())
    with pytest.raises(NotReady, match="cannot write"):
        link(tmp_path / BEST_FILE, tmp_path / "other")
    assert not (tmp_path / "other").exists()


@pytest.mark.parametrize("output", ["run", "other"])
def test_flipped_bit_in_the_directory_is_repaired_from_the_checkpoint(
    tmp_path: Path, output: str
) -> None:
    best = write(path := tmp_path / "run" / BEST_FILE, 2)
    saved = checkpoint(path.parent, best, path)
    intact = path.read_bytes()
    path.write_bytes(intact[:-1] + bytes([intact[-1] ^ 1]))
    (tmp_path / output).mkdir(exist_ok=True)
    restore_best(saved, tmp_path / output)
    assert (tmp_path / output / BEST_FILE).read_bytes() == intact


def test_setting_a_best_model_aside_replaces_no_earlier_one(tmp_path: Path) -> None:
    for content in (b"first", b"second", b"third"):
        (tmp_path / BEST_FILE).write_bytes(content)
        set_best_aside(tmp_path)
    assert {path.read_bytes() for path in tmp_path.iterdir()} == {b"first", b"second", b"third"}
