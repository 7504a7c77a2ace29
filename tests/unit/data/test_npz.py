import contextlib
import os
import struct
import zipfile
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from nodes.data import DataConfig, Dataset, Schema, load_dataset
from nodes.data.readers import decompression
from nodes.data.readers.arrays import write_arrays
from nodes.data.readers.rows import read_features
from nodes.errors import DataError
from paramserver.errors import UserError

X = np.arange(60, dtype=np.float64).reshape(20, 3)
Y = np.arange(20) % 4


def load(path: Path, arrays: dict[str, Any], **keys: object) -> Dataset:
    np.savez(path, **arrays)
    return load_dataset(DataConfig.model_validate({"path": path, **keys}))


def fault(path: Path, arrays: dict[str, Any], **keys: object) -> str:
    with pytest.raises(DataError) as caught:
        load(path, arrays, **keys)
    assert len(str(caught.value).splitlines()) == 1
    return str(caught.value)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "mine.npz"


def test_rows_are_split_by_class(path: Path) -> None:
    data = load(path, {"x": X, "y": Y}, standardize=False)
    assert (len(data.train_x), len(data.test_x), data.outputs) == (16, 4, 4)
    np.testing.assert_array_equal(data.train_x[:, 0] // 3 % 4, data.train_y)


def test_images_are_made_flat_and_stay_pixels(path: Path) -> None:
    pixels = np.arange(20 * 4, dtype=np.uint8).reshape(20, 2, 2) + np.uint8(99)
    data = load(path, {"x": pixels, "y": Y, "x_test": pixels[:5], "y_test": Y[:5]})
    assert (data.shape, data.features, len(data.test_x)) == ((2, 2), 4, 5)
    assert data.train_x.dtype == np.uint8
    x, y = data.buffers(2)
    data.batch(np.array([3, 1]), x, y)
    np.testing.assert_allclose(x, pixels.reshape(20, 4)[[3, 1]] / np.float32(255), rtol=1e-6)
    assert y.tolist() == [3, 1]


def test_column_order_and_byte_order_are_read(path: Path) -> None:
    first = load(path, {"x": np.asfortranarray(X), "y": Y.astype(">i4")}, test=0.0)
    second = load(path, {"x": X, "y": Y}, test=0.0)
    np.testing.assert_array_equal(first.train_x, second.train_x)
    assert first.fingerprint() == second.fingerprint()


def test_a_regression_may_have_several_targets(path: Path) -> None:
    data = load(path, {"x": X, "y": X[:, :2]}, task="regression")
    assert data.outputs == 2
    assert data.train_y.dtype == np.float32


def test_test_rows_from_another_file(path: Path, tmp_path: Path) -> None:
    other = tmp_path / "other.npz"
    np.savez(other, x=X[:3], y=Y[:3])
    assert len(load(path, {"x": X, "y": Y}, test_path=other).test_x) == 3
    np.savez(other, x=X[:3, :2], y=Y[:3])
    assert "another shape" in fault(path, {"x": X, "y": Y}, test_path=other)


def test_validation_rows_may_be_in_the_file(path: Path) -> None:
    arrays = {"x": X, "y": Y, "x_validation": X[:5], "y_validation": Y[:5]}
    data = load(path, arrays, test=0.5)
    assert (len(data.train_x), len(data.validation_x), len(data.test_x)) == (12, 5, 8)
    np.testing.assert_array_equal(data.validation_y, Y[:5])
    del arrays["y_validation"]
    assert "no array 'y_validation' in it" in fault(path, arrays)


def broken(array: np.ndarray, value: float) -> np.ndarray:
    changed = array.astype(np.float64)
    changed[7] = value
    return changed


@pytest.mark.parametrize(
    ("arrays", "keys", "word"),
    [
        ({"x": X}, {}, "no array 'y' in it"),
        ({"x": X, "y": Y, "x_test": X}, {}, "no array 'y_test' in it"),
        ({"x": X, "y": Y[:5]}, {}, "'y' is [5], but there are 20 rows"),
        ({"x": X[:0], "y": Y[:0]}, {}, "holds no rows"),
        ({"x": np.float64(3), "y": Y}, {}, "holds no rows"),
        (
            {"x": broken(X, np.nan), "y": Y},
            {},
            "array 'x', row 7, column 0: nan is not",
        ),
        (
            {"x": broken(X, 1e40), "y": Y},
            {},
            "array 'x', row 7, column 0: 1e+40 is not",
        ),
        ({"x": X, "y": broken(Y, np.inf)}, {}, "array 'y', row 7: inf is not a finite float32"),
        ({"x": X, "y": broken(Y, 0.5)}, {}, "array 'y', row 7: 0.5 is no class"),
        ({"x": X, "y": broken(Y, np.nan)}, {}, "array 'y', row 7: the label is missing"),
        ({"x": X, "y": broken(Y, -1)}, {"classes": 4}, "row 7: label -1 is none of the 4 classes"),
        ({"x": X, "y": Y}, {"classes": 3}, "row 3: label 3 is none of the 3 classes (0, 1, 2)"),
        ({"x": X, "y": X}, {}, "array 'y' is [20, 3], not [rows]"),
        ({"x": X, "y": Y * 0}, {}, "array 'y' is 0 in every row"),
        ({"x": X, "y": np.arange(20).astype("M8[D]")}, {}, "array 'y' holds dates"),
        ({"x": X.astype(str), "y": Y}, {}, "array 'x' holds text, not numbers"),
        ({"x": np.array([{}] * 20), "y": Y}, {}, "array 'x' holds objects, not numbers"),
    ],
)
def test_each_fault_is_one_line(
    path: Path, arrays: dict[str, Any], keys: dict[str, object], word: str
) -> None:
    message = fault(path, arrays, **keys)
    assert message.startswith(f"{path}: ")
    assert word in message


def test_a_damaged_file_is_named(path: Path, tmp_path: Path) -> None:
    np.savez(path, x=X, y=Y)
    whole = path.read_bytes()
    for data in (b"", b"not a zip", whole[: len(whole) // 2]):
        path.write_bytes(data)
        with pytest.raises(DataError, match="not a whole"):
            load_dataset(DataConfig(path=path))
    path.write_bytes(whole.replace(X[3].tobytes(), X[4].tobytes()))
    with pytest.raises(DataError, match="not a whole"):
        load_dataset(DataConfig(path=path))
    with pytest.raises(DataError, match="no such file"):
        load_dataset(DataConfig(path=tmp_path / "none.npz"))


def npy(header: str, data: bytes = b"", version: int = 1) -> bytes:
    length = struct.pack("<H" if version == 1 else "<I", len(header))
    return b"\x93NUMPY" + bytes((version, 0)) + length + header.encode("latin-1") + data


def plain(descr: str = "'<f8'", shape: str = "(2,)", order: str = "False") -> str:
    return f"{{'descr': {descr}, 'fortran_order': {order}, 'shape': {shape}, }}\n"


HOSTILE = [
    (b"", "not a valid .npy header"),
    (b"nonsense", "not a valid .npy header"),
    (b"\x93NUMPY\x01\x00\xff\xff{", "not a valid .npy header"),
    (npy(plain(), version=9), "not a valid .npy header"),
    (npy(""), "not a valid .npy header"),
    (npy("{}"), "not a valid .npy header"),
    (npy("3"), "not a valid .npy header"),
    (npy("(" * 3000), "not a valid .npy header"),
    (npy("-" * 3000 + "1"), "not a valid .npy header"),
    (npy(plain() + " " * 60_000), "not a valid .npy header"),
    (npy(plain() + "import os"), "not a valid .npy header"),
    (
        npy("{1: 2, 'descr': '<f8', 'fortran_order': False, 'shape': (2,)}"),
        "not a valid .npy header",
    ),
    (npy("{'descr': '<f8', 'shape': (2,)}", bytes(16)), "not a valid .npy header"),
    (npy(plain(order="1"), bytes(16)), "not a valid .npy header"),
    (npy(plain(shape="(-2, -1)"), bytes(16)), "not a valid .npy header"),
    (npy(plain(shape="(2.0,)"), bytes(16)), "not a valid .npy header"),
    (npy(plain(shape="[2]"), bytes(16)), "not a valid .npy header"),
    (npy(plain(shape="(True, 2)"), bytes(16)), "not a valid .npy header"),
    (npy(plain("[('a', '<f8')]"), bytes(16)), "holds records, not numbers"),
    (npy(plain("('<f8', (2,))"), bytes(16)), "holds records, not numbers"),
    (npy(plain("None"), bytes(16)), "not a valid .npy header"),
    (npy(plain("'|O'"), bytes(16)), "holds objects, not numbers"),
    (npy(plain("'|V8'"), bytes(16)), "holds records, not numbers"),
    (npy(plain("'<M8[s]'"), bytes(16)), "holds dates, not numbers"),
    (npy(plain("'<c16'"), bytes(32)), "holds complex numbers, not real ones"),
    (npy(plain("'<f9'"), bytes(18)), "not a valid .npy header"),
    (
        npy(plain(shape=f"({1 << 40},)"), bytes(16)),
        "is [1099511627776] of float64, but not so long",
    ),
    (npy(plain(shape=f"({1 << 32}, {1 << 32})"), bytes(16)), "of float64, but not so long"),
    (npy(plain(shape=f"({'9' * 300},)"), bytes(16)), "of float64, but not so long"),
    (npy(plain(shape=f"({'9' * 3000},)"), bytes(16)), "not a valid .npy header"),
    (npy(plain(shape="(3,)"), bytes(16)), "is [3] of float64, but not so long"),
    (npy(plain(shape="(1,)"), bytes(16)), "is [1] of float64, but not so long"),
    (
        npy(plain(shape=f"({'1, ' * 65}2)"), bytes(16)),
        "cannot be read: maximum supported dimension",
    ),
    (npy(plain(shape="(0, 5)")), "holds no rows"),
]


@pytest.mark.parametrize(("data", "word"), HOSTILE)
def test_a_hostile_header_is_one_short_line(path: Path, data: bytes, word: str) -> None:
    with zipfile.ZipFile(path, "w") as archive:
        archive.writestr("x.npy", data)
        archive.writestr("y.npy", npy(plain(), bytes(16)))
    other = path.with_suffix(".npy")
    other.write_bytes(data)
    schema = Schema("regression", (1,), 1)
    for read in (
        lambda: load_dataset(DataConfig(path=path)),
        lambda: read_features(other, schema, DataConfig(source="digits")),
    ):
        with pytest.raises(DataError) as caught:
            read()
        assert word in str(caught.value)
        assert len(str(caught.value).splitlines()) == 1
        assert len(str(caught.value)) < 4000 + len(str(path))


class Exploit:
    """Makes a file when it is unpickled."""

    def __init__(self, target: Path) -> None:
        self.target = target

    def __reduce__(self) -> tuple[Any, ...]:
        return os.mkdir, (str(self.target),)


def test_a_pickled_array_runs_no_code(path: Path, tmp_path: Path) -> None:
    exploit = np.array([Exploit(tmp_path / "owned")] * 20)
    np.savez(path, x=exploit, y=Y)
    np.save(tmp_path / "x.npy", exploit)
    with pytest.raises(DataError, match="array 'x' holds objects, not numbers"):
        load_dataset(DataConfig(path=path))
    with pytest.raises(DataError, match="holds objects, not numbers"):
        read_features(
            tmp_path / "x.npy", Schema("regression", (1,), 1), DataConfig(source="digits")
        )
    assert not (tmp_path / "owned").exists()
    np.load(tmp_path / "x.npy", allow_pickle=True)
    assert (tmp_path / "owned").exists(), "the exploit is real"


def test_an_array_takes_no_more_memory_than_its_file_can_hold(path: Path) -> None:
    promised = npy(plain("'|u1'", f"({1 << 40},)"))
    for method, words in (
        (zipfile.ZIP_STORED, "array 'x' is truncated: it says 1,099,511,"),
        (zipfile.ZIP_DEFLATED, r"array 'x' would grow from \d+ bytes to 1,099,511,"),
    ):
        with zipfile.ZipFile(path, "w", method) as archive:
            archive.writestr("x.npy", promised)
            archive.writestr("y.npy", npy(plain(), bytes(16)))
            archive.getinfo("x.npy").file_size = len(promised) + (1 << 40)
        with pytest.raises(DataError, match=words):
            load_dataset(DataConfig(path=path))


def test_a_packed_array_may_shrink_as_real_data_do(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(decompression, "ALWAYS", 1 << 20)
    np.savez_compressed(
        path, x=np.zeros((1 << 18, 1), np.uint8), y=np.arange(1 << 18, dtype=np.uint8) % 2
    )
    assert len(load_dataset(DataConfig(path=path)).train_x) > 1 << 17
    np.savez_compressed(path, x=np.zeros((1 << 21, 1), np.uint8), y=np.zeros(1 << 21, np.uint8))
    with pytest.raises(DataError, match=r"array 'x' would grow .*: save it with numpy\.savez"):
        load_dataset(DataConfig(path=path))


@pytest.mark.parametrize("method", [zipfile.ZIP_BZIP2, zipfile.ZIP_LZMA])
def test_other_ways_of_packing_are_refused(path: Path, method: int) -> None:
    with zipfile.ZipFile(path, "w", method) as archive:
        archive.writestr("x.npy", npy(plain(), bytes(16)))
        archive.writestr("y.npy", npy(plain(), bytes(16)))
    with pytest.raises(DataError, match="in a way that numpy never does"):
        load_dataset(DataConfig(path=path))


@pytest.mark.parametrize("save", [np.savez, np.savez_compressed])
def test_damage_anywhere_is_a_data_error(path: Path, save: Any, rng: np.random.Generator) -> None:
    save(path, x=X, y=Y)
    whole = path.read_bytes()
    for _ in range(500):
        data = bytearray(whole)
        for place in rng.integers(len(data), size=rng.integers(1, 4)):
            data[place] = rng.integers(256)
        path.write_bytes(data[: rng.integers(len(data))] if rng.random() < 0.2 else data)
        with contextlib.suppress(DataError):
            load_dataset(DataConfig(path=path))


def test_a_file_that_is_there_is_not_written_over(path: Path) -> None:
    path.write_text("precious")
    with pytest.raises(UserError, match=rf"{path} is there already: give the run another folder"):
        write_arrays((X, Y), path)
    assert path.read_text() == "precious"


def test_rows_of_as_many_numbers_in_another_shape_are_refused(path: Path) -> None:
    arrays = {"x": np.ones((20, 2, 6)), "y": Y, "x_test": np.ones((5, 3, 4)), "y_test": Y[:5]}
    assert fault(path, arrays).endswith(f"its rows have another shape than {path}: array 'x'")
    assert load(path, {**arrays, "x_test": np.ones((5, 12))}).shape == (2, 6)


@pytest.mark.parametrize("alone", ["y_test", "y_validation"])
def test_labels_without_their_features_are_not_matched_to_the_training_rows(
    path: Path, alone: str
) -> None:
    text = fault(path, {"x": X, "y": Y, alone: Y[:5]})
    assert f"no array {alone.replace('y', 'x', 1)!r} in it, but x, y, {alone}" in text
