"""Reading prediction and evaluation inputs in each supported format."""

import gzip
import struct
from pathlib import Path

import numpy as np
import pytest

from nodes.builtin.data import Schema
from nodes.errors import DataError
from tests.harness.tables import read_inputs

SCHEMA = Schema("classification", (2, 2), 3, ("red", "green", "blue"))
NUMBERED = Schema("classification", (2, 2), 3, ("7", "8", "10"))
REGRESSION = Schema("regression", (2, 2), 1)
X = np.arange(12.0).reshape(3, 4)
LAST: dict[str, object] = {}


def lines(*rows: object) -> str:
    return "".join(f"{row}\n" for row in rows)


@pytest.mark.parametrize(
    ("text", "columns"),
    [
        (lines("0,1,2,3", "4,5,6,7", "8,9,10,11"), LAST),
        (lines("0,1,2,3,?", "4,5,6,7,?", "8,9,10,11,?"), LAST),
        (lines("?,0,1,2,3", "?,4,5,6,7", "?,8,9,10,11"), {"label": 0}),
        (
            lines("a,b,k,c,d", "0,1,?,2,3", "4,5,?,6,7", "8,9,?,10,11"),
            {"label": "k"},
        ),
        (
            lines("a,b,c,d", "0,1,2,3", "4,5,6,7", "8,9,10,11"),
            {"label": "k"},
        ),
        (
            lines("1,2,3,4", "0,1,2,3", "4,5,6,7", "8,9,10,11"),
            {"header": True},
        ),
    ],
)
def test_csv_label_column_is_optional(
    tmp_path: Path, text: str, columns: dict[str, object]
) -> None:
    path = tmp_path / "rows.csv"
    path.write_text(text)
    np.testing.assert_array_equal(read_inputs(path, SCHEMA, **columns)[0], X)


def test_arrays_are_flattened(tmp_path: Path) -> None:
    np.save(tmp_path / "x.npy", X.reshape(3, 2, 2))
    np.savez(tmp_path / "x.npz", x=X.astype(np.uint8))
    for name in ("x.npy", "x.npz"):
        np.testing.assert_array_equal(read_inputs(tmp_path / name, SCHEMA)[0], X)


@pytest.mark.parametrize(
    ("schema", "labels"),
    [
        (SCHEMA, ["blue", " red ", "green"]),
        (SCHEMA, [2, 0, 1]),
        (NUMBERED, [10, 7.0, 8]),
        (Schema("classification", (4,), 3), [2, 0, 1]),
    ],
)
def test_label_is_a_class_name_or_index(
    tmp_path: Path, schema: Schema, labels: list[object]
) -> None:
    path = tmp_path / "rows.csv"
    text = zip(X.tolist(), labels, strict=True)
    path.write_text(lines(*(",".join(map(str, [*row, label])) for row, label in text)))
    rows = read_inputs(path, schema, labeled=True)
    assert (rows[1].tolist(), rows[1].dtype) == ([2, 0, 1], np.int32)
    if not isinstance(labels[0], str):
        np.savez(tmp_path / "rows.npz", x=X, y=np.array(labels))
        again = read_inputs(tmp_path / "rows.npz", schema, labeled=True)
        assert again[1].tolist() == [2, 0, 1]


def test_idx_labels_are_found_by_file_name(tmp_path: Path) -> None:
    images = struct.pack(">HBB3I", 0, 8, 3, 3, 2, 2) + X.astype(np.uint8).tobytes()
    path = tmp_path / "t10k-images-idx3-ubyte.gz"
    path.write_bytes(gzip.compress(images))
    labels = struct.pack(">HBBI", 0, 8, 1, 3) + bytes([10, 7, 8])
    (tmp_path / "t10k-labels-idx1-ubyte").write_bytes(labels)
    for source in (path, tmp_path):
        rows = read_inputs(source, NUMBERED, labeled=True)
        np.testing.assert_array_equal(rows[0], X)
        assert rows[1].tolist() == [2, 0, 1]
        np.testing.assert_array_equal(read_inputs(source, NUMBERED)[0], X)


