"""Column types hold for all rows, and are the same for files and data frames."""

import datetime
import json
from pathlib import Path
from typing import Any

import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from nodes.builtin.data.readers.tabular.opening import open_frame
from nodes.builtin.data.readers.tabular.parts import ReadOptions
from nodes.errors import DataError
from tests.unit.nodes.builtin.data.tabular.reading import columns, error, read, source, write

pytestmark = pytest.mark.usefixtures("small_batches")

TABLE = {
    "width": [0.5, None, 2.0],
    "id": [2**60, 2**60 + 1, 3],
    "color": ["red", None, "NA"],
    "round": [True, False, True],
    "when": [datetime.datetime(2024, 1, 31, 7, 30), None, datetime.datetime(2020, 2, 29)],
}


def column(tmp_path: Path, cells: list[Any]) -> Path:
    return write(tmp_path / "t.csv", "a,b\n" + "".join(f'"{cell}",0\n' for cell in cells))


def test_all_origins_agree(tmp_path: Path) -> None:
    frame = pd.DataFrame(TABLE, index=[7, 8, 5])
    frame.to_csv(tmp_path / "t.csv", index=False)
    frame.astype({"color": "category", "width": "float32"}).to_parquet(tmp_path / "t.parquet")
    rows = pa.table(TABLE).to_pylist()
    write(tmp_path / "t.jsonl", "".join(json.dumps(row, default=str) + "\n" for row in rows))
    tables = [source(tmp_path / f"t.{suffix}") for suffix in ("csv", "parquet", "jsonl")]
    tables += [open_frame(data, ReadOptions()) for data in (TABLE, frame, pa.table(TABLE))]
    for table in tables:
        assert table.schema == pa.table(TABLE).schema
        assert columns(table) == TABLE
        text = ["width", "id", "round"]
        assert columns(table.select(text, text=text)) == {
            "width": ["0.5", None, "2"],
            "id": ["1152921504606846976", "1152921504606846977", "3"],
            "round": ["True", "False", "True"],
        }


def test_times_and_durations_agree(tmp_path: Path) -> None:
    table = pa.table({"at": [datetime.time(12, 5)], "took": [datetime.timedelta(minutes=1)]})
    pq.write_table(table, tmp_path / "t.parquet")
    expected = read(write(tmp_path / "t.csv", "at,took\n12:05:00,60\n"))
    assert read(tmp_path / "t.parquet") == columns(open_frame(table, ReadOptions())) == expected


@pytest.mark.integration
def test_polars_frames() -> None:
    import polars as pl

    frame = pl.DataFrame(TABLE | {"tags": [["a"], [], None]}).cast({"color": pl.Categorical})
    assert columns(open_frame(frame, ReadOptions())) == TABLE | {"tags": [["a"], [], None]}


def test_frame_identity_follows_its_contents() -> None:
    def identity(data: object) -> str:
        return open_frame(data, ReadOptions()).identity

    assert identity(TABLE) == identity(dict(TABLE)) != identity(TABLE | {"id": [1, 2, 3]})


def test_frames_with_mixed_objects_and_unequal_columns() -> None:
    assert columns(open_frame({"a": [1, "2.5", None]}, ReadOptions())) == {"a": [1, 2.5, None]}
    assert columns(open_frame({"a": 1, "b": "x"}, ReadOptions())) == {"a": [1], "b": ["x"]}
    with pytest.raises(DataError, match=r"different lengths \('a': 1, 'b': 2\)"):
        open_frame({"a": [1], "b": [1, 2]}, ReadOptions())


def test_codes_are_exact_as_text(tmp_path: Path) -> None:
    codes = ["007", "7", "01", "1E2", "100", "NaN", "9007199254740993", "1_1"]
    assert columns(source(column(tmp_path, codes)).select(text=["a"]))["a"] == codes
    versions = ["1.10", "1.1"]
    assert columns(source(column(tmp_path, versions)).select(text=["a"]))["a"] == versions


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
    values = read(column(tmp_path, cells))["a"]
    assert (len(values), values[0], values[-1]) == (len(cells), first, last)
    assert type(values[0]) is type(first)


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


def test_required_types(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="line 3: column 'a' is 'x', not a number"):
        columns(source(column(tmp_path, ["true", "x"])).select(numbers=["a"]))
    with pytest.raises(DataError, match="row 1: column 'a' is 'x', not a date"):
        columns(open_frame({"a": ["", "x"]}, ReadOptions()).select(dates={"a": None}))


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
        ("12:05:00", "1900-01-01 12:05"),
    ],
)
def test_date_formats(text: str, expected: str) -> None:
    dates = columns(open_frame({"a": [text]}, ReadOptions()))["a"]
    assert dates == [datetime.datetime.fromisoformat(expected)]


def test_the_training_format_resolves_ambiguous_dates(capsys: pytest.CaptureFixture[str]) -> None:
    formats = open_frame({"a": ["31/01/2024"]}, ReadOptions()).date_formats
    later = open_frame({"a": ["01/02/2024"]}, ReadOptions())
    assert columns(later.select(dates=formats))["a"] == [datetime.datetime(2024, 2, 1)]
    assert not capsys.readouterr().err
    assert columns(later)["a"] == [datetime.datetime(2024, 1, 2)]
    assert "reading the dates in column 'a' as %m/%d/%Y" in capsys.readouterr().err


def test_lists_and_unsupported_types(tmp_path: Path) -> None:
    path = tmp_path / "t.parquet"
    vectors = pa.array([[1, 2], [3, 4]], pa.list_(pa.float32(), 2))
    pq.write_table(pa.table({"v": vectors, "s": [[{"x": 1}]] * 2, "b": [[[1]]] * 2}), path)
    assert columns(source(path).select(["v"])) == {"v": [[1, 2], [3, 4]]}
    assert error(path).endswith("drop them with --set data.drop=s,b")
    pq.write_table(pa.table({"v": [[1.0], None, [2.0, float("inf")]]}), path)
    assert error(path).startswith("row 2: column 'v' has a value that is not a finite float32")


def test_version_numbers_are_not_dates(tmp_path: Path) -> None:
    text = "version,day\n1.2.10,1.02.10\n1.2.11,1.02.11\n2.10.12,2.10.12\n"
    table = read(write(tmp_path / "a.csv", text))
    assert table["version"] == ["1.2.10", "1.2.11", "2.10.12"]
    assert [day.month for day in table["day"]] == [2, 2, 10]
