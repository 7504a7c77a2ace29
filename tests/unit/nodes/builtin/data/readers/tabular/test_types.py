"""Readers yield text or stored types, which the pipeline reads alike from every source."""

import datetime
import json
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from nodes.builtin.data import DataConfig, load_dataset
from nodes.builtin.data.pipeline.inference import infer_formats
from nodes.builtin.data.pipeline.values import ValueCounts
from nodes.builtin.data.readers.tabular.parts import ReadOptions
from nodes.builtin.data.tabular.model_inputs import load_pipeline
from nodes.builtin.data.tabular.opening import open_frame
from nodes.errors import DataError
from tests.harness.tables import feature_names, read_inputs
from tests.unit.nodes.builtin.data.readers.tabular.reading import (
    columns,
    error,
    read,
    source,
    stored,
    write,
)

pytestmark = pytest.mark.usefixtures("small_batches")

TABLE = {
    "width": [0.5, None, 2.0],
    "id": [2**60, 2**60 + 1, 3],
    "color": ["red", None, "NA"],
    "round": [True, False, True],
    "when": [datetime.datetime(2024, 1, 31, 7, 30), None, datetime.datetime(2020, 2, 29)],
}


def column(tmp_path: Path, cells: list[Any]) -> Path:
    return write(
        tmp_path / "t.csv", "a,b\n" + "".join(f'"{cell}",{n % 2}\n' for n, cell in enumerate(cells))
    )


def parsed(data: Any, name: str = "a") -> list[Any]:
    """Return a column as the pipeline reads it: as text, numbers or dates."""
    rows = data.parse().sample(100_000)
    inferred = infer_formats(rows).get(name)
    if inferred is None or inferred.input.kind == "category":
        return rows[name].to_pylist()
    values = [None if np.isnan(v) else v for v in inferred.input.read(rows[name], ValueCounts())]
    if inferred.input.kind == "number":
        return values
    return [v and datetime.datetime(1970, 1, 1) + datetime.timedelta(seconds=v) for v in values]


def test_all_origins_agree(tmp_path: Path) -> None:
    frame = pd.DataFrame(TABLE, index=[7, 8, 5])
    frame.to_csv(tmp_path / "t.csv", index=False)
    frame.astype({"color": "category", "width": "float32"}).to_parquet(tmp_path / "t.parquet")
    rows = pa.table(TABLE).to_pylist()
    write(tmp_path / "t.jsonl", "".join(json.dumps(row, default=str) + "\n" for row in rows))
    tables = [source(tmp_path / f"t.{suffix}") for suffix in ("csv", "parquet", "jsonl")]
    tables += [open_frame(data, ReadOptions()) for data in (TABLE, frame, pa.table(TABLE))]
    for table in tables:
        assert columns(table)["id"] == TABLE["id"]
        for name in ("width", "color", "round", "when"):
            assert parsed(table, name) == TABLE[name]
        text = ["width", "id", "round"]
        assert stored(table.parse(text, text=text)) == {
            "width": ["0.5", None, "2"],
            "id": ["1152921504606846976", "1152921504606846977", "3"],
            "round": ["True", "False", "True"],
        }


def test_times_and_durations_agree(tmp_path: Path) -> None:
    table = pa.table({"at": [datetime.time(12, 5)], "took": [datetime.timedelta(minutes=1)]})
    pq.write_table(table, tmp_path / "t.parquet")
    text = source(write(tmp_path / "t.csv", "at,took\n12:05:00,60\n"))
    expected = {name: parsed(text, name) for name in text.names}
    assert read(tmp_path / "t.parquet") == columns(open_frame(table, ReadOptions())) == expected


@pytest.mark.integration
def test_polars_frames() -> None:
    import polars as pl

    frame = pl.DataFrame(TABLE | {"tags": [["a"], [], None]}).cast({"color": pl.Categorical})
    assert columns(open_frame(frame, ReadOptions())) == TABLE | {"tags": [["a"], [], None]}


