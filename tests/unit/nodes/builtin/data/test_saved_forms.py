"""Tables as people save them: separators in numbers, rows of sums, and the forms of names and text."""

import unicodedata
from pathlib import Path
from typing import Any

import pytest

from nodes.builtin.data import DataConfig, load_dataset
from nodes.builtin.data.blocks.manifest import DatasetManifest
from nodes.builtin.data.column_names import match_names
from nodes.builtin.data.readers.tabular import database
from nodes.builtin.inference.serving.predictor import Predictor
from nodes.errors import DataError
from paramserver.base import only_warnings
from tests.harness.command import error_line, run_in_process
from tests.harness.tables import build_model, feature_names, load_text, read_inputs
from tests.unit.nodes.builtin.data.readers.tabular.reading import error, read, write

RAW: dict[str, Any] = {"standardize": False, "test": 0.0}
ORDERS = "amount,city,status\n" + "".join(
    f"{100 + 470 * n},{['Köln', 'Bonn'][n % 2]},{['réglé', 'late'][n % 3 > 0]}\n" for n in range(18)
)


def decomposed(text: str) -> str:
    return unicodedata.normalize("NFD", text)


@pytest.mark.parametrize(
    ("text", "keys", "expected"),
    [
        ("a,b\n7.922,x\n", {}, [7.922]),
        ('a,b\n"1,039",x\n', {}, [1039]),
        ('a,b\n"1,039",x\n"0,5",x\n', {}, [1.039, 0.5]),
        ("a;b\n7.922;0,5\n", {}, [7922]),
        ("a;b\n7.922;0.5\n", {}, [7.922]),
        ("a;b\n1,039;1.200,5 €\n", {}, [1.039]),
        ("a\tb\n1,039\t0.5\n", {}, [1039]),
        ("a;b\n7.922;x\n1.200.000;x\n", {}, [7922, 1_200_000]),
        ("a;b\n48.137;0,5\n9.5;1\n", {"decimal": ","}, [48.137, 9.5]),
        ("a;b;c\n48.137;0,5;11.58\n9.5;1;7\n", {}, [48.137, 9.5]),
        ("a;b\n7 642,16;x\n7\xa0642;x\n1\u202f000\u202f000,5;x\n", {}, [7642.16, 7642, 1000000.5]),
        ("a;b\n7'642.16;x\n", {}, [7642.16]),
        ("a;b\n7.922;x\n", {"decimal": ","}, [7922]),
        ("a;b\n7.922;x\n", {"decimal": "."}, [7.922]),
        ("a;b\n1,039;x\n", {"decimal": "."}, [1039]),
    ],
)
def test_separators(tmp_path: Path, text: str, keys: dict[str, str], expected: list[float]) -> None:
    assert read(write(tmp_path / "t.csv", text), header=True, **keys)["a"] == expected


@pytest.mark.parametrize(
    "text",
    [
        "a;b\n7.922;x\n950;y\n",
        "a;b\n1,039;x\n",
        "a\tb\n1.200 €\t31.01.2024\n",
        "a;b;c\n120.000;0,5;9.5\n",
        'a,b\n"1,039","0,5"\n',
        'a,b\n"4,825",0.5\n"1,20",0.25\n',
        "a;b\n5.257;0,5\n12.50;1\n",
    ],
)
def test_ambiguous_separators_are_refused(tmp_path: Path, text: str) -> None:
    message = error(write(tmp_path / "t.csv", text), header=True, on_error="skip")
    assert "column 'a'" in message
    assert "data.decimal" in message


@pytest.mark.parametrize(("last", "expected"), [("0,5", 7922), ("0.5", 7.922)])
def test_a_late_row_settles_the_separators(tmp_path: Path, last: str, expected: float) -> None:
    text = "a;b\n" + "7.922;1\n" * (2 * database.FETCH_ROWS) + f"1;{last}\n"
    assert read(write(tmp_path / "t.csv", text))["a"][0] == expected


def test_predict_asks_for_the_separator(tmp_path: Path) -> None:
    model = str(build_model(tmp_path, ORDERS).path)
    write(tmp_path / "plain.csv", "amount,city\n7922,Bonn\n")
    write(tmp_path / "new.csv", "AMOUNT;City\n7.922;Bonn\n")

    def predict(*arguments: str) -> Any:
        return run_in_process("paramserver", "predict", model, *arguments, cwd=tmp_path)

    message = error_line(predict("new.csv"), 2)
    assert "'AMOUNT'" in message
    assert "--decimal" in message
    assert predict("new.csv", "--decimal", ",").stdout == predict("plain.csv").stdout != ""


def test_a_model_reads_thousands_in_every_format(tmp_path: Path) -> None:
    text = "a,z\n" + "".join(f'"{n},200.5",{"xy"[n % 2]}\n' for n in range(1, 9))
    schema = load_text(tmp_path / "t.csv", text, **RAW).schema
    for data in ({"a": "7,922"}, write(tmp_path / "new.csv", "a;b\n7.922,0;x\n")):
        assert read_inputs(data, schema)[0].tolist() == [[7922]]


def test_a_typo_does_not_change_how_a_model_reads_a_column(tmp_path: Path) -> None:
    text = "a,z\n" + "".join(f'"{n},200",{"xy"[n % 2]}\n' for n in range(1, 9))
    schema = load_text(tmp_path / "t.csv", text, **RAW).schema
    with pytest.raises(DataError, match=r"such as 8,500, .* 1,20 is written unlike"):
        read_inputs(write(tmp_path / "new.csv", 'a,b\n"8,500",x\n"1,20",x\n'), schema)


