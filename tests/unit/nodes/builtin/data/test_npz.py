import contextlib
import os
import struct
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from nodes.builtin.data import DataConfig, Dataset, Schema, load_dataset
from nodes.builtin.data.arrays.saving import write_arrays, write_minibatches
from nodes.builtin.data.readers import decompression
from nodes.builtin.data.readers.numpy_files import read_npy, read_npz
from nodes.errors import DataError
from paramserver.errors import NotReady, UserError
from tests.harness.tables import read_inputs

X = np.arange(60, dtype=np.float64).reshape(20, 3)
Y = np.arange(20) % 4


def load(path: Path, arrays: dict[str, Any], **keys: object) -> Dataset:
    np.savez(path, **arrays)
    return load_dataset(DataConfig.model_validate({"path": path, **keys}))


def load_error(path: Path, arrays: dict[str, Any], **keys: object) -> str:
    with pytest.raises(DataError) as caught:
        load(path, arrays, **keys)
    assert len(str(caught.value).splitlines()) == 1
    return str(caught.value)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "mine.npz"


def test_split_is_stratified(path: Path) -> None:
    data = load(path, {"x": X, "y": Y}, standardize=False)
    assert (len(data.train.features()), len(data.test.features()), data.outputs) == (16, 4, 4)
    np.testing.assert_array_equal(data.train.features()[:, 0] // 3 % 4, data.train.labels())


def test_images_are_flattened_and_stay_uint8(path: Path) -> None:
    pixels = np.arange(20 * 4, dtype=np.uint8).reshape(20, 2, 2) + np.uint8(99)
    data = load(path, {"x": pixels, "y": Y, "x_test": pixels[:5], "y_test": Y[:5]})
    assert (data.shape, data.features, len(data.test.features())) == ((2, 2), 4, 5)
    assert data.train.features().dtype == np.uint8
    x, y = data.buffers(2)
    data.batch(np.array([3, 1]), x, y)
    np.testing.assert_allclose(x, pixels.reshape(20, 4)[[3, 1]] / np.float32(255), rtol=1e-6)
    assert y.tolist() == [3, 1]


def test_fortran_order_and_big_endian(path: Path) -> None:
    first = load(path, {"x": np.asfortranarray(X), "y": Y.astype(">i4")}, test=0.0)
    second = load(path, {"x": X, "y": Y}, test=0.0)
    np.testing.assert_array_equal(first.train.features(), second.train.features())
    assert first.fingerprint() == second.fingerprint()


def test_multi_target_regression(path: Path) -> None:
    data = load(path, {"x": X, "y": X[:, :2]}, task="regression")
    assert data.outputs == 2
    assert data.train.labels().dtype == np.float32


def test_separate_test_file(path: Path, tmp_path: Path) -> None:
    other = tmp_path / "other.npz"
    np.savez(other, x=X[:3], y=Y[:3])
    assert len(load(path, {"x": X, "y": Y}, test_path=other).test.features()) == 3
    np.savez(other, x=X[:3, :2], y=Y[:3])
    assert "shape differs" in load_error(path, {"x": X, "y": Y}, test_path=other)


def test_validation_arrays_in_the_same_file(path: Path) -> None:
    arrays = {"x": X, "y": Y, "x_validation": X[:5], "y_validation": Y[:5]}
    data = load(path, arrays, test=0.5)
    assert (
        len(data.train.features()),
        len(data.validation.features()),
        len(data.test.features()),
    ) == (12, 5, 8)
    np.testing.assert_array_equal(data.validation.labels(), Y[:5])
    del arrays["y_validation"]
    assert "no array 'y_validation' (" in load_error(path, arrays)


def broken(array: np.ndarray, value: float) -> np.ndarray:
    changed = array.astype(np.float64)
    changed[7] = value
    return changed


@pytest.mark.parametrize(
    ("arrays", "keys", "message"),
    [
        ({"x": X}, {}, "no array 'y' ("),
        ({"x": X, "y": Y, "x_test": X}, {}, "no array 'y_test' ("),
        ({"x": X, "y": Y[:5]}, {}, "'y' has shape [5], but the features have 20 rows"),
        ({"x": X[:0], "y": Y[:0]}, {}, "contains no rows"),
        ({"x": np.float64(3), "y": Y}, {}, "contains no rows"),
        ({"x": broken(X, np.nan), "y": Y}, {}, "array 'x', row 7, column 0: nan is not"),
        ({"x": broken(X, 1e40), "y": Y}, {}, "array 'x', row 7, column 0: 1e+40 is not"),
        ({"x": X, "y": broken(Y, np.inf)}, {}, "array 'y', row 7: inf is not a finite float32"),
        ({"x": X, "y": broken(Y, 0.5)}, {}, "array 'y', row 7: label 0.5 is not an integer"),
        ({"x": X, "y": broken(Y, np.nan)}, {}, "array 'y', row 7: the label is missing"),
        (
            {"x": X, "y": broken(Y, -1)},
            {"classes": 4},
            "row 7: label -1 is not one of the 4 classes",
        ),
        ({"x": X, "y": Y}, {"classes": 3}, "row 3: label 3 is not one of the 3 classes (0, 1, 2)"),
        ({"x": X, "y": X}, {}, "array 'y' has shape [20, 3], expected [rows]"),
        ({"x": X, "y": Y * 0}, {}, "array 'y' is 0 in every row"),
        ({"x": X, "y": np.arange(20).astype("M8[D]")}, {}, "array 'y' contains dates"),
        ({"x": X.astype(str), "y": Y}, {}, "array 'x' contains strings, expected numbers"),
        ({"x": np.array([{}] * 20), "y": Y}, {}, "array 'x' contains objects, expected numbers"),
    ],
)
def test_error_messages(
    path: Path, arrays: dict[str, Any], keys: dict[str, object], message: str
) -> None:
    message = load_error(path, arrays, **keys)
    assert message.startswith(f"{path}: ")
    assert message in message


def test_corrupt_file_error(path: Path, tmp_path: Path) -> None:
    np.savez(path, x=X, y=Y)
    original = path.read_bytes()
    for data in (b"", b"not a zip", original[: len(original) // 2]):
        path.write_bytes(data)
        with pytest.raises(DataError, match="corrupt, or not an .npz"):
            load_dataset(DataConfig(path=path))
    path.write_bytes(original.replace(X[3].tobytes(), X[4].tobytes()))
    with pytest.raises(DataError, match="corrupt, or not an .npz"):
        load_dataset(DataConfig(path=path))
    with pytest.raises(DataError, match="no such file"):
        load_dataset(DataConfig(path=tmp_path / "none.npz"))


def npy(header: str, data: bytes = b"", version: int = 1) -> bytes:
    length = struct.pack("<H" if version == 1 else "<I", len(header))
    return b"\x93NUMPY" + bytes((version, 0)) + length + header.encode("latin-1") + data


def npy_header(descr: str = "'<f8'", shape: str = "(2,)", order: str = "False") -> str:
    return f"{{'descr': {descr}, 'fortran_order': {order}, 'shape': {shape}, }}\n"


MALFORMED = [
    (b"", "invalid .npy header"),
    (b"nonsense", "invalid .npy header"),
    (b"\x93NUMPY\x01\x00\xff\xff{", "invalid .npy header"),
    (npy(npy_header(), version=9), "invalid .npy header"),
    (npy(""), "invalid .npy header"),
    (npy("{}"), "invalid .npy header"),
    (npy("3"), "invalid .npy header"),
    (npy("(" * 3000), "invalid .npy header"),
    (npy("-" * 3000 + "1"), "invalid .npy header"),
    (npy(npy_header() + " " * 60_000), "invalid .npy header"),
    (npy(npy_header() + "import os"), "invalid .npy header"),
    (npy("{1: 2, 'descr': '<f8', 'fortran_order': False, 'shape': (2,)}"), "invalid .npy header"),
    (npy("{'descr': '<f8', 'shape': (2,)}", bytes(16)), "invalid .npy header"),
    (npy(npy_header(order="1"), bytes(16)), "invalid .npy header"),
    (npy(npy_header(shape="(-2, -1)"), bytes(16)), "invalid .npy header"),
    (npy(npy_header(shape="(2.0,)"), bytes(16)), "invalid .npy header"),
    (npy(npy_header(shape="[2]"), bytes(16)), "invalid .npy header"),
    (npy(npy_header(shape="(True, 2)"), bytes(16)), "invalid .npy header"),
    (npy(npy_header("[('a', '<f8')]"), bytes(16)), "contains records, expected numbers"),
    (npy(npy_header("('<f8', (2,))"), bytes(16)), "contains records, expected numbers"),
    (npy(npy_header("None"), bytes(16)), "invalid .npy header"),
    (npy(npy_header("'|O'"), bytes(16)), "contains objects, expected numbers"),
    (npy(npy_header("'|V8'"), bytes(16)), "contains records, expected numbers"),
    (npy(npy_header("'<M8[s]'"), bytes(16)), "contains dates, expected numbers"),
    (npy(npy_header("'<c16'"), bytes(32)), "contains complex numbers, expected real numbers"),
    (npy(npy_header("'<f9'"), bytes(18)), "invalid .npy header"),
    (
        npy(npy_header(shape=f"({1 << 40},)"), bytes(16)),
        "does not match the header (float64 [1099511627776])",
    ),
    (
        npy(npy_header(shape=f"({1 << 32}, {1 << 32})"), bytes(16)),
        "does not match the header (float64",
    ),
    (npy(npy_header(shape=f"({'9' * 300},)"), bytes(16)), "does not match the header (float64"),
    (npy(npy_header(shape=f"({'9' * 3000},)"), bytes(16)), "invalid .npy header"),
    (npy(npy_header(shape="(3,)"), bytes(16)), "does not match the header (float64 [3])"),
    (npy(npy_header(shape="(1,)"), bytes(16)), "does not match the header (float64 [1])"),
    (
        npy(npy_header(shape=f"({'1, ' * 65}2)"), bytes(16)),
        "cannot be read: maximum supported dimension",
    ),
    (npy(npy_header(shape="(0, 5)")), "contains no rows"),
]


@pytest.mark.parametrize(("data", "message"), MALFORMED)
def test_malformed_header_errors(path: Path, data: bytes, message: str) -> None:
    with zipfile.ZipFile(path, "w") as archive:
        archive.writestr("x.npy", data)
        archive.writestr("y.npy", npy(npy_header(), bytes(16)))
    other = path.with_suffix(".npy")
    other.write_bytes(data)
    schema = Schema("regression", (1,), 1)
    for read in (
        lambda: load_dataset(DataConfig(path=path)),
        lambda: read_inputs(other, schema),
    ):
        with pytest.raises(DataError) as caught:
            read()
        assert message in str(caught.value)
        assert len(str(caught.value).splitlines()) == 1
        assert len(str(caught.value)) < 4000 + len(str(path))


class Exploit:
    """Creates a directory when unpickled."""

    def __init__(self, target: Path) -> None:
        self.target = target

    def __reduce__(self) -> tuple[Any, ...]:
        return os.mkdir, (str(self.target),)


def test_pickled_array_is_not_unpickled(path: Path, tmp_path: Path) -> None:
    exploit = np.array([Exploit(tmp_path / "owned")] * 20)
    np.savez(path, x=exploit, y=Y)
    np.save(tmp_path / "x.npy", exploit)
    with pytest.raises(DataError, match="array 'x' contains objects, expected numbers"):
        load_dataset(DataConfig(path=path))
    with pytest.raises(DataError, match="contains objects, expected numbers"):
        read_inputs(tmp_path / "x.npy", Schema("regression", (1,), 1))
    assert not (tmp_path / "owned").exists()
    np.load(tmp_path / "x.npy", allow_pickle=True)
    assert (tmp_path / "owned").exists(), "the exploit is real"


def test_declared_size_is_checked_before_allocation(path: Path) -> None:
    header = npy(npy_header("'|u1'", f"({1 << 40},)"))
    for method, words in (
        (zipfile.ZIP_STORED, "array 'x' is truncated: expected 1,099,511,"),
        (zipfile.ZIP_DEFLATED, r"array 'x' exceeds the decompression limit \(\d+ to 1,099,511,"),
    ):
        with zipfile.ZipFile(path, "w", method) as archive:
            archive.writestr("x.npy", header)
            archive.writestr("y.npy", npy(npy_header(), bytes(16)))
            archive.getinfo("x.npy").file_size = len(header) + (1 << 40)
        with pytest.raises(DataError, match=words):
            load_dataset(DataConfig(path=path))


def test_compression_ratio_is_limited(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(decompression, "MIN_SIZE_LIMIT", 1 << 20)
    np.savez_compressed(
        path, x=np.zeros((1 << 18, 1), np.uint8), y=np.arange(1 << 18, dtype=np.uint8) % 2
    )
    assert len(load_dataset(DataConfig(path=path)).train.features()) > 1 << 17
    np.savez_compressed(path, x=np.zeros((1 << 21, 1), np.uint8), y=np.zeros(1 << 21, np.uint8))
    with pytest.raises(DataError, match=r"'x' exceeds .* numpy\.savez"):
        load_dataset(DataConfig(path=path))


@pytest.mark.parametrize("method", [zipfile.ZIP_BZIP2, zipfile.ZIP_LZMA])
def test_unsupported_compression_is_rejected(path: Path, method: int) -> None:
    with zipfile.ZipFile(path, "w", method) as archive:
        archive.writestr("x.npy", npy(npy_header(), bytes(16)))
        archive.writestr("y.npy", npy(npy_header(), bytes(16)))
    with pytest.raises(DataError, match="unsupported compression method"):
        load_dataset(DataConfig(path=path))


@pytest.mark.parametrize(
    "save", [pytest.param(np.savez, marks=pytest.mark.long), np.savez_compressed]
)
def test_random_corruption_raises_only_data_error(
    path: Path, save: Any, rng: np.random.Generator
) -> None:
    save(path, x=X, y=Y)
    original = path.read_bytes()
    for _ in range(500):
        data = bytearray(original)
        for offset in rng.integers(len(data), size=rng.integers(1, 4)):
            data[offset] = rng.integers(256)
        path.write_bytes(data[: rng.integers(len(data))] if rng.random() < 0.2 else data)
        with contextlib.suppress(DataError):
            load_dataset(DataConfig(path=path))


def test_existing_file_is_not_overwritten(path: Path) -> None:
    path.write_text("precious")
    with pytest.raises(UserError, match=rf"{path} already exists"):
        write_arrays((X, Y), path)
    assert path.read_text() == "precious"


def test_a_file_that_appears_during_a_long_stream_is_kept(path: Path) -> None:
    def batches() -> Iterator[object]:
        yield X, Y
        path.write_text("precious")

    with pytest.raises(NotReady, match="File exists"):
        write_minibatches(batches(), path)
    assert path.read_text() == "precious"


def test_held_out_split_with_another_shape_is_rejected(path: Path) -> None:
    arrays = {"x": np.ones((20, 2, 6)), "y": Y, "x_test": np.ones((5, 3, 4)), "y_test": Y[:5]}
    assert load_error(path, arrays).endswith(
        f"example or target shape differs from {path}: array 'x'"
    )
    assert load(path, {**arrays, "x_test": np.ones((5, 12))}).shape == (2, 6)


@pytest.mark.parametrize("alone", ["y_test", "y_validation"])
def test_labels_without_features_are_rejected(path: Path, alone: str) -> None:
    text = load_error(path, {"x": X, "y": Y, alone: Y[:5]})
    assert f"no array {alone.replace('y', 'x', 1)!r} (found: x, y, {alone})" in text


def test_a_large_array_outlives_its_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("nodes.builtin.data.readers.decompression.MAX_READ_BYTES", 1000)
    x = np.arange(5000.0).reshape(50, 100)
    np.save(tmp_path / "x.npy", x)
    np.savez(tmp_path / "x.npz", x=x)
    arrays = read_npy(tmp_path / "x.npy"), read_npz(tmp_path / "x.npz", ["x"])["x"]
    np.save(tmp_path / "x.npy", -x)
    np.savez(tmp_path / "x.npz", x=-x)
    assert all(np.array_equal(array, x) for array in arrays)
