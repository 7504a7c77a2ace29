"""Other users cannot read copies of a user's data, and a file that is replaced keeps its mode."""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest

from nodes.builtin.data.arrays.saving import write_arrays
from nodes.builtin.data.config import DataConfig
from nodes.builtin.data.remote.shared_cache import SharedCache
from nodes.builtin.data.sources import load_dataset
from nodes.cli.model import predict
from nodes.frameworks.adapters.files import staged
from paramserver.base import write_atomic
from paramserver.checkpoint.storage.identity import init_storage
from paramserver.training import Result
from tests.harness.tables import build_model


@pytest.fixture(autouse=True)
def team_umask() -> Iterator[None]:
    before = os.umask(0o002)
    yield
    os.umask(before)


def mode_of(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


@pytest.mark.parametrize("mode", [0o600, 0o640, 0o444, 0o666])
def test_a_replaced_file_keeps_its_mode(tmp_path: Path, mode: int) -> None:
    write_atomic(path := tmp_path / "file", b"first")
    assert mode_of(path) == 0o664
    path.chmod(mode)
    write_atomic(path, b"second")
    assert (path.read_bytes(), mode_of(path)) == (b"second", mode)
    with staged(tmp_path) as new:
        (new / "file").write_bytes(b"third")
    assert (path.read_bytes(), mode_of(path)) == (b"third", mode)


def test_a_runs_arrays_and_result_are_private(tmp_path: Path) -> None:
    (tmp_path / "result.json.part").touch()  # from a killed writer
    Result("run", "recipe").write(tmp_path)
    write_arrays((np.ones((4, 2)), np.arange(4)), tmp_path / "data.npz")
    assert {path.name: mode_of(path) for path in tmp_path.iterdir()} == {
        "result.json": 0o600,
        "data.npz": 0o600,
    }


def test_kept_columns_get_no_further_readers(tmp_path: Path) -> None:
    model = build_model(tmp_path, "x,class\n" + "1.5,a\n2.5,b\n" * 10).path
    (data := tmp_path / "new.csv").write_text("name,x\nAda,1\n")
    data.chmod(0o640)
    predict(model, data, tmp_path / "kept.csv", keep=["name"])
    predict(model, data, tmp_path / "plain.csv")
    assert (mode_of(tmp_path / "kept.csv"), mode_of(tmp_path / "plain.csv")) == (0o640, 0o664)


@pytest.mark.parametrize(("shared", "expected"), [(0o755, 0o700), (0o775, 0o770), (0o1777, 0o700)])
def test_shared_storage_admits_its_writers(tmp_path: Path, shared: int, expected: int) -> None:
    tmp_path.chmod(shared)
    init_storage(tmp_path)[0].sub("cluster").write("inputs/rows", b"private")
    store = load_dataset(DataConfig(source="iris")).store
    SharedCache(str(tmp_path), store.digest).publish(store)
    for folder in ("cluster", "cluster/inputs", store.digest):
        assert mode_of(tmp_path / folder) == expected
