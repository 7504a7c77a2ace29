"""From a table to a dataset: column selection, missing values, bad rows, fitting and bounded passes."""

import json
import shlex
from pathlib import Path

import numpy as np
import pytest

from nodes.builtin.data import Dataset
from nodes.builtin.data.config import drop_columns_option
from nodes.builtin.data.label_encoding import fit_label_encoder
from nodes.builtin.data.readers.tabular import parsing
from nodes.builtin.data.tabular import rows, training
from nodes.builtin.recipe.loading import load_recipe
from nodes.errors import DataError
from tests.harness.tables import csv_text, feature_names, load_text

PEOPLE = "name,sex,age,member,joined,port,label\n" + "".join(
    f"Person {i},{'mf'[i % 2]},{20 + i % 50},{'Yes' if i % 3 else 'No'},2024-01-{i % 28 + 1:02},"
    f"{'SCQ'[i % 3]},{i % 2}\n"
    for i in range(60)
)


def load(directory: Path, content: str, **keys: object) -> Dataset:
    return load_text(directory / "mine.csv", content, **keys)


def load_error(directory: Path, content: str, **keys: object) -> str:
    with pytest.raises(DataError) as caught:
        load(directory, content, **keys)
    assert len(str(caught.value).splitlines()) == 1
    return str(caught.value)


