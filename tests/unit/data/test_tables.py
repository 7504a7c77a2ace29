"""Columns of a table as features: categories, truth, dates, empty cells, and which are taken."""

import shlex
from pathlib import Path

import numpy as np
import pytest

from nodes.data import DataConfig, Dataset, load_dataset
from nodes.data.config import drop_columns_option
from nodes.data.label_encoding import number_classes
from nodes.data.readers.csv import text
from nodes.errors import DataError
from nodes.recipe.loading import load_recipe

PEOPLE = "name,sex,age,member,joined,port,label\n" + "".join(
    f"Person {i},{'mf'[i % 2]},{20 + i % 50},{'Yes' if i % 3 else 'No'},2024-01-{i % 28 + 1:02},"
    f"{'SCQ'[i % 3]},{i % 2}\n"
    for i in range(60)
)


def load(folder: Path, content: str, **keys: object) -> Dataset:
    path = folder / "mine.csv"
    path.write_text(content)
    return load_dataset(DataConfig.model_validate({"path": path, **keys}))


def fault(folder: Path, content: str, **keys: object) -> str:
    with pytest.raises(DataError) as caught:
        load(folder, content, **keys)
    assert len(str(caught.value).splitlines()) == 1
    return str(caught.value)


def test_texts_are_categories_and_told(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    data = load(tmp_path, PEOPLE, drop="name, joined", test=0.0)
    assert "texts are categories: 'sex' (2), 'member' (2), 'port' (3)" in capsys.readouterr().err
    assert data.features == 8
    np.testing.assert_array_equal(data.train_x[0, [0, 1]], [0, 1])  # f, m: not standardized
    np.testing.assert_array_equal(data.train_x[:, 5:].sum(axis=1), np.ones(60))
    assert data.schema.columns[0].categories == ("f", "m")
    assert data.train_x[:, 2].std() == pytest.approx(1, abs=1e-5)


def test_truth_is_a_number(tmp_path: Path) -> None:
    text = "a,b,label\n" + "TRUE,1,x\nfalse,2,y\n" * 9
    data = load(tmp_path, text, standardize=False, test=0.0)
    assert data.train_x[:2].tolist() == [[1, 1], [0, 2]]


@pytest.mark.parametrize(
    "date",
    [
        *("2024-01-{:02}", "{:02}.01.2024", "1/{}/24", "2024-01-{:02}T10:00:00Z", "{} Jan 2024"),
        *("Jan {}, 2024", "2024/01/{:02} 7:30 PM", "12:{:02}:00", "202401{:02}T1200"),
    ],
)
def test_dates_are_refused_by_name(tmp_path: Path, date: str) -> None:
    text = "when,b,label\n" + "".join(
        f'"{date.format(i % 28 + 1)}",{i},{i % 2}\n' for i in range(60)
    )
    found = fault(tmp_path, text)
    assert "column 'when' holds dates, such as" in found
    assert found.endswith("or leave it out with --set data.drop=when")


def test_texts_that_name_rows_are_refused(tmp_path: Path) -> None:
    found = fault(tmp_path, PEOPLE, drop="joined")
    assert "column 'name' holds 60 different texts in 60 rows, such as 'Person 59'" in found
    assert found.endswith("leave it out with --set data.drop=joined,name")


def test_all_columns_that_cannot_be_learned_from_are_named_at_once(tmp_path: Path) -> None:
    found = fault(tmp_path, PEOPLE, drop="age")
    assert "column 'name' holds 60 different texts in 60 rows" in found
    assert "column 'joined' holds dates, such as '2024-01-28': make numbers of dates" in found
    assert found.endswith("leave them out with --set data.drop=age,name,joined")
    found = fault(tmp_path, PEOPLE, columns="name,joined")
    assert found.endswith("add others, as there is none that can be learned from")


@pytest.mark.parametrize(
    ("columns", "option"),
    [
        (["signup", "customer_id", 3, "signup"], "data.drop=signup,customer_id,3"),
        (["Full name", "größe"], "'data.drop=Full name,größe'"),
        (["Name, first", "b"], """'data.drop=["Name, first", "b"]'"""),
        (["2019"], """'data.drop=["2019"]'"""),
        (["true"], """'data.drop=["true"]'"""),
    ],
)
def test_the_advice_to_leave_columns_out_can_be_typed(
    columns: list[str | int], option: str
) -> None:
    assert drop_columns_option(columns) == f"--set {option}"
    (_, typed) = shlex.split(drop_columns_option(columns))
    data = load_recipe("iris", sets=[typed], environ={}).config.data
    assert data.drop == tuple(dict.fromkeys(columns))


def test_a_few_stray_texts_are_faults_and_few_numbers_are_categories(tmp_path: Path) -> None:
    rows = "".join(f"{i / 7:.3f},{i % 4},{i % 2}\n" for i in range(60))
    assert "line 62: column 'a' is 'x', not a number" in fault(tmp_path, f"a,b,c\n{rows}x,1,1\n")
    data = load(tmp_path, f"a,b,c\n{rows}1,3+,1\n")  # as in "children: 0, 1, 2, 3+"
    assert data.schema.columns[1].categories == ("0", "1", "2", "3", "3+")


@pytest.mark.parametrize("number", ["${}.50", "{}%", "{} €", "'{},000'"])
def test_numbers_with_signs_are_refused_by_name(tmp_path: Path, number: str) -> None:
    rows = "".join(f'"{number.format(i)}",{i % 4},{i % 2}\n' for i in range(60))
    found = fault(tmp_path, f"price,b,c\n{rows}")
    assert "column 'price' holds numbers with signs, such as" in found


HOLES = "a,b,c,label\n" + "".join(
    f"{'' if i == 5 else i},{i * 0.5 if i % 10 else 'NA'},{'uv'[i % 2] if i != 7 else ''},{i % 2}\n"
    for i in range(30)
)


def test_empty_cells(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    found = fault(tmp_path, HOLES)
    assert "line 7: column 'a' is empty: fill it in, or train with data.missing" in found
    assert "line 2: column 'b' is empty, as in 3 of 30 rows" in fault(tmp_path, HOLES, drop="a")
    data = load(tmp_path, HOLES, missing="mean", standardize=False, test=0.0)
    assert (
        "5 empty cells ('b' 3, 'a' 1, 'c' 1) count as their column's mean"
        in capsys.readouterr().err
    )
    b = [i * 0.5 for i in range(30) if i % 10]
    np.testing.assert_allclose(data.train_x[[0, 10, 20], 1], np.mean(b), rtol=1e-6)
    assert data.train_x[7, 2:].tolist() == [0, 0]
    data = load(tmp_path, HOLES, missing="drop", test=0.0)
    assert len(data.train_x) == 25
    assert "5 of 30 rows left out" in capsys.readouterr().err
    assert "every row has an empty cell" in fault(tmp_path, "a,b,c\n1,,0\n,1,1\n", missing="drop")
    found = fault(tmp_path, "a,b,c\n1,,0\n2,,1\n", missing="mean")
    assert "column 'b' is empty in every row: leave it out with --set data.drop=b" in found


def test_pixels_may_be_missing(tmp_path: Path) -> None:
    text = "a,b,label\n" + "255,0,x\n,51,y\n255,102,x\n" * 9
    data = load(tmp_path, text, rescale_pixels=True, missing="mean", test=0.0)
    np.testing.assert_allclose(data.train_x[:3], [[1, 0], [1, 0.2], [1, 0.4]], rtol=1e-6)


def test_means_are_those_of_the_training_rows(tmp_path: Path) -> None:
    data = load(tmp_path, HOLES, missing="mean", test=0.3, validation=0.3)
    assert data.transform.fill is not None
    assert data.transform.mean is not None
    np.testing.assert_array_equal(data.transform.fill[:2], data.transform.mean[:2])
    np.testing.assert_allclose(data.train_x[:, :2].mean(axis=0), 0, atol=1e-6)


@pytest.mark.parametrize(
    ("keys", "names"),
    [
        ({"columns": ["age", "sex"]}, ["age", "sex"]),
        ({"columns": "age,label"}, ["age"]),
        ({"columns": [1, -2]}, ["sex", "port"]),
        ({"drop": ["name", 4]}, ["sex", "age", "member", "port"]),
        ({"columns": ["sex", "age"], "drop": "sex"}, ["age"]),
        ({"drop": ["name", "joined", "label"], "label": "sex"}, ["age", "member", "port"]),
    ],
)
def test_columns_are_chosen(tmp_path: Path, keys: dict[str, object], names: list[str]) -> None:
    assert [one.name for one in load(tmp_path, PEOPLE, **keys).schema.columns] == names


def test_a_column_may_be_called_by_a_number(tmp_path: Path) -> None:
    rows = "".join(f"{i / 7:.2f},{i * 3 % 5},{i % 2},{i / 3:.2f}\n" for i in range(20))
    data = load(tmp_path, f"2019,2020,2021,2022\n{rows}", label=2021, drop=0)
    assert (data.schema.label, data.features) == ("2021", 2)


@pytest.mark.parametrize(
    ("keys", "says"),
    [
        ({"drop": "nmae"}, "no column named 'nmae' (did you mean 'name'?)"),
        ({"columns": [9]}, "has 7 columns, none with the index 9 that data.columns names"),
        ({"drop": "label"}, "data.drop leaves out 'label', which is the label"),
        ({"columns": ["label"]}, "no column is left to learn from"),
    ],
)
def test_a_column_that_is_not_there_is_named(
    tmp_path: Path, keys: dict[str, object], says: str
) -> None:
    assert says in fault(tmp_path, PEOPLE, **keys)


def test_a_column_that_turns_to_text_late_is_read_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(text, "PIECE", 1000)
    rows = [f"{i % 5},{i},{i % 2}\n" for i in range(2000)]
    rows[-1] = "x,1,1\n"
    data = load(tmp_path, "".join(rows), test=0.0)
    assert data.schema.columns[0].categories == ("0", "1", "2", "3", "4", "x")
    assert data.train_x[-1, :6].tolist() == [0, 0, 0, 0, 0, 1]


def test_a_row_may_be_long(tmp_path: Path) -> None:
    names, cells = ",".join(f"gene{i}" for i in range(5000)), ",".join(["1.25"] * 5000)
    data = load(tmp_path, f"{names},label\n" + f"{cells},x\n{cells},y\n" * 5)
    assert data.features == 5000
    assert "not valid CSV: field larger" in fault(tmp_path, "x" * 200_000)


def test_cells_may_hold_lines_and_quotes(tmp_path: Path) -> None:
    content = 'a,b,label\n1,"two\nlines",x\n2,"say ""hi""",y\n3, "a, b",x\n'
    data = load(tmp_path, content, test=0.0)
    assert data.schema.columns[1].categories == ("a, b", 'say "hi"', "two\nlines")
    assert "line 6: 2 columns instead of 3" in fault(tmp_path, content + "1,2\n")


def test_half_a_character_is_refused_before_a_model_would_have_to_hold_it(tmp_path: Path) -> None:
    path = tmp_path / "mine.jsonl"
    path.write_text('{"a": "\\u00e9", "y": 1}\n{"a": "\\ud800", "y": 2}\n')
    with pytest.raises(DataError, match="line 2: holds half of a character"):
        load_dataset(DataConfig(path=path))
    with pytest.raises(DataError, match="is no valid text: rename it"):
        number_classes(["caf\udce9", "tea"], "photos", None)
