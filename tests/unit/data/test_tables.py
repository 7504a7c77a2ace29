"""Table columns as features: categories, booleans, dates, missing values and column selection."""

import shlex
from pathlib import Path

import numpy as np
import pytest

from nodes.data import DataConfig, Dataset, load_dataset
from nodes.data.config import drop_columns_option
from nodes.data.label_encoding import fit_label_encoder
from nodes.data.readers.csv import text
from nodes.errors import DataError
from nodes.recipe.loading import load_recipe

PEOPLE = "name,sex,age,member,joined,port,label\n" + "".join(
    f"Person {i},{'mf'[i % 2]},{20 + i % 50},{'Yes' if i % 3 else 'No'},2024-01-{i % 28 + 1:02},"
    f"{'SCQ'[i % 3]},{i % 2}\n"
    for i in range(60)
)


def load(directory: Path, content: str, **keys: object) -> Dataset:
    path = directory / "mine.csv"
    path.write_text(content)
    return load_dataset(DataConfig.model_validate({"path": path, **keys}))


def load_error(directory: Path, content: str, **keys: object) -> str:
    with pytest.raises(DataError) as caught:
        load(directory, content, **keys)
    assert len(str(caught.value).splitlines()) == 1
    return str(caught.value)


def test_strings_are_one_hot_encoded(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    data = load(tmp_path, PEOPLE, drop="name, joined", test=0.0)
    assert "one-hot encoding 'sex' (2), 'member' (2), 'port' (3)" in capsys.readouterr().err
    assert data.features == 8
    np.testing.assert_array_equal(data.train_x[0, [0, 1]], [0, 1])  # f, m: not standardized
    np.testing.assert_array_equal(data.train_x[:, 5:].sum(axis=1), np.ones(60))
    assert data.schema.columns[0].categories == ("f", "m")
    assert data.train_x[:, 2].std() == pytest.approx(1, abs=1e-5)


def test_booleans_are_numeric(tmp_path: Path) -> None:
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
def test_date_column_is_rejected(tmp_path: Path, date: str) -> None:
    text = "when,b,label\n" + "".join(
        f'"{date.format(i % 28 + 1)}",{i},{i % 2}\n' for i in range(60)
    )
    message = load_error(tmp_path, text)
    assert "column 'when' contains dates, such as" in message
    assert message.endswith("or drop it with --set data.drop=when")


def test_identifier_column_is_rejected(tmp_path: Path) -> None:
    message = load_error(tmp_path, PEOPLE, drop="joined")
    assert "column 'name' looks like an ID or free text (60 distinct values in 60 rows)" in message
    assert "such as 'Person 59'" in message
    assert message.endswith("drop it with --set data.drop=joined,name")


def test_error_lists_all_unusable_columns(tmp_path: Path) -> None:
    message = load_error(tmp_path, PEOPLE, drop="age")
    assert "column 'name' looks like an ID or free text (60 distinct values in 60 rows)" in message
    assert "column 'joined' contains dates, such as '2024-01-28': convert dates" in message
    assert message.endswith("drop them with --set data.drop=age,name,joined")
    message = load_error(tmp_path, PEOPLE, columns="name,joined")
    assert message.endswith("add other columns, since no usable feature remains")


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
def test_suggested_drop_option_round_trips(columns: list[str | int], option: str) -> None:
    assert drop_columns_option(columns) == f"--set {option}"
    (_, typed) = shlex.split(drop_columns_option(columns))
    data = load_recipe("iris", sets=[typed], environ={}).config.data
    assert data.drop == tuple(dict.fromkeys(columns))


def test_mostly_numeric_column_is_an_error_unless_categorical(tmp_path: Path) -> None:
    rows = "".join(f"{i / 7:.3f},{i % 4},{i % 2}\n" for i in range(60))
    assert "line 62: column 'a' is 'x', not a number" in load_error(
        tmp_path, f"a,b,c\n{rows}x,1,1\n"
    )
    data = load(tmp_path, f"a,b,c\n{rows}1,3+,1\n")  # as in "children: 0, 1, 2, 3+"
    assert data.schema.columns[1].categories == ("0", "1", "2", "3", "3+")


@pytest.mark.parametrize("number", ["${}.50", "{}%", "{} €", "'{},000'"])
def test_formatted_numbers_are_rejected(tmp_path: Path, number: str) -> None:
    rows = "".join(f'"{number.format(i)}",{i % 4},{i % 2}\n' for i in range(60))
    message = load_error(tmp_path, f"price,b,c\n{rows}")
    assert "column 'price' contains numbers with symbols or separators, such as" in message


WITH_MISSING = "a,b,c,label\n" + "".join(
    f"{'' if i == 5 else i},{i * 0.5 if i % 10 else 'NA'},{'uv'[i % 2] if i != 7 else ''},{i % 2}\n"
    for i in range(30)
)


def test_missing_value_policies(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    message = load_error(tmp_path, WITH_MISSING)
    assert "line 7: missing value in column 'a': fill it in, or train with data.missing" in message
    assert "line 2: missing value in column 'b' (in 3 of 30 rows)" in load_error(
        tmp_path, WITH_MISSING, drop="a"
    )
    data = load(tmp_path, WITH_MISSING, missing="mean", standardize=False, test=0.0)
    assert (
        "imputed 5 missing values ('b': 3, 'a': 1, 'c': 1) with the training mean"
        in capsys.readouterr().err
    )
    b = [i * 0.5 for i in range(30) if i % 10]
    np.testing.assert_allclose(data.train_x[[0, 10, 20], 1], np.mean(b), rtol=1e-6)
    assert data.train_x[7, 2:].tolist() == [0, 0]
    data = load(tmp_path, WITH_MISSING, missing="drop", test=0.0)
    assert len(data.train_x) == 25
    assert "dropped 5 of 30 rows" in capsys.readouterr().err
    assert "every row has a missing value" in load_error(
        tmp_path, "a,b,c\n1,,0\n,1,1\n", missing="drop"
    )
    message = load_error(tmp_path, "a,b,c\n1,,0\n2,,1\n", missing="mean")
    assert "column 'b' is empty in every row: drop it with --set data.drop=b" in message


def test_missing_pixels_are_imputed(tmp_path: Path) -> None:
    text = "a,b,label\n" + "255,0,x\n,51,y\n255,102,x\n" * 9
    data = load(tmp_path, text, rescale_pixels=True, missing="mean", test=0.0)
    np.testing.assert_allclose(data.train_x[:3], [[1, 0], [1, 0.2], [1, 0.4]], rtol=1e-6)


def test_imputation_uses_training_means(tmp_path: Path) -> None:
    data = load(tmp_path, WITH_MISSING, missing="mean", test=0.3, validation=0.3)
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
def test_column_selection(tmp_path: Path, keys: dict[str, object], names: list[str]) -> None:
    assert [column.name for column in load(tmp_path, PEOPLE, **keys).schema.columns] == names


def test_numeric_column_names(tmp_path: Path) -> None:
    rows = "".join(f"{i / 7:.2f},{i * 3 % 5},{i % 2},{i / 3:.2f}\n" for i in range(20))
    data = load(tmp_path, f"2019,2020,2021,2022\n{rows}", label=2021, drop=0)
    assert (data.schema.label, data.features) == ("2021", 2)


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"drop": "nmae"}, "no column named 'nmae' (did you mean 'name'?)"),
        ({"columns": [9]}, "index 9 in data.columns is out of range: the file has 7 columns"),
        ({"drop": "label"}, "data.drop includes the label column 'label'"),
        ({"columns": ["label"]}, "no feature columns remain"),
    ],
)
def test_column_selection_errors(tmp_path: Path, keys: dict[str, object], message: str) -> None:
    assert message in load_error(tmp_path, PEOPLE, **keys)