def test_frames_with_mixed_objects_and_unequal_columns() -> None:
    assert columns(open_frame({"a": [1, "2.5", None]}, ReadOptions())) == {"a": [1, 2.5, None]}
    assert columns(open_frame({"a": 1, "b": "x"}, ReadOptions())) == {"a": [1], "b": ["x"]}
    with pytest.raises(DataError, match=r"different lengths \('a': 1, 'b': 2\)"):
        open_frame({"a": [1], "b": [1, 2]}, ReadOptions())


def test_codes_are_exact_as_text(tmp_path: Path) -> None:
    codes = ["007", "7", "01", "1E2", "100", "NaN", "9007199254740993", "1_1"]
    assert stored(source(column(tmp_path, codes)).parse(text=["a"]))["a"] == codes
    versions = ["1.10", "1.1"]
    assert stored(source(column(tmp_path, versions)).parse(text=["a"]))["a"] == versions


@pytest.mark.parametrize(
    ("cells", "first", "last"),
    [
        ([*range(12_000), 1.5], 0.0, 1.5),
        ([*range(12_000), " NA"], 0, None),
        ([*(n + 0.5 for n in range(12_000)), "?"], 0.5, None),
        ([*["1.50", "2.5"] * 6000, "large"], "1.50", "large"),
        ([*["1", "02"] * 6000, "3+"], "1", "3+"),
        ([*["none"] * 12_000, "some"], "none", "some"),
        ([*[""] * 12_000, "some"], None, "some"),
        ([*["?"] * 12_000, "2024-01-31"], None, datetime.datetime(2024, 1, 31)),
        ([*["true"] * 12_000, "maybe"], "true", "maybe"),
        ([*range(225), *(f"PC {n}" for n in range(75))], "0", "PC 74"),
        (["0x1F", "0x20"], "0x1F", "0x20"),
        (["1.2.3", "2.0.1"], "1.2.3", "2.0.1"),
        (
            [*["01/02/2024"] * 3000, "13/02/2024"],
            datetime.datetime(2024, 2, 1),
            datetime.datetime(2024, 2, 13),
        ),
    ],
    ids=lambda value: "" if isinstance(value, list) else None,
)
def test_late_values_decide_the_type(
    tmp_path: Path, cells: list[Any], first: object, last: object
) -> None:
    values = parsed(source(column(tmp_path, cells)))
    assert (len(values), values[0], values[-1]) == (len(cells), first, last)


def test_a_rare_word_among_numbers_or_dates_is_an_error(tmp_path: Path) -> None:
    assert error(column(tmp_path, [*range(12_000), "1_1"])).startswith(
        "line 12002: column 'a' is '1_1', not a number"
    )
    assert error(column(tmp_path, [*(n / 4 for n in range(12_000)), "1.5.1"])).startswith(
        "line 12002: column 'a' is '1.5.1', not a number"
    )
    days = [f"2023-02-{day:02}" for day in range(1, 30)]
    assert error(column(tmp_path, days)).startswith(
        "line 30: column 'a' is '2023-02-29', not a date"
    )


def test_readers_leave_text_to_the_pipeline(tmp_path: Path) -> None:
    path = write(tmp_path / "t.csv", "n,day,flag\n007,2024-01-31,true\nNA, ,false\n")
    expected = {"n": ["007", "NA"], "day": ["2024-01-31", None], "flag": ["true", "false"]}
    assert stored(source(path)) == expected


