"""Validating and reading safetensors files without the library."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest
from safetensors import SafetensorError, safe_open

from paramserver.checkpoint.tensor_files import TensorFile
from paramserver.errors import BadCheckpoint


def write(path: Path, header: object, content: bytes) -> Path:
    text = json.dumps(header).encode()
    path.write_bytes(len(text).to_bytes(8, "little") + text + content)
    return path


def entry(dtype: object = "F32", shape: object = (2,), offsets: object = (0, 8)) -> object:
    return {"dtype": dtype, "shape": shape, "data_offsets": offsets}


@pytest.mark.parametrize(
    "header",
    [
        [],
        {},
        {"a": None},
        {"a": entry(), "__metadata__": {"key": 1}},
        {"a": entry(), "b": entry()},
        {"a": entry("float")},
        {"a": entry("F64")},
        {"a": entry(shape=(-1, -2))},
        {"a": entry(shape=(2.0,))},
        {"a": entry(shape=(1,), offsets=(4, 8))},
        {"a": entry(shape=(1 << 40,), offsets=(0, 1 << 42))},
    ],
)
def test_a_header_that_the_library_refuses_is_refused(tmp_path: Path, header: object) -> None:
    path = write(tmp_path / "file", header, bytes(8))
    with pytest.raises(SafetensorError):
        safe_open(path, "numpy")
    with pytest.raises(BadCheckpoint, match="not a safetensors file"):
        TensorFile(path)


def test_types_that_numpy_lacks_are_widened_or_named(tmp_path: Path) -> None:
    header = {"half": entry("BF16", offsets=(0, 4)), "byte": entry("F8_E4M3", offsets=(4, 6))}
    file = TensorFile(write(tmp_path / "file", header, bytes.fromhex("803f20c00000")))
    assert np.array_equal(file.read("half"), np.array([1.0, -2.5], np.float32))
    with pytest.raises(BadCheckpoint, match="byte has the unsupported type F8_E4M3"):
        file.read("byte")
