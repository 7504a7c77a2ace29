"""A file that `torch.save` writes through native code is found outside the project too."""

import math
import os
import pickle
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from nodes.frameworks.project.lost_saves import SaveMarker, find_cut_off
from nodes.frameworks.worker.setup import _SetUpTorch


def test_the_marker_learns_of_torch_save(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (torch, torch.serialization):
        monkeypatch.setattr(module, "save", torch.save)  # restores it afterward
    group: Any = SimpleNamespace(marker=SaveMarker(marker := tmp_path / "a.marker"))
    _SetUpTorch(group)._watch_saves(torch)
    group.marker.touch(is_main=True)
    torch.save(torch.ones(3), path := tmp_path / "best.pt")
    assert find_cut_off(marker, math.inf, []) == set()
    os.truncate(path, 100)
    assert find_cut_off(marker, math.inf, []) == {str(path)}
    assert pickle.dumps(torch.save)  # as a pool of processes needs
