"""The best model's file is the one that the scheduler means, whatever attempt it is from."""

from __future__ import annotations

import errno
import json
import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from nodes.data import Schema
from nodes.models import Model
from nodes.models.config import ModelConfig
from nodes.models.file import write_model
from paramserver.errors import NotReady
from paramserver.training.driver.best_model import (
    BEST_FILE,
    link,
    link_best,
    pin_best,
    read_validation,
    restore_best,
)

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


def checkpoint(folder: Path, best: dict[str, Any] | None) -> Any:
    return SimpleNamespace(directory=folder, run={"early_stopping": {"best": best}})


def test_what_fits_stays(tmp_path: Path) -> None:
    best = write(tmp_path / BEST_FILE, 3)
    restore_best(checkpoint(tmp_path / "c", best), tmp_path, tmp_path)
    assert [path.name for path in tmp_path.iterdir()] == [BEST_FILE]


def test_what_a_life_set_aside_found_is_replaced_by_the_checkpoints(tmp_path: Path) -> None:
    folder = tmp_path / "run"
    best = write(tmp_path / "c" / BEST_FILE, 2)
    ahead = write(folder / BEST_FILE, 5)
    restore_best(checkpoint(tmp_path / "c", best), folder, folder)
    assert read_validation(folder / BEST_FILE) == best
    assert read_validation(folder / "best-epoch-5.safetensors") == ahead
    # The next best takes the name, and the checkpoint keeps its own.
    write(folder / BEST_FILE, 7)
    assert read_validation(tmp_path / "c" / BEST_FILE) == best


def test_a_checkpoint_has_the_best_of_its_moment(tmp_path: Path) -> None:
    best = write(tmp_path / BEST_FILE, 3)
    pin_best(tmp_path)
    later = write(tmp_path / BEST_FILE, 4)
    for number, wanted in enumerate((best, later, None)):
        (tmp_path / str(number)).mkdir()
        link_best(wanted, tmp_path, tmp_path / str(number) / BEST_FILE)
        assert read_validation(tmp_path / str(number) / BEST_FILE) == wanted


def test_another_folder_gets_the_best_of_the_run(tmp_path: Path) -> None:
    best = write(tmp_path / "old" / BEST_FILE, 2)
    (tmp_path / "new").mkdir()
    restore_best(checkpoint(tmp_path / "c", best), tmp_path / "old", tmp_path / "new")
    assert read_validation(tmp_path / "new" / BEST_FILE) == best
    restore_best(checkpoint(tmp_path / "c", None), tmp_path / "old", tmp_path / "new")
    assert not (tmp_path / "new" / BEST_FILE).exists(), "nothing was validated yet"


def test_no_model_is_no_error(tmp_path: Path) -> None:
    link(tmp_path / BEST_FILE, tmp_path / "there")
    assert list(tmp_path.iterdir()) == []
    (tmp_path / "damaged").write_bytes(b"x")
    assert read_validation(tmp_path / "damaged") is None


def test_a_disk_without_links_that_is_full_is_an_error_of_ours(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write(tmp_path / BEST_FILE, 3)

    def refuse(*_: object) -> None:
        raise PermissionError(errno.EPERM, "no links here")

    monkeypatch.setattr(os, "link", refuse)
    link(tmp_path / BEST_FILE, tmp_path / "copy")
    assert (tmp_path / "copy").read_bytes() == (tmp_path / BEST_FILE).read_bytes()
    monkeypatch.setattr(os, "fsync", lambda _: refuse())
    with pytest.raises(NotReady, match="cannot write"):
        link(tmp_path / BEST_FILE, tmp_path / "other")
    assert not (tmp_path / "other").exists()