def test_default_features(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    data = load(tmp_path, PEOPLE, test=0.0)
    assert "left out: column 'name' looks like an ID or a name" in capsys.readouterr().err
    features = dict(zip(feature_names(data.schema), data.train.features().T, strict=True))
    assert features["sex=m"].tolist() == [1, 0] * 30
    assert features["age"].std() == pytest.approx(1, abs=1e-5)
    assert "joined:weekday" in features


def test_booleans_are_numeric(tmp_path: Path) -> None:
    text = "a,b,label\n" + "TRUE,1,x\nfalse,2,y\n" * 9
    data = load(tmp_path, text, standardize=False, test=0.0)
    assert data.train.features()[:2].tolist() == [[1, 1], [0, 2]]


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
    text = "a,b,c\n" + "".join(f"{i / 7:.3f},{i % 4},{i % 2}\n" for i in range(60))
    assert "line 62: column 'a' is 'x', not a number" in load_error(tmp_path, f"{text}x,1,1\n")
    steps = [{"type": "cast", "columns": ["a"], "to": "number", "invalid": "missing"}]
    data = load(tmp_path, f"{text}x,1,1\n", pipeline=steps, test=0.0)
    assert (len(data.train), "a:missing" in feature_names(data.schema)) == (61, True)
    data = load(tmp_path, f"{text}1,3+,1\n", test=0.0)  # as in "children: 0, 1, 2, 3+"
    assert feature_names(data.schema)[1:] == ["b=0", "b=1", "b=2", "b=3", "b=3+"]


WITH_MISSING = "a,b,c,label\n" + "".join(
    f"{'' if i == 5 else i},{i * 0.5 if i % 10 else 'NA'},{'uv'[i % 2] if i != 7 else ''},{i % 2}\n"
    for i in range(30)
)


def test_missing_value_policies(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    message = load_error(tmp_path, WITH_MISSING, missing="error")
    assert "line 7: missing value in column 'a': fill it in, or train with data.missing" in message
    data = load(tmp_path, WITH_MISSING, standardize=False, test=0.0)
    assert "imputed missing values in 'b' (3 rows), 'a' (1 row)" in capsys.readouterr().err
    b = [i * 0.5 for i in range(30) if i % 10]
    np.testing.assert_allclose(data.train.features()[[0, 10, 20], 1], np.mean(b), rtol=1e-6)
    assert len(load(tmp_path, WITH_MISSING, missing="drop", test=0.0).train) == 25
    assert "left out 5 of 30 rows with missing values" in capsys.readouterr().err
    assert "no row remains" in load_error(tmp_path, "a,b,c\n1,,0\n,1,1\n", missing="drop")


def test_every_row_is_used_or_counted(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rows, "CHUNK_BYTES", 300)
    lines = [f"{i + 1},{'xy'[i % 2]}\n" for i in range(100)]
    lines[10] = "1,2,3\n"
    lines[20] = "5,\n"
    lines[30] = "-1,x\n"
    lines[31] = "7,\n"
    lines[90] = "0,y\n"
    keys = {"pipeline": [{"type": "log"}, {"type": "passthrough"}], "test": 0.0}
    data = load(tmp_path, "".join(["a,y\n", *lines]), on_error="skip", **keys)
    kept = [i + 1 for i in range(100) if i not in (10, 20, 30, 31, 90)]
    np.testing.assert_allclose(np.exp(data.train.features()[:, 0]), kept, rtol=1e-5)
    assert data.train.labels().tolist() == [(a - 1) % 2 for a in kept]
    notes = capsys.readouterr().err.replace(f"{tmp_path}/mine.csv: ", "")
    assert "skipped 1 of 100 rows" in notes
    assert "left out 2 of 99 rows without a label, such as line 22" in notes
    assert "left out 2 of 99 rows as invalid (data.on_error), such as line 32: column 'a'" in notes
    assert "line 3: column 'a' is -1" in load_error(tmp_path, "a,y\n1,x\n-1,y\n2,x\n", **keys)


def test_pixels_keep_their_positions(tmp_path: Path) -> None:
    text = "edge,a,b,label\n" + "0,255,0,x\n0,,51,y\n0,51,102,x\n" * 9
    data = load(tmp_path, text, rescale_pixels=True, test=0.0)
    np.testing.assert_allclose(
        data.train.features()[:3], [[0, 1, 0], [0, 0.6, 0.2], [0, 0.2, 0.4]], rtol=1e-6
    )


def test_pipeline_is_fitted_on_training_rows_only(tmp_path: Path) -> None:
    text = csv_text({"a": np.arange(50) ** 2, "b": [f"v{i}" for i in range(50)], "y": [0, 1] * 25})
    steps = [{"type": "standardize", "columns": "a"}, {"type": "one_hot", "columns": "b"}]
    data = load(tmp_path, text, pipeline=steps, test=0.3, validation=0.3)
    assert data.train.features()[:, 0].mean() == pytest.approx(0, abs=1e-6)
    assert data.features == 1 + len(data.train)
    assert not data.test.features()[:, 1:].any()
    assert not data.validation.features()[:, 1:].any()


DAYS = [f"{day:02}/{month:02}/2024" for day in range(1, 13) for month in range(1, 13)]


@pytest.mark.parametrize("on_error", ["error", "skip"])
@pytest.mark.parametrize(
    ("usual", "late", "expected"),
    [
        (DAYS, "25/01/2024", [("date", "%d/%m/%Y")]),
        (["00001", "00002", "00003"], "K1A", [("category", "%Y-%m-%d")]),
        (["1", "2", "3"], "2.5", [("number", "%Y-%m-%d")]),
        (["101", "102", "103"], "007", [("number", "%Y-%m-%d")]),
        ([""], "word", []),
        (["false"], "word", []),
    ],
)
def test_a_cell_outside_the_sample_costs_no_row(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    usual: list[str],
    late: str,
    expected: list[tuple[str, str]],
    on_error: str,
) -> None:
    data = load_with_late_cell(tmp_path, monkeypatch, usual, late, on_error)
    assert len(data.train) + len(data.test) == 5000
    inputs = json.loads(data.schema.tabular.pipeline)["inputs"]
    assert [(one["kind"], one["format"]) for one in inputs if one["name"] == "a"] == expected


@pytest.mark.parametrize("usual", [["0", "1", "2"], ["true", "false"]])
@pytest.mark.parametrize(
    ("on_error", "kind", "total"), [("error", "category", 5000), ("skip", "number", 4999)]
)
def test_a_late_word_among_few_values_is_a_category_or_a_skipped_row(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    usual: list[str],
    on_error: str,
    kind: str,
    total: int,
) -> None:
    data = load_with_late_cell(tmp_path, monkeypatch, usual, "maybe", on_error)
    assert len(data.train) + len(data.test) == total
    assert json.loads(data.schema.tabular.pipeline)["inputs"][0]["kind"] == kind


def test_a_late_word_among_many_numbers_is_an_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(DataError, match="line 4995: column 'a' is 'x'"):
        load_with_late_cell(tmp_path, monkeypatch, list(map(str, range(997))), "x", "error")


def load_with_late_cell(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, usual: list[str], late: str, on_error: str
) -> Dataset:
    """Load 5,000 rows whose column "a" has ``late`` once, in a row that the samples miss."""
    monkeypatch.setattr(training, "SAMPLE_ROWS", 100)
    cells = [late if n == 4993 else usual[n % len(usual)] for n in range(5000)]
    lines = (f"{cell},{n % 101},{n % 2}\n" for n, cell in enumerate(cells))
    return load(tmp_path, "a,b,y\n" + "".join(lines), on_error=on_error)


def test_large_table_is_parsed_once_and_fitted_on_a_uniform_sample(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(training, "SAMPLE_ROWS", 1000)
    parsed = []
    report = parsing.ParsedRows.report
    monkeypatch.setattr(parsing.ParsedRows, "report", lambda *a: (parsed.append(1), report(*a)))
    text = csv_text({"a": np.arange(20_000) + 0.5, "y": ["x"] * 15_000 + ["y"] * 4999 + ["z"]})
    steps = [{"type": "standardize"}]
    data = load(tmp_path, text, pipeline=steps)
    assert (len(parsed), data.class_names) == (1, ("x", "y", "z"))
    assert 0 < abs(data.train.features().mean(dtype=np.float64)) < 0.01
    monkeypatch.setattr(rows, "CHUNK_BYTES", 10_000)
    other = load_text(tmp_path / "other.csv", text, pipeline=steps)
    assert other.fingerprint() == data.fingerprint()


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
    assert [*load(tmp_path, PEOPLE, **keys).schema.tabular.columns] == names


def test_numeric_column_names(tmp_path: Path) -> None:
    text = "".join(f"{i / 7:.2f},{i * 3 % 5},{i % 2},{i / 3:.2f}\n" for i in range(20))
    data = load(tmp_path, f"2019,2020,2021,2022\n{text}", label=2021, drop=0, standardize=False)
    assert (data.schema.tabular.labels, data.features) == (("2021",), 2)


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"drop": "nmae"}, "no column named 'nmae' (did you mean 'name'?)"),
        ({"columns": [9]}, "index 9 in data.columns is out of range: the file has 7 columns"),
        ({"drop": "label"}, "data.drop includes the label column 'label'"),
        ({"columns": ["label"]}, "no feature columns remain"),
        ({"columns": ["name"]}, "no usable feature column remains: column 'name' looks like"),
    ],
)
def test_column_selection_errors(tmp_path: Path, keys: dict[str, object], message: str) -> None:
    assert message in load_error(tmp_path, PEOPLE, **keys)


def test_wide_table(tmp_path: Path) -> None:
    names = ",".join(f"gene{i}" for i in range(1000))
    low, high = (",".join([cell] * 1000) for cell in ("1.25", "2.5"))
    assert load(tmp_path, f"{names},label\n" + f"{low},x\n{high},y\n" * 5).features == 1000


def test_class_names_must_be_unicode() -> None:
    with pytest.raises(DataError, match="is not valid Unicode: rename it"):
        fit_label_encoder(["caf\udce9", "tea"], "photos", None)
