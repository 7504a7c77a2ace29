"""The fields of nested objects are columns, alike in every format."""

import json
from datetime import timedelta
from pathlib import Path

import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from nodes.builtin.data.config import DataConfig
from nodes.builtin.data.readers.tabular.parts import ReadOptions
from nodes.builtin.data.tabular.opening import open_files, open_frame
from nodes.builtin.data.tabular.selection import choose_features
from tests.unit.nodes.builtin.data.readers.tabular.reading import columns

ROWS = [
    {"n": 1, "user": {"age": 30, "geo": {"a/b": "DE", "tags": ["x"]}}, "y": {"ok": True}},
    {"n": 2, "user": None, "y": {"ok": False}},
    {"n": 3, "user": {"age": 41}, "y": {"ok": True}},
]
FLAT = {
    "n": [1, 2, 3],
    "user.age": [30, None, 41],
    "user.geo.a/b": ["DE", None, None],
    "user.geo.tags": [["x"], None, None],
    "y.ok": [True, False, True],
}


@pytest.mark.parametrize("kind", ["jsonl", "parquet", "frame"])
def test_fields_are_columns(tmp_path: Path, kind: str) -> None:
    (tmp_path / "t.jsonl").write_text("\n".join(map(json.dumps, ROWS)))
    pq.write_table(pa.Table.from_pylist(ROWS), tmp_path / "t.parquet")

    def table(sql=None):
        if kind == "frame":
            return open_frame(pd.DataFrame(ROWS), ReadOptions(), sql=sql)
        return open_files(tmp_path / f"t.{kind}", ReadOptions(), sql=sql)

    assert columns(table()) == columns(table("FROM data")) == FLAT
    some = ["y.ok", "user.geo.tags", "user.age"]
    assert columns(table().parse(some)) == {name: FLAT[name] for name in some}
    assert columns(table("SELECT user.age FROM data")) == {"age": [30, None, 41]}


def test_a_nested_duration_keeps_its_unit(tmp_path: Path) -> None:
    pq.write_table(pa.table({"a": [{"t": timedelta(seconds=2)}]}), tmp_path / "t.parquet")
    assert columns(open_files(tmp_path / "t.parquet", ReadOptions())) == {"a.t": [2]}


def test_an_object_stands_for_its_fields() -> None:
    table = open_frame(pd.DataFrame(ROWS), ReadOptions())
    config = DataConfig(path=Path("t.csv"), columns=["user"], drop=["user.geo", "y"])
    assert choose_features(table, ["y.ok"], config) == ["user.age"]


def test_a_dict_in_a_dict_of_columns_is_one_object_and_never_its_keys() -> None:
    assert columns(open_frame(ROWS[2], ReadOptions())) == {
        "n": [3],
        "user.age": [41],
        "y.ok": [True],
    }
    by_row = pd.DataFrame({"x": [5.5, 7.5]}).to_dict()
    assert columns(open_frame(by_row, ReadOptions())) == {"x": [5.5, 7.5]}


def test_intervals_are_categories() -> None:
    frame = pd.DataFrame({"band": pd.cut([1, 7, 99], [0, 5, 10])})
    assert columns(open_frame(frame, ReadOptions())) == {"band": ["(0, 5]", "(5, 10]", None]}
