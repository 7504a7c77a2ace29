"""CSV, JSON Lines and Parquet files with the same rows give the same dataset."""

import datetime
import gzip
import json
import sys
import tracemalloc
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from nodes.data import DataConfig, Dataset, load_dataset
from nodes.data.readers.parquet import ParquetFile
from nodes.data.readers.rows import read_features, read_labeled
from nodes.data.tables.table import MISSING_CODE, StringColumn
from nodes.errors import DataError
from paramserver.errors import NotReady

ROWS = [
    {
        "width": number % 7 * 0.5,
        "count": number % 5,
        "colour": ("red", "blue", "übel")[number % 3],
        "round": number % 2 == 0,
        "code": 2**60 + number % 3,
        "kind": ("a", "b")[number % 2],
    }
    for number in range(40)
]


@pytest.fixture
def arrow() -> Any:
    return pytest.importorskip("pyarrow", reason="pyarrow is not installed")


def write_csv(path: Path, rows: list[dict[str, Any]]) -> Path:
    lines = [",".join(rows[0]), *(",".join(str(one) for one in row.values()) for row in rows)]
    path.write_text("\n".join(lines))
    return path


def write_lines(path: Path, rows: list[dict[str, Any]]) -> Path:
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return path


def write_parquet(arrow: Any, path: Path, columns: Any, **options: Any) -> Path:
    import pyarrow.parquet

    table = columns if isinstance(columns, arrow.Table) else arrow.table(columns)
    pyarrow.parquet.write_table(table, path, **options)
    return path


def load(path: Path, **keys: object) -> Dataset:
    return load_dataset(DataConfig.model_validate({"path": path, **keys}))


def load_error(path: Path, **keys: object) -> str:
    with pytest.raises(DataError) as caught:
        load(path, **keys)
    assert len(str(caught.value).splitlines()) == 1
    return str(caught.value).removeprefix(f"{path}: ")


def assert_equal_data(one: Path, other: Path) -> None:
    for keys in ({}, {"label": "code"}, {"label": "width", "task": "regression"}):
        first, second = load(one, **keys), load(other, **keys)
        assert first.schema == second.schema
        assert first.fingerprint() == second.fingerprint()
    schema = load(one).schema
    layout = DataConfig(source="digits")
    np.testing.assert_array_equal(
        read_features(one, schema, layout), read_features(other, schema, layout)
    )
    assert read_labeled(other, schema, layout).y.tolist() == [0, 1] * 20


def test_json_lines_matches_csv(tmp_path: Path) -> None:
    table = write_csv(tmp_path / "rows.csv", ROWS)
    lines = write_lines(tmp_path / "rows.jsonl", ROWS)
    assert_equal_data(table, lines)
    compressed = tmp_path / "rows.jsonl.gz"
    compressed.write_bytes(gzip.compress(lines.read_bytes()))
    assert load(compressed).fingerprint() == load(table).fingerprint()
    assert len(load(lines, test_path=table).test_x) == 40


def test_json_null_and_absent_keys_are_missing_values(tmp_path: Path) -> None:
    short = [dict(ROWS[0]), {**ROWS[1], "width": None}, *ROWS[2:]]
    del short[0]["count"]
    path = write_lines(tmp_path / "rows.jsonl", short)
    assert "line 2: missing value in column 'width'" in load_error(path)
    assert len(load(path, missing="drop", test=0.0).train_x) == 38


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "contains no rows"),
        ('{"a": 1', "line 1: not a JSON object: expected one object per line"),
        ('[{"a": 1}]', "line 1: not a JSON object: expected one object per line"),
        ("[" * 100_000, "line 1: not a JSON object: expected one object per line"),
        (
            '\n{"a": [1, 2], "b": 1}',
            "line 2: column 'a' contains a list, expected numbers or strings",
        ),
        ('{"a": {"c": 1}, "b": 1}', "line 1: column 'a' contains an object, expected"),
        (
            '{"a": 1e999, "b": 1}\n{"a": 1, "b": 2}',
            "line 1: column 'a' is inf, not a finite float32",
        ),
    ],
)
def test_json_lines_error_messages(tmp_path: Path, text: str, message: str) -> None:
    path = tmp_path / "rows.jsonl"
    path.write_text(text)
    assert load_error(path).startswith(message)