def test_regression_targets(tmp_path: Path) -> None:
    path = tmp_path / "rows.csv"
    path.write_text(lines("0,1,2,3,0.5", "4,5,6,7,-1"))
    assert read_inputs(path, REGRESSION, labeled=True)[1].tolist() == [[0.5], [-1.0]]
    np.savez(tmp_path / "rows.npz", x=X, y=np.ones((3, 2)))
    with pytest.raises(DataError, match="'y' has 2 targets, but the model has 1"):
        read_inputs(tmp_path / "rows.npz", REGRESSION, labeled=True)
    with pytest.raises(DataError, match="has 1 of the model's 2 targets"):
        read_inputs(path, Schema("regression", (4,), 2), labeled=True)


@pytest.mark.parametrize(
    ("name", "content", "schema", "message"),
    [
        ("r.csv", "1,2,3\n", SCHEMA, "has 3 columns, but the model expects 4"),
        ("r.csv", "1,2,3,4\n", SCHEMA, "has no label column"),
        (
            "r.csv",
            "1,2,3,4,red\n1,2,3,4,pink\n",
            SCHEMA,
            "line 2: column '4' has the label 'pink', which is not one of the 3",
        ),
        (
            "r.csv",
            "1,2,3,4,0\n",
            NUMBERED,
            "label '0', which is not one of the 3 classes (7, 8, 10)",
        ),
        ("r.csv", "1,nan,3,4,red\n", SCHEMA, "line 1: column '1' is missing"),
        ("r.npy", X, SCHEMA, "has no labels"),
        ("r.npz", {"x": X}, SCHEMA, "no array 'y' ("),
        ("r.npz", {"y": X}, SCHEMA, "no array 'x' ("),
        ("r.npz", {"x": X[:, :3], "y": [0, 1, 2]}, SCHEMA, "'x' has 3 features per row"),
        ("r.npz", {"x": X, "y": [0, 1]}, SCHEMA, "'y' has shape [2], but the features have 3 rows"),
        ("r.npz", {"x": X, "y": [0, 1, 3]}, SCHEMA, "'y', row 2: label 3 is not one of the 3"),
        ("r.npz", {"x": X, "y": [0, 1, 1.5]}, SCHEMA, "'y', row 2: label 1.5 is not an integer"),
        ("r.npz", "PK", SCHEMA, "corrupt, or not an .npz file"),
        ("r.idx", "1 2 3 4\n" * 9, SCHEMA, "not an IDX file"),
    ],
)
def test_error_messages(
    tmp_path: Path, name: str, content: object, schema: Schema, message: str
) -> None:
    path = tmp_path / name
    if isinstance(content, dict):
        np.savez(path, **content)
    elif isinstance(content, np.ndarray):
        np.save(path, content)
    else:
        path.write_text(str(content))
    with pytest.raises(DataError) as caught:
        read_inputs(path, schema, labeled=True)
    assert str(caught.value).startswith(str(path))
    assert message in str(caught.value)
    assert len(str(caught.value).splitlines()) == 1


@pytest.mark.parametrize("name", ["no.csv", "no.npz", "no.npy", "no", "."])
def test_missing_file_error(tmp_path: Path, name: str) -> None:
    with pytest.raises(DataError, match="no such file|no IDX image file"):
        read_inputs(tmp_path / name, SCHEMA)[0]


def test_corrupt_npy_error(tmp_path: Path) -> None:
    path = tmp_path / "x.npy"
    np.save(path, X)
    original = path.read_bytes()
    for data, message in (
        (original[:-8], "does not match the header"),
        (b"nonsense", "invalid .npy header"),
        (b"", "invalid .npy header"),
    ):
        path.write_bytes(data)
        with pytest.raises(DataError) as caught:
            read_inputs(path, SCHEMA)[0]
        assert message in str(caught.value)
