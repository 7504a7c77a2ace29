"""Sparse tables in model files."""

from __future__ import annotations

import json
import mmap
import os
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors import safe_open
from safetensors.numpy import load_file, save_file

from paramserver.checkpoint import row_checksums
from paramserver.checkpoint import rows as row_files
from paramserver.checkpoint.rows import MappedRows, RowWriter, add_rows, row_tensors
from paramserver.checkpoint.tensor_files import TensorFile
from paramserver.checkpoint.tensors import extend_safetensors, write_safetensors
from paramserver.config.spec.rows import coalesce, keys_of
from paramserver.errors import BadCheckpoint

DENSE: dict[str, Any] = {
    "odd": np.arange(3, dtype=np.float32),
    "flags": np.ones(5, np.uint8),
    "mean": np.arange(3, dtype=np.float64),
}


@pytest.fixture
def model(tmp_path: Path) -> Path:
    write_safetensors(tmp_path / "model.safetensors", DENSE, {"b": "1", "a": "2"})
    return tmp_path / "model.safetensors"


def test_added_rows_are_found_and_the_dense_model_is_kept(
    model: Path, rng: np.random.Generator
) -> None:
    ids = np.array([-(2**63), 2**63 - 1, 0, *rng.integers(1, 2**62, 98)], np.int64)
    values = rng.normal(size=(101, 3)).astype(np.float32)
    assert MappedRows.open(TensorFile(model)) == {}
    add_rows(model, {"user.id": coalesce(ids, values), "none": coalesce(ids[:0], values[:0, :2])})
    tables = MappedRows.open(TensorFile(model))
    assert {n: (len(t), t.dim) for n, t in tables.items()} == {"user.id": (101, 3), "none": (0, 2)}
    picks = rng.integers(0, 101, 300)
    assert np.array_equal(tables["user.id"].lookup(ids[picks]), values[picks])
    assert not tables["user.id"].lookup(np.arange(-2000, -1)).any()
    assert np.array_equal(tables["none"].lookup(ids), np.zeros((101, 2)))
    stored = load_file(model)
    assert all(np.array_equal(stored[name], array) for name, array in DENSE.items())
    with safe_open(model, "numpy") as file:
        assert file.metadata() == {"b": "1", "a": "2"}


def test_the_file_does_not_depend_on_how_rows_arrive(model: Path, rng: np.random.Generator) -> None:
    copy = model.with_name("copy.safetensors")
    copy.write_bytes(model.read_bytes())
    tables = {name: coalesce(np.arange(900), rng.random((900, 3), np.float32)) for name in "ab"}
    add_rows(model, tables)
    with extend_safetensors(
        copy, copy, row_tensors("b", 900, 3) | row_tensors("a", 900, 3)
    ) as writer:
        for name in "ba":
            rows = RowWriter(writer, name, 900, 3)
            for start in range(0, 900, 7):
                rows.append(tables[name].part(start, start + 7))
    assert copy.read_bytes() == model.read_bytes()


@pytest.mark.parametrize("rows", [2, 4])
def test_a_wrong_number_of_rows_leaves_the_file_unchanged(model: Path, rows: int) -> None:
    def write() -> None:
        with extend_safetensors(model, model, row_tensors("a", 3, 1)) as writer:
            writer.append("rows.a.keys", np.arange(rows, dtype=np.uint64))
            writer.append("rows.a.weights", np.zeros(3, np.float32))
            writer.append("rows.a.checksums", np.zeros(2, np.uint64))

    before = model.read_bytes()
    with pytest.raises(ValueError, match="than declared"):
        write()
    assert model.read_bytes() == before
    assert list(model.parent.iterdir()) == [model]


KEYS = np.array([1, 2], np.uint64)
WEIGHTS = np.ones((2, 3), np.float32)


@pytest.mark.parametrize(
    ("keys", "weights", "reason"),
    [
        (KEYS, None, "weights are missing"),
        (None, WEIGHTS, "needs U64 keys"),
        (KEYS.astype(np.int64), WEIGHTS, "needs U64 keys"),
        (KEYS[:1], WEIGHTS, "needs U64 keys"),
        (KEYS, WEIGHTS.astype(np.float64), "F32 weights"),
        (KEYS, WEIGHTS[:, 0].copy(), "not a matrix"),
        (KEYS * 0, WEIGHTS, "do not ascend"),
        (KEYS, WEIGHTS * np.inf, "NaN or infinity"),
    ],
)
def test_malformed_rows_are_refused(model: Path, keys: Any, weights: Any, reason: str) -> None:
    tensors = {"rows.a.keys": keys, "rows.a.weights": weights}
    save_file({name: array for name, array in tensors.items() if array is not None}, model)
    with pytest.raises(BadCheckpoint, match=reason):
        list(MappedRows.open(TensorFile(model))["a"].blocks())


@pytest.mark.parametrize("tensor", ["keys", "weights", "checksums"])
def test_a_flipped_bit_never_gives_a_wrong_row(
    model: Path, rng: np.random.Generator, monkeypatch: pytest.MonkeyPatch, tensor: str
) -> None:
    monkeypatch.setattr(row_checksums, "PAGE_BYTES", 48)
    monkeypatch.setattr(row_files, "BLOCK_BYTES", 100)
    write_safetensors(model, DENSE, {"checksum": "1"})
    ids = np.arange(31)
    values = rng.random((31, 2), np.float32)
    add_rows(model, {"a": coalesce(ids, values)})
    intact = model.read_bytes()
    start, stop = TensorFile(model)._spans[f"rows.a.{tensor}"]
    for at in range(start + 7, stop, 8):
        model.write_bytes(intact[:at] + bytes([intact[at] ^ 0x80]) + intact[at + 1 :])
        with pytest.raises(BadCheckpoint, match="sparse table 'a' is corrupt"):
            MappedRows.open(TensorFile(model))


def test_files_that_are_not_models_are_refused(model: Path) -> None:
    for content in (b"", b"\xff" * 64, model.read_bytes()[:-1]):
        model.write_bytes(content)
        with pytest.raises(BadCheckpoint, match="not a safetensors file"):
            MappedRows.open(TensorFile(model))
    os.mkfifo(pipe := model.with_name("pipe"))
    with pytest.raises(BadCheckpoint, match="a pipe"):
        MappedRows.open(TensorFile(pipe))


def test_a_large_table_takes_little_memory(model: Path) -> None:
    """The weights are a hole of 256 MiB."""
    count = 1 << 12
    dim = 1 << 14
    end = count * (8 + 4 * dim)
    tensors = {
        "rows.a.keys": {"dtype": "U64", "shape": [count], "data_offsets": [0, 8 * count]},
        "rows.a.weights": {"dtype": "F32", "shape": [count, dim], "data_offsets": [8 * count, end]},
    }
    keys = np.sort(keys_of(np.arange(count)))
    with model.open("wb") as file:
        file.write((504).to_bytes(8, "little") + json.dumps(tensors).encode().ljust(504))
        file.write(keys.tobytes())
        file.seek(4 * dim * int(np.searchsorted(keys, keys_of(np.array([7]))[0])), os.SEEK_CUR)
        file.write(np.float32(3).tobytes())
        file.truncate(512 + end)

    def resident() -> int:
        return int(Path("/proc/self/statm").read_text().split()[1]) * mmap.PAGESIZE

    before = resident()
    table = MappedRows.open(TensorFile(model))["a"]
    assert table.lookup(np.arange(10))[:, 0].tolist() == [0] * 7 + [3, 0, 0]
    assert resident() - before < 64 << 20