def test_late_string_value_triggers_a_reread(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(text, "CHUNK_CHARS", 1000)
    rows = [f"{i % 5},{i},{i % 2}\n" for i in range(2000)]
    rows[-1] = "x,1,1\n"
    data = load(tmp_path, "".join(rows), test=0.0)
    assert data.schema.columns[0].categories == ("0", "1", "2", "3", "4", "x")
    assert data.train_x[-1, :6].tolist() == [0, 0, 0, 0, 0, 1]


def test_wide_table(tmp_path: Path) -> None:
    names, cells = ",".join(f"gene{i}" for i in range(5000)), ",".join(["1.25"] * 5000)
    data = load(tmp_path, f"{names},label\n" + f"{cells},x\n{cells},y\n" * 5)
    assert data.features == 5000
    assert "invalid CSV: field larger" in load_error(tmp_path, "x" * 200_000)


def test_fields_with_newlines_and_quotes(tmp_path: Path) -> None:
    content = 'a,b,label\n1,"two\nlines",x\n2,"say ""hi""",y\n3, "a, b",x\n'
    data = load(tmp_path, content, test=0.0)
    assert data.schema.columns[1].categories == ("a, b", 'say "hi"', "two\nlines")
    assert "line 6: expected 3 columns, found 2" in load_error(tmp_path, content + "1,2\n")


def test_lone_surrogates_are_rejected(tmp_path: Path) -> None:
    path = tmp_path / "mine.jsonl"
    path.write_text('{"a": "\\u00e9", "y": 1}\n{"a": "\\ud800", "y": 2}\n')
    with pytest.raises(DataError, match="line 2: invalid Unicode"):
        load_dataset(DataConfig(path=path))
    with pytest.raises(DataError, match="is not valid Unicode: rename it"):
        fit_label_encoder(["caf\udce9", "tea"], "photos", None)
