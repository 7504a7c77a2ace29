"""CSV, JSON Lines and Parquet files with the same rows give the same dataset."""

import gzip
import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from nodes.builtin.data import DataConfig, Dataset, load_dataset
from nodes.builtin.data.readers.tabular.formats.parquet import ParquetFile
from nodes.builtin.data.readers.tabular.parts import ReadOptions
from nodes.errors import DataError
from tests.harness.tables import read_inputs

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
        first = load(one, **keys)
        second = load(other, **keys)
        assert first.schema == second.schema
        assert first.fingerprint() == second.fingerprint()
    schema = load(one).schema
    x, y = read_inputs(other, schema, labeled=True)
    np.testing.assert_array_equal(read_inputs(one, schema)[0], x)
    assert y.tolist() == [0, 1] * 20


def test_json_lines_matches_csv(tmp_path: Path) -> None:
    table = write_csv(tmp_path / "rows.csv", ROWS)
    lines = write_lines(tmp_path / "rows.jsonl", ROWS)
    assert_equal_data(table, lines)
    compressed = tmp_path / "rows.jsonl.gz"
    compressed.write_bytes(gzip.compress(lines.read_bytes()))
    assert load(compressed).fingerprint() == load(table).fingerprint()
    assert len(load(lines, test_path=table).test.features()) == 40


def test_json_null_and_absent_keys_are_missing_values(tmp_path: Path) -> None:
    short = [ROWS[0], {**ROWS[1], "width": None}, dict(ROWS[2]), *ROWS[3:]]
    del short[2]["count"]
    path = write_lines(tmp_path / "rows.jsonl", short)
    assert "line 2: missing value in column 'width'" in load_error(path, missing="error")
    assert len(load(path, missing="drop", test=0.0).train.features()) == 38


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


def test_parquet_decompression_is_limited(arrow: Any, tmp_path: Path) -> None:
    repeated = {"a": ["x" * 100_000] * 700, "y": [0, 1] * 350}
    path = tmp_path / "rows.parquet"
    write_parquet(arrow, path, repeated, compression="zstd", use_dictionary=False)
    assert load_error(path).startswith("exceeds the decompression limit")


@pytest.mark.parametrize("shape", ["string", "binary", "struct", "list", "map", "numbers"])
def test_parquet_bomb_is_rejected_before_it_is_expanded(
    arrow: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, shape: str
) -> None:
    def read(count: int) -> None:
        value = b"x" * 1000 if shape == "binary" else "x" * 1000
        strings = arrow.DictionaryArray.from_arrays(np.zeros(count, np.int32), [value])
        column = {
            "struct": arrow.StructArray.from_arrays([strings], ["field"]),
            "list": arrow.ListArray.from_arrays([0, count], strings),
            "map": arrow.MapArray.from_arrays([0, count], np.arange(count), strings),
            "numbers": arrow.ListArray.from_arrays([0, 250 * count], np.zeros(250 * count, bool)),
        }.get(shape, strings)
        write_parquet(arrow, tmp_path / "rows.parquet", {"a": column}, store_schema=False)
        list(ParquetFile(tmp_path / "rows.parquet", ReadOptions()).scan([], pytest.fail, []))

    module = "nodes.builtin.data.readers.tabular"
    monkeypatch.setattr(f"{module}.formats.parquet.max_decompressed_size", lambda size: 4 << 20)
    read(1000)
    monkeypatch.setattr(f"{module}.database.stream", lambda *_: pytest.fail("it was expanded"))
    with pytest.raises(DataError, match="exceeds the decompression limit"):
        read(5000)