def test_missing_pyarrow_error_names_the_extra(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("pyarrow", "pyarrow.parquet"):
        monkeypatch.setitem(sys.modules, name, None)
    with pytest.raises(NotReady) as caught:
        load(tmp_path / "rows.parquet")
    assert str(caught.value) == (
        'reading Parquet files requires pyarrow: pip install "paramserver[parquet]"'
    )


def test_parquet_matches_csv(arrow: Any, tmp_path: Path) -> None:
    columns = {name: [row[name] for row in ROWS] for name in ROWS[0]}
    table = write_csv(tmp_path / "rows.csv", ROWS)
    plain = write_parquet(arrow, tmp_path / "rows.parquet", columns)
    assert_equal_data(table, plain)
    others = {
        **columns,
        "width": np.array(columns["width"], np.float16),
        "count": np.array(columns["count"], np.uint8),
        "colour": arrow.array(columns["colour"]).dictionary_encode(),
        "kind": arrow.array(columns["kind"], arrow.large_string()),
    }
    assert_equal_data(table, write_parquet(arrow, tmp_path / "other.parquet", others))


def test_pandas_index_is_ignored(arrow: Any, tmp_path: Path) -> None:
    table = arrow.table(
        {"a": [0.5, 1.5] * 9, "y": ["p", "q"] * 9, "__index_level_0__": list(range(18))}
    )
    metadata = {"pandas": json.dumps({"index_columns": ["__index_level_0__"]})}
    path = write_parquet(arrow, tmp_path / "rows.pq", table.replace_schema_metadata(metadata))
    data = load(path)
    assert (data.features, data.class_names) == (1, ("p", "q"))


def test_parquet_error_messages(arrow: Any, tmp_path: Path) -> None:
    import pyarrow.parquet

    path = tmp_path / "rows.parquet"
    assert load_error(path) == "no such file"
    for content in (b"", b"PAR1 and no more", b"PAR1" + bytes(99) + b"PAR1"):
        path.write_bytes(content)
        assert load_error(path).startswith("cannot be read: ")
    label = ["p", "q"] * 9
    write_parquet(arrow, path, {"a": [[1.0, 2.0]] * 18, "y": label})
    assert load_error(path).endswith("expected numbers or strings: drop it with --set data.drop=a")
    write_parquet(arrow, path, {"a": [[1.0]] * 18, "b": [0] * 18, "c": [[1]] * 18, "y": label})
    assert load_error(path).endswith("drop them with --set data.drop=a,c")
    write_parquet(arrow, path, {"a": [None, *range(17)], "y": label})
    assert "row 0: missing value in column 'a'" in load_error(path)
    write_parquet(arrow, path, {"a": [datetime.date(2024, 1, 5)] * 18, "y": label})
    assert "column 'a' contains dates, such as '2024-01-05'" in load_error(path)
    zeros = np.zeros(5_000_000, np.int8)
    write_parquet(arrow, path, {"a": zeros, "y": zeros})
    assert load_error(path).startswith("exceeds the decompression limit")
    repeated = arrow.table({"a": ["x" * 100_000] * 700, "y": [0, 1] * 350})
    pyarrow.parquet.write_table(repeated, path, compression="zstd", use_dictionary=False)
    assert load_error(path).startswith("exceeds the decompression limit")


@pytest.mark.parametrize("encoding", ["DELTA_LENGTH_BYTE_ARRAY", "DELTA_BYTE_ARRAY"])
def test_delta_encoded_strings_are_read_with_a_size_limit(
    arrow: Any, tmp_path: Path, encoding: str
) -> None:
    options = {"use_dictionary": False, "column_encoding": {"a": encoding}, "compression": "zstd"}
    path = write_parquet(arrow, tmp_path / "rows.parquet", {"a": ["x", "y", None] * 700}, **options)
    found = ParquetFile(path).read(["a"]).columns["a"]
    assert isinstance(found, StringColumn)
    assert found.codes[:4].tolist() == [0, 1, MISSING_CODE, 0]
    write_parquet(arrow, path, {"a": ["x" * 50_000] * 3000}, **options)
    with pytest.raises(DataError, match="exceeds the decompression limit"):
        ParquetFile(path).read(["a"])


def test_dictionary_strings_are_not_duplicated_in_memory(arrow: Any, tmp_path: Path) -> None:
    indices = arrow.array([0, 1, None] * 1_000, arrow.int32())
    column = arrow.DictionaryArray.from_arrays(indices, ["x" * 100_000, "y" * 100_000])
    path = write_parquet(arrow, tmp_path / "rows.parquet", {"a": column})
    tracemalloc.start()
    try:
        found = ParquetFile(path).read(["a"]).columns["a"]
        assert tracemalloc.get_traced_memory()[1] < 8 << 20
    finally:
        tracemalloc.stop()
    assert isinstance(found, StringColumn)
    assert (found.codes[:4].tolist(), len(found.strings)) == ([0, 1, MISSING_CODE, 0], 2)