def test_a_number_with_both_separators_is_no_typo(tmp_path: Path) -> None:
    text = 'a,b,z\n"1.230,5",0.5,x\n8.000,1.5,y\n"125,125",2.5,x\n'
    schema = load_text(tmp_path / "t.csv", text, **RAW).schema
    assert read_inputs(tmp_path / "t.csv", schema)[0][:, 0].tolist() == [1230.5, 8000, 125.125]


def test_a_typo_does_not_change_how_a_model_reads_records(tmp_path: Path) -> None:
    text = "a;z\n" + "".join(f"{n}.200,5;{'xy'[n % 2]}\n" for n in range(1, 9))
    schema = load_text(tmp_path / "t.csv", text, **RAW).schema
    with pytest.raises(DataError, match=r"such as 8\.500, .* 1\.20 is written unlike"):
        read_inputs([{"a": "8.500"}, {"a": "1.20"}], schema)


def test_a_model_keeps_the_commas_of_its_categories(tmp_path: Path) -> None:
    text = "tags\tz\n" + "1,2\tx\n2,3\ty\n1,2,3\ty\n" * 9
    schema = load_text(tmp_path / "t.tsv", text, **RAW).schema
    alone = read_inputs(write(tmp_path / "new.tsv", "tags\tz\n1,2\tx\n2,3\ty\n"), schema)[0]
    assert alone.tolist() == read_inputs(tmp_path / "t.tsv", schema)[0][:2].tolist()


@pytest.mark.parametrize(
    ("last", "is_sums"),
    [
        ("Total;;21;3,34", True),
        (";;21;", True),
        ("Total;;22;3,34", False),
        ("c;;21;3,34", False),
        ("Total;z;21;3,34", False),
    ],
)
def test_a_last_row_of_sums_is_left_out(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], last: str, is_sums: bool
) -> None:
    text = f"name;y;n;x\na;x;5;1,11\nb;y;7;1,11\nc;x;9;1,12\n{last}\n"
    with only_warnings():
        assert len(read(write(tmp_path / "t.csv", text))["n"]) == (3 if is_sums else 4)
    assert ("the last row has the sums" in capsys.readouterr().err) is is_sums


def test_a_row_of_sums_gets_a_prediction(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = write(tmp_path / "new.csv", "amount,city\n5,Bonn\n7,Bonn\n9,Bonn\n21,Total\n")
    assert len(build_model(tmp_path, ORDERS).predict(path)) == 4
    assert "the last row has the sums" in capsys.readouterr().err


def test_counting_rows_are_no_sums(tmp_path: Path) -> None:
    assert read(write(tmp_path / "t.csv", "n,m\n0,0\n1,2\n2,4\n3,6\n"))["n"] == [0, 1, 2, 3]


def test_the_largest_row_of_centred_data_is_no_sums(tmp_path: Path) -> None:
    text = "n\n" + "1.5\n-1.5\n" * 2000 + "2.5\n"
    assert read(write(tmp_path / "t.csv", text))["n"][-1] == 2.5


def test_an_exact_name_wins_and_then_a_unique_one() -> None:
    assert match_names(["a", "b", "é"], ["A", "a", "B", decomposed("É")]) == {
        "a": "a",
        "b": "B",
        "é": decomposed("É"),
    }
    assert match_names(["ab", "c", "C", "De", "dE"], ["Ab", "AB", "c", "de"]) == {"c": "c"}


def test_keys_name_columns_in_any_case(tmp_path: Path) -> None:
    step = {"type": "cast", "columns": "Amount", "to": "category"}
    data = load_text(tmp_path / "t.csv", ORDERS, label="STATUS", drop=["City"], pipeline=[step])
    assert data.schema.tabular.labels == ("status",)
    assert all(name.startswith("amount=") for name in feature_names(data.schema))


def test_text_is_compared_in_one_form(tmp_path: Path) -> None:
    model = build_model(tmp_path, ORDERS + decomposed("5,Köln,réglé\n"), test=0.0)
    assert model.class_names == ("late", "réglé")
    rows = [{"amount": 5, "city": city} for city in ("Köln", decomposed("Köln"), "?")]
    composed, other, unknown = model.predict(rows).tolist()
    assert composed == other != unknown
    served = Predictor(model).predict([rows[1:2]])[0][0]["probabilities"]
    assert [*served.values()] == pytest.approx(composed)


def test_a_no_break_space_is_a_space(tmp_path: Path) -> None:
    assert read(write(tmp_path / "t.csv", "n,city\n1,New\xa0York\n"))["city"] == ["New York"]


def test_a_stored_run_keeps_its_reading(tmp_path: Path) -> None:
    text = f"a;y\n1.000;é\n2.000;{decomposed('é')}\n4.500;é\n7.500;sum\n"
    config = DataConfig(path=write(tmp_path / "t.csv", text), **RAW)
    data = load_dataset(config, reading=1)
    assert sorted(data.train.features()[:, 0]) == [1, 2, 4.5, 7.5]
    assert len(data.class_names) == 3
    stored = data.manifest.to_bytes()
    assert b"reading" not in stored  # which would change its fingerprint
    schema = DatasetManifest.from_bytes(stored).data_schema
    assert read_inputs(config.path, schema)[0][:, 0].tolist() == [1, 2, 4.5, 7.5]
    with pytest.raises(DataError, match=r"data\.decimal"):
        load_dataset(config)


def test_a_column_that_is_left_out_is_a_warning(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    text = "".join(f"same,{line}\n" for line in ORDERS.splitlines())
    for _ in range(2):  # the second time from the cache
        with only_warnings():
            load_text(tmp_path / "t.csv", text)
        assert "column 'same'" in capsys.readouterr().err
