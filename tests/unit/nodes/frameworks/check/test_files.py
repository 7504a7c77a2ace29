"""A checked script cannot overwrite the user's files, and the weights of two runs are compared."""

import math
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import save_file

from nodes.frameworks.check import workspace
from nodes.frameworks.check.weights import weight_differences
from nodes.frameworks.check.workspace import Workspace
from paramserver.errors import UserError

FILES = ("best.pt", "models/old.pt", "../beside.txt")


@pytest.fixture
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Enter a project whose models are on another disk, and return the root for its copy."""
    for name in ("project", "disk"):
        (tmp_path / name).mkdir()
    monkeypatch.chdir(tmp_path / "project")
    Path("models").symlink_to(tmp_path / "disk")
    Path("cycle").symlink_to(Path.cwd())
    for name in FILES:
        Path(name).write_text("original")
    return tmp_path / "temporary/files"


def test_relative_paths_never_reach_the_originals(root: Path) -> None:
    copy = Workspace(root, [Path("../beside.txt")], [], [])
    for _ in range(2):
        copy.reset()
        assert not copy.written()
        assert {(copy.directory / name).read_text() for name in FILES} == {"original"}
        (copy.directory / "new").mkdir()
        for name in (*FILES, "cycle/best.pt", "new/log"):
            (copy.directory / name).write_text("changed")
        assert copy.written() == {*FILES, "new/log"}
    assert {Path(name).read_text() for name in FILES} == {"original"}


def test_large_data_is_linked_only_on_request(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(workspace, "MAX_BYTES", 10)
    with pytest.raises(UserError, match=r"models/old.pt.*--link"):
        Workspace(root, [], [], [])
    copy = Workspace(root, [], [Path("models")], [Path("best.pt")])
    for _ in range(2):
        copy.reset()
        assert (copy.directory / "models/old.pt").samefile("models/old.pt")
        assert not (copy.directory / "best.pt").exists()


def test_each_tensor_that_is_not_identical_has_its_largest_difference(tmp_path: Path) -> None:
    def saved(name: str, value: int) -> Path:
        tensors = {
            "same": np.array([np.nan]),
            "masked": np.array([-np.inf, 0.5, value / 4], np.float16),
            "unsigned": np.array(value, np.uint8),
            "sign": np.array([0.0 * (2 - value)]),
            "shape": np.zeros(value),
        }
        save_file(tensors, tmp_path / name)
        return tmp_path / name

    differences = weight_differences(saved("first", 1), saved("second", 3))
    assert differences == {"masked": 0.5, "unsigned": 2, "sign": 0, "shape": math.inf}
