"""A checked script cannot overwrite the user's files, and its own are compared by their values."""

import pickle
import zipfile
from pathlib import Path

import pytest

from nodes.frameworks.check import workspace
from nodes.frameworks.check.comparison import Content
from nodes.frameworks.check.contents import read_content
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
        assert set(copy.written()) == {*FILES, "new/log"}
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


@pytest.mark.parametrize("protocol", [2, 5])
def test_an_archive_is_compared_by_its_values(protocol: int, tmp_path: Path) -> None:
    def saved(value: object, tensor: bytes = b"1") -> Content:
        with zipfile.ZipFile(tmp_path / "last.pt", "w") as archive:
            archive.writestr("last/data.pkl", pickle.dumps(value, protocol))
            archive.writestr("last/data/0", tensor)
        return read_content(tmp_path / "last.pt")

    state = [{"epoch": 1, "best": 2}, {"best": 0.5}]
    assert saved(state) == saved([{"best": 2, "epoch": 1}, {"BEST".lower(): 0.5}])
    assert saved(state) != saved([{"epoch": 2, "best": 1}, {"best": 0.5}])
    assert saved(state) != saved(state, b"2")