def test_later_data_is_read_with_the_training_types(tmp_path: Path) -> None:
    rows = "".join(f"{n / 4},2024-01-{n % 28 + 1:02},{n % 30:05},{n % 2}\n" for n in range(300))
    path = write(tmp_path / "t.csv", f"a,day,zip,y\n{rows}")
    schema = load_dataset(DataConfig(path=path)).schema
    row = {"a": "1", "day": "2024-01-05", "zip": "00007"}
    x = read_inputs(row, schema)[0]
    assert x[0, feature_names(schema).index("zip=7")] == 1
    np.testing.assert_array_equal(read_inputs(row | {"zip": 7, "a": "true"}, schema)[0], x)
    for name, kind in (("a", "number"), ("day", "date"), ("zip", "number")):
        with pytest.raises(DataError, match=f"row 0: column '{name}' is 'x', not a {kind}"):
            read_inputs(row | {name: "x"}, schema)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("2024-01-31", "2024-01-31 00:00"),
        ("2024-01-31T10:00:00+02:00", "2024-01-31 08:00"),
        ("2024/01/31 7:30 PM", "2024-01-31 19:30"),
        ("31.01.2024 07:30", "2024-01-31 07:30"),
        ("1/31/24", "2024-01-31 00:00"),
        ("31 Jan 2024", "2024-01-31 00:00"),
        ("January 31, 2024", "2024-01-31 00:00"),
        ("20240131T1200", "2024-01-31 12:00"),
        ("Wed Jan 31 23:59:00 +0000 2024", "2024-01-31 23:59"),
        ("31/Jan/2024:10:15:00 +0100", "2024-01-31 09:15"),
        ("[31/Jan/2024:10:15:00 -0700]", "2024-01-31 17:15"),
        ("Wed, 31 Jan 2024 10:15:00 GMT", "2024-01-31 10:15"),
        ("[31/Jan/2024:10:15:00", "2024-01-31 10:15"),
        ("31/Jan/2024:10:15:00.000", "2024-01-31 10:15"),
        ("Wed Jan 31 10:15:00.000000 2024", "2024-01-31 10:15"),
        ("Wed, 31-Jan-2024 10:15:00 GMT", "2024-01-31 10:15"),
        ("Wednesday, 31-Jan-24 10:15:00 GMT", "2024-01-31 10:15"),
        ("12:05:00", "1900-01-01 12:05"),
    ],
)
def test_date_formats(text: str, expected: str) -> None:
    dates = parsed(open_frame({"a": [text]}, ReadOptions()))
    assert dates == [datetime.datetime.fromisoformat(expected)]


def test_the_training_format_resolves_ambiguous_dates(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def train(days: list[str]) -> Any:
        return load_dataset(DataConfig(path=column(tmp_path, days * 10))).schema

    schema = train(["31/01/2024", "15/03/2024", "01/02/2024"])
    assert load_pipeline(schema.tabular).inputs[0].format == "%d/%m/%Y"
    x = read_inputs({"a": ["01/02/2024", "2024-02-01"]}, schema)[0]
    np.testing.assert_array_equal(x[0], x[1])
    assert "ambiguous" not in capsys.readouterr().err
    train(["01/02/2024", "03/04/2024", "05/06/2024"])
    assert "ambiguous dates such as '01/02/2024', read as %m/%d/%Y" in capsys.readouterr().err


def test_lists_and_unsupported_types(tmp_path: Path) -> None:
    path = tmp_path / "t.parquet"
    vectors = pa.array([[1, 2], [3, 4]], pa.list_(pa.float32(), 2))
    pq.write_table(pa.table({"v": vectors, "s": [[{"x": 1}]] * 2, "b": [[[1]]] * 2}), path)
    assert columns(source(path).parse(["v"])) == {"v": [[1, 2], [3, 4]]}
    assert error(path).endswith("drop them with --set data.drop=s,b")
    pq.write_table(pa.table({"v": [[1.0, 3.0], None, [2.0, float("inf")]], "y": [0, 1, 0]}), path)
    assert error(path).startswith("row 2: column 'v' contains inf, not a finite float32")


def test_version_numbers_are_not_dates(tmp_path: Path) -> None:
    text = "version,day\n1.2.10,1.02.10\n1.2.11,1.02.11\n2.10.12,2.10.12\n"
    data = source(write(tmp_path / "a.csv", text))
    assert parsed(data, "version") == ["1.2.10", "1.2.11", "2.10.12"]
    assert [day.month for day in parsed(data, "day")] == [2, 2, 10]
