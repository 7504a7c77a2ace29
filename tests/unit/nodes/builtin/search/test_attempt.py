"""A search deletes only the weights that its losing trials have written."""

import shutil
from pathlib import Path

import pytest

import paramserver
from nodes.builtin.search.attempt import checkpoint_of, delete_weights
from paramserver.errors import UserError
from tests.harness.checkpoints import DAMAGE, contents, manifest_path, save


def test_a_losing_trial_keeps_the_files_of_the_user(tmp_path: Path) -> None:
    save(tmp_path, 1)
    mine = {tmp_path / name: b"mine" for name in ("step-1.safetensors", "checkpoints/notes.txt")}
    for path in (*mine, tmp_path / "model.safetensors", tmp_path / "best-epoch-2.1.safetensors"):
        path.write_bytes(b"mine")
    delete_weights(tmp_path)
    assert contents(tmp_path) == mine


@pytest.mark.parametrize("lost", ["manifest", "log"])
def test_a_trial_that_cannot_resume_keeps_its_files(tmp_path: Path, lost: str) -> None:
    trial = tmp_path / "1"
    assert checkpoint_of(trial) is None
    trial.mkdir()
    manifest = manifest_path(save(trial, 1))
    assert checkpoint_of(trial) is not None
    if lost == "log":
        shutil.rmtree(manifest.parent)
    else:
        DAMAGE["flipped"](manifest)
    before = sorted(contents(tmp_path).values())
    assert checkpoint_of(trial) is None
    assert sorted(contents(tmp_path / "1-damaged").values()) == before


def test_a_new_search_does_not_replace_the_best_model_of_a_killed_run(tmp_path: Path) -> None:
    (best := tmp_path / "best.safetensors").write_bytes(b"weights")
    with pytest.raises(UserError, match="would be overwritten"):
        paramserver.search("iris", {"seed": [1]}, output=tmp_path)
    assert contents(tmp_path) == {best: b"weights"}
