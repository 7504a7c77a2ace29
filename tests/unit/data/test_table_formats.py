"""The same rows as CSV, JSON lines and Parquet are the same data."""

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
from nodes.data.tables.table import EMPTY, StringColumn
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


def write_parquet(arrow: Any, path: Path, columns: Any, **how: Any) -> Path:
    import pyarrow.parquet

    table = columns if isinstance(columns, arrow.Table) else arrow.table(columns)
    pyarrow.parquet.write_table(table, path, **how)
    return path


def load(path: Path, **keys: object) -> Dataset:
    return load_dataset(DataConfig.model_validate({"path": path, **keys}))


def fault(path: Path, **keys: object) -> str:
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


def test_json_lines_are_what_csv_is(tmp_path: Path) -> None:
    table = write_csv(tmp_path / "rows.csv", ROWS)
    lines = write_lines(tmp_path / "rows.jsonl", ROWS)
    assert_equal_data(table, lines)
    packed = tmp_path / "rows.jsonl.gz"
    packed.write_bytes(gzip.compress(lines.read_bytes()))
    assert load(packed).fingerprint() == load(table).fingerprint()
    assert len(load(lines, test_path=table).test_x) == 40


def test_a_missing_value_is_an_empty_cell(tmp_path: Path) -> None:
    short = [dict(ROWS[0]), {**ROWS[1], "width": None}, *ROWS[2:]]
    del short[0]["count"]
    path = write_lines(tmp_path / "rows.jsonl", short)
    assert "line 2: column 'width' is empty" in fault(path)
    assert len(load(path, missing="drop", test=0.0).train_x) == 38


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("", "holds no rows"),
        ('{"a": 1', "line 1: is no JSON object: each line must be one"),
        ('[{"a": 1}]', "line 1: is no JSON object: each line must be one"),
        ("[" * 100_000, "line 1: is no JSON object: each line must be one"),
        ('\n{"a": [1, 2], "b": 1}', "line 2: column 'a' holds a list, neither a number nor a text"),
        ('{"a": {"c": 1}, "b": 1}', "line 1: column 'a' holds an object, neither"),
        (
            '{"a": 1e999, "b": 1}\n{"a": 1, "b": 2}',
            "line 1: column 'a' is inf, not a finite float32",
        ),
    ],
)
def test_each_fault_of_json_lines_is_one_line(tmp_path: Path, text: str, says: str) -> None:
    path = tmp_path / "rows.jsonl"
    path.write_text(text)
    assert fault(path).startswith(says)


def test_a_missing_package_is_named_with_its_extra(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("pyarrow", "pyarrow.parquet"):
        monkeypatch.setitem(sys.modules, name, None)
    with pytest.raises(NotReady) as caught:
        load(tmp_path / "rows.parquet")
    assert str(caught.value) == (
        'pyarrow reads Parquet files, and is not installed: pip install "paramserver[parquet]"'
    )


def test_parquet_is_what_csv_is(arrow: Any, tmp_path: Path) -> None:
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


def test_the_index_that_pandas_keeps_is_no_column(arrow: Any, tmp_path: Path) -> None:
    table = arrow.table(
        {"a": [0.5, 1.5] * 9, "y": ["p", "q"] * 9, "__index_level_0__": list(range(18))}
    )
    notes = {"pandas": json.dumps({"index_columns": ["__index_level_0__"]})}
    path = write_parquet(arrow, tmp_path / "rows.pq", table.replace_schema_metadata(notes))
    data = load(path)
    assert (data.features, data.class_names) == (1, ("p", "q"))


def test_each_fault_of_parquet_is_one_line(arrow: Any, tmp_path: Path) -> None:
    import pyarrow.parquet

    path = tmp_path / "rows.parquet"
    assert fault(path) == "no such file"
    for content in (b"", b"PAR1 and no more", b"PAR1" + bytes(99) + b"PAR1"):
        path.write_bytes(content)
        assert fault(path).startswith("cannot be read: ")
    label = ["p", "q"] * 9
    write_parquet(arrow, path, {"a": [[1.0, 2.0]] * 18, "y": label})
    assert fault(path).endswith("neither a number nor a text: leave it out with --set data.drop=a")
    write_parquet(arrow, path, {"a": [[1.0]] * 18, "b": [0] * 18, "c": [[1]] * 18, "y": label})
    assert fault(path).endswith("leave them out with --set data.drop=a,c")
    write_parquet(arrow, path, {"a": [None, *range(17)], "y": label})
    assert "row 0: column 'a' is empty" in fault(path)
    write_parquet(arrow, path, {"a": [datetime.date(2024, 1, 5)] * 18, "y": label})
    assert "column 'a' holds dates, such as '2024-01-05'" in fault(path)
    zeros = np.zeros(5_000_000, np.int8)
    write_parquet(arrow, path, {"a": zeros, "y": zeros})
    assert fault(path).startswith("would grow from ")
    repeated = arrow.table({"a": ["x" * 100_000] * 700, "y": [0, 1] * 350})
    pyarrow.parquet.write_table(repeated, path, compression="zstd", use_dictionary=False)
    assert fault(path).startswith("would grow from ")


@pytest.mark.parametrize("encoding", ["DELTA_LENGTH_BYTE_ARRAY", "DELTA_BYTE_ARRAY"])
def test_texts_that_were_written_as_differences_are_read_and_bounded(
    arrow: Any, tmp_path: Path, encoding: str
) -> None:
    how = {"use_dictionary": False, "column_encoding": {"a": encoding}, "compression": "zstd"}
    path = write_parquet(arrow, tmp_path / "rows.parquet", {"a": ["x", "y", None] * 700}, **how)
    found = ParquetFile(path).read(["a"]).columns["a"]
    assert isinstance(found, StringColumn)
    assert found.codes[:4].tolist() == [0, 1, EMPTY, 0]
    write_parquet(arrow, path, {"a": ["x" * 50_000] * 3000}, **how)
    with pytest.raises(DataError, match="would grow from"):
        ParquetFile(path).read(["a"])


def test_a_long_text_of_many_rows_is_in_memory_once(arrow: Any, tmp_path: Path) -> None:
    places = arrow.array([0, 1, None] * 1_000, arrow.int32())
    column = arrow.DictionaryArray.from_arrays(places, ["x" * 100_000, "y" * 100_000])
    path = write_parquet(arrow, tmp_path / "rows.parquet", {"a": column})
    tracemalloc.start()
    try:
        found = ParquetFile(path).read(["a"]).columns["a"]
        assert tracemalloc.get_traced_memory()[1] < 8 << 20
    finally:
        tracemalloc.stop()
    assert isinstance(found, StringColumn)
    assert (found.codes[:4].tolist(), len(found.strings)) == ([0, 1, EMPTY, 0], 2)
