"""A project in the current directory, with a cache of its own."""

from pathlib import Path

import pytest


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (directory := tmp_path / "project").mkdir()
    (directory / "train.py").write_text("print()")
    monkeypatch.chdir(directory)
    monkeypatch.setenv("PARAMSERVER_CACHE_DIR", str(tmp_path / "cache"))
    return directory
