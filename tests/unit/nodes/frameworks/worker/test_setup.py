"""`host_first` lets one worker go first, and PyTorch is seeded when a script imports it."""

import fcntl
import importlib
import sys
from collections import Counter
from pathlib import Path
from types import SimpleNamespace

import pytest

from nodes.frameworks.worker import setup


def test_the_block_is_exclusive_until_one_worker_has_completed_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    group = SimpleNamespace(lock_file=tmp_path / "lock", in_host_first=False, step=0)
    monkeypatch.setattr(setup, "_group", group)
    exclusive = []

    def worker(*, fails: bool) -> None:
        monkeypatch.setattr(setup, "_blocks", Counter())
        with setup.host_first(), setup.host_first(), group.lock_file.open() as other:
            try:
                fcntl.flock(other, fcntl.LOCK_EX | fcntl.LOCK_NB)
                exclusive.append(False)
            except BlockingIOError:
                exclusive.append(True)
            if fails:
                raise ConnectionError

    with pytest.raises(ConnectionError):
        worker(fails=True)
    worker(fails=False)
    worker(fails=False)
    assert exclusive == [True, True, False]


def test_torch_is_seeded_after_its_import(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "torch.py").write_text("seeds = []\nmanual_seed = seeds.append\n")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "meta_path", [setup._SeedTorch(7), *sys.meta_path])
    monkeypatch.setitem(sys.modules, "torch", None)  # so that the test restores this entry
    del sys.modules["torch"]
    assert importlib.import_module("torch").seeds == [7]
