"""A script sees its own directory and PYTHONPATH, but not the current directory."""

import os
from types import SimpleNamespace

import pytest

from nodes.frameworks.worker import process as worker


@pytest.mark.parametrize("safe_path", [False, True])
def test_only_the_implicit_entry_is_removed(
    safe_path: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    from_pythonpath = [os.getcwd()]
    path = from_pythonpath * (1 if safe_path else 2)
    interpreter = SimpleNamespace(path=path, flags=SimpleNamespace(safe_path=safe_path))
    monkeypatch.setattr(worker, "sys", interpreter)
    worker._remove_current_directory()
    assert path == from_pythonpath
