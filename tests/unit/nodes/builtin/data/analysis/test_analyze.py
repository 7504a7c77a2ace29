"""``paramserver analyze`` on tables and arrays."""

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from rich.cells import cell_len

from nodes.builtin.data.analysis import tabular
from nodes.cli.describe import analyze

ROWS = 400


@pytest.fixture
def sales(tmp_path: Path, rng: np.random.Generator) -> str:
    lines = ["order_id,day,city,age,net,tax,unit,paid,total"]
    for row in range(ROWS):
        net, tax = rng.integers(0, 500, 2)
        age = "" if row % 4 == 0 else "old" if row == 7 else str(row % 70)
        city = ("Oslo", "東京", "\x1b[31m" + "long " * 40)[row % 3]
        day = np.datetime64("2024-01-01") + np.timedelta64(row, "D")
        paid = "no" if row % 50 == 0 else "yes"
        lines.append(f"{row},{day},{city},{age},{net},{tax},kg,{paid},{net + tax}")
    (tmp_path / "sales.csv").write_text("\n".join(lines))
    return str(tmp_path / "sales.csv")


def as_json(capsys: pytest.CaptureFixture[str], data: str, **options: Any) -> Any:
    analyze(data, json_=True, **options)
    found = json.loads(capsys.readouterr().out.splitlines()[-1])
    return found | {"columns": {column["name"]: column for column in found["columns"]}}


def test_a_table_is_described(sales: str, capsys: pytest.CaptureFixture[str]) -> None:
    found = as_json(capsys, sales)
    columns = found["columns"]
    assert (found["rows"], found["task"], found["label"]) == (ROWS, "regression", "total")
    assert [(columns[name]["type"], columns[name]["use"]) for name in list(columns)[:4]] == [
        ("number", "identifier"),
        ("date", "feature"),
        ("category", "feature"),
        ("number", "feature"),
    ]
    assert (columns["unit"]["use"], columns["total"]["use"]) == ("constant", "label")
    assert (columns["age"]["missing"], columns["age"]["invalid"]) == (100, 1)
    assert (columns["city"]["steps"], columns["city"]["distinct"]) == (["one_hot"], 3)
    assert found["shape"] == [sum(column["features"] for column in columns.values())]
    assert [leak["formula"] for leak in found["leaks"]] == ["net + tax"]
    assert found["warnings"][0].endswith("--set data.drop=net,tax")
    assert not as_json(capsys, sales, set_=["data.drop=net,tax"])["leaks"]


def test_pixels_are_not_reported_as_standardized(
    sales: str, capsys: pytest.CaptureFixture[str]
) -> None:
    numbers = as_json(capsys, sales)
    pixels = as_json(capsys, sales, set_=["data.rescale_pixels=true"])
    assert "standardize" in numbers["columns"]["net"]["steps"]
    assert "standardize" not in pixels["columns"]["net"]["steps"]


def test_counts_cover_all_rows_of_a_sampled_table(
    sales: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tabular, "SAMPLE_ROWS", 60)
    found = as_json(capsys, sales, label="paid")
    ids = found["columns"]["order_id"]
    assert (found["sampled_rows"], found["classes"]) == (60, {"yes": 392, "no": 8})
    assert (ids["quantiles"]["min"], ids["mean"], ids["quantiles"]["max"]) == (0, 199.5, 399)
    assert found["columns"]["age"]["missing"] == 100
    assert any("lower its decision threshold" in line for line in found["warnings"])


@pytest.mark.parametrize("width", [80, 120])
def test_the_report_fits_the_terminal(
    sales: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, width: int
) -> None:
    monkeypatch.setenv("COLUMNS", str(width))
    monkeypatch.chdir(Path(sales).parent)  # a long path is not broken
    analyze(sales, label="paid")
    text = capsys.readouterr().out
    assert max(map(cell_len, text.splitlines())) <= width
    assert "\x1b" not in text
    assert "█" in text
    assert "2024-01-01 to 2025-02-03" in text
    assert "left out (identifier): order_id" in text


def test_arrays_are_described(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], rng: np.random.Generator
) -> None:
    np.savez(tmp_path / "a.npz", x=rng.normal(size=(90, 2, 3)), y=np.arange(90) % 3 // 2)
    found = as_json(capsys, str(tmp_path / "a.npz"))
    assert (found["rows"], found["shape"], found["classes"]) == (90, [2, 3], {"0": 60, "1": 30})


def test_na_among_numeric_labels_is_missing(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "a.csv").write_text("x,y\n1,0\n2,1\n3,NA\n4,\n5,1\n")
    found = as_json(capsys, str(tmp_path / "a.csv"))
    assert found["classes"] == {"1": 2, "0": 1}
    assert found["warnings"] == ["the label is missing in 2 rows"]


def test_json_rows_get_the_types_of_training(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    rows = ({"code": f"0{n % 3}1", "items": [{"n": n}], "y": {"z": n % 2}} for n in range(30))
    (tmp_path / "rows.json").write_text("\n".join(map(json.dumps, rows)))
    found = as_json(capsys, str(tmp_path / "rows.json"), label="y.z")
    assert [column["type"] for column in found["columns"].values()] == [
        "number",
        "list",
        "category",
    ]
    assert "training would fail without --set data.drop=items" in found["warnings"]
