"""An iterable of minibatches becomes the same file as the whole arrays."""

from __future__ import annotations

import tracemalloc
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest

from nodes.builtin.data.arrays.npz import Y_NAMES
from nodes.builtin.data.arrays.saving import write_minibatches
from nodes.builtin.data.readers.in_memory import is_batched
from nodes.builtin.data.readers.numpy_files import read_npz
from nodes.errors import DataError

X = np.arange(24.0).reshape(4, 2, 3)
Y = np.array([0, 1, 0, 1])


def test_minibatches_are_concatenated_with_a_common_dtype(tmp_path: Path) -> None:
    batches = [
        (X.astype(np.uint8), ["a", "b", "a", "b"]),
        ([], []),
        [np.asfortranarray(X[:3] + 0.5), np.array(["longer"] * 3)],
    ]
    write_minibatches(iter(batches), tmp_path / "data.npz")
    arrays = read_npz(tmp_path / "data.npz", "xy")
    np.testing.assert_array_equal(arrays["x"], np.concatenate([X, X[:3] + 0.5]))
    assert arrays["y"].tolist() == ["a", "b", "a", "b", "longer", "longer", "longer"]
    assert [path.name for path in tmp_path.iterdir()] == ["data.npz"]


def test_targets_are_matched_by_name(tmp_path: Path) -> None:
    y = pd.DataFrame({"rent": [1.0] * 4, "area": [2.0] * 4})
    write_minibatches([(X, y), (X, y[["area", "rent"]])], tmp_path / "data.npz")
    arrays = read_npz(tmp_path / "data.npz", ["y", Y_NAMES])
    assert (arrays["y"].tolist(), arrays[Y_NAMES].tolist()) == ([[1, 2]] * 8, ["rent", "area"])
    with pytest.raises(DataError, match=r"minibatch 1 .*'size'"):
        write_minibatches([(X, y), (X, y.rename(columns={"area": "size"}))], tmp_path / "bad.npz")


def test_memory_does_not_grow_with_a_stream_that_reuses_its_buffer(tmp_path: Path) -> None:
    x = np.zeros((64, 1024), np.float32)

    def batches() -> Iterator[tuple[Any, Any]]:
        for number in range(64):
            x[:] = number
            yield x, np.zeros(64, int)

    tracemalloc.start()
    try:
        write_minibatches(batches(), tmp_path / "data.npz")
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 16 * x.nbytes
    assert read_npz(tmp_path / "data.npz", "x")["x"][::64, 0].tolist() == list(range(64))


@pytest.mark.parametrize(
    ("second", "line"),
    [
        ((X, Y, Y), r"minibatch 1: expected \(x, y\), not tuple of 3"),
        ((X, Y[:3]), r"minibatch 1: x has shape \[4, 2, 3\] and y \[3\]"),
        ((X[0], 1), "both need one row per example"),
        ((X.reshape(4, 3, 2), Y), r"a row of x has shape \[3, 2\], but earlier ones \[2, 3\]"),
        ((X, Y.astype(str)), "y mixes strings and numbers"),
        ((pd.DataFrame({"a": Y}), Y), "x is a data frame"),
        (([None] * 4, Y), "x of minibatch 1 has dtype object"),
    ],
)
def test_invalid_minibatch_is_named(second: Any, line: str, tmp_path: Path) -> None:
    with pytest.raises(DataError, match=line):
        write_minibatches([(X, Y), second], tmp_path / "data.npz")
    assert not list(tmp_path.iterdir())


def test_error_of_the_iterable_passes_unchanged(tmp_path: Path) -> None:
    def batches() -> Iterator[tuple[Any, Any]]:
        yield X, Y
        raise FileNotFoundError("part-2")

    with pytest.raises(FileNotFoundError, match="part-2"):
        write_minibatches(batches(), tmp_path / "data.npz")
    assert not list(tmp_path.iterdir())


def test_list_of_minibatches_differs_from_features_and_labels() -> None:
    assert is_batched([(X, X), (X, X)])
    assert is_batched(zip([X], [Y], strict=True))
    for whole in ((X, Y), (X[:2], Y[:2]), ([[0, 1], [1, 0]], [0, 1]), X, "a", {"a": Y}, []):
        assert not is_batched(whole)
