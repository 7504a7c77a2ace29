"""A model trained on tabular data matches its columns in prediction inputs by name or position."""

import json
import tracemalloc
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from safetensors import safe_open

import nodes
from nodes.builtin.data.tabular import sql
from nodes.builtin.inference.trained import TrainedModel
from nodes.cli import model as commands
from nodes.cli.describe import summary
from nodes.errors import DataError, ModelError
from tests.harness.tables import build_model, feature_names, read_inputs
from tests.harness.tables import csv_text as text
from tests.unit.nodes.builtin.inference.test_trained import edit_metadata

ROWS = 120
RNG = np.random.default_rng(4)
TABLE = {
    "a": np.round(RNG.normal(size=ROWS), 3).tolist(),
    "b": np.round(RNG.normal(5, 2, size=ROWS), 3).tolist(),
    "size": ["S", "M", "L", "XL"] * 30,
    "new": ["True", "False", "False"] * 40,
    "colour": ["red", "green", "blue"] * 40,
}


@pytest.fixture
def model(tmp_path: Path) -> TrainedModel:
    return build_model(tmp_path, text(TABLE), label="colour")


def predict(model: TrainedModel, directory: Path, content: str) -> np.ndarray:
    (directory / "new.csv").write_text(content)
    return model.predict(directory / "new.csv")


def test_columns_are_matched_by_name_in_any_order(
    tmp_path: Path, model: TrainedModel, capsys: pytest.CaptureFixture[str]
) -> None:
    expected = predict(model, tmp_path, text(TABLE))
    assert expected.shape == (ROWS, 3)
    assert not capsys.readouterr().err
    reordered = {name: TABLE[name] for name in ("new", "size", "b", "a")}
    np.testing.assert_array_equal(predict(model, tmp_path, text(reordered)), expected)
    more = {"id": range(ROWS), **reordered, "colour": TABLE["colour"], "note": ["x"] * ROWS}
    np.testing.assert_array_equal(predict(model, tmp_path, text(more)), expected)
    assert "ignoring columns not used in training: 'id', 'note'" in capsys.readouterr().err
    columns = list(model.schema.tabular.columns)
    assert (columns, model.schema.tabular.labels) == (["a", "b", "size", "new"], ("colour",))


@pytest.mark.parametrize(
    ("names", "missing"),
    [(("e", "f", "g", "h"), "'a', 'b', 'size', 'new'"), (("a", "b"), "'size', 'new'")],
)
def test_missing_column_error_names_it(
    tmp_path: Path, model: TrainedModel, names: tuple[str, ...], missing: str
) -> None:
    table = dict(zip(names, TABLE.values(), strict=False))
    with pytest.raises(
        DataError, match=rf"missing columns that the model was trained on: {missing} \(found"
    ):
        predict(model, tmp_path, text(table))


def test_headerless_file_uses_the_training_order(
    tmp_path: Path, model: TrainedModel, capsys: pytest.CaptureFixture[str]
) -> None:
    expected = predict(model, tmp_path, text(TABLE))
    features = {name: TABLE[name] for name in ("a", "b", "size", "new")}
    actual = predict(model, tmp_path, text(features, header=False))
    np.testing.assert_array_equal(actual, expected)
    numbered = dict(zip("0123", features.values(), strict=True))
    np.testing.assert_array_equal(predict(model, tmp_path, text(numbered)), expected)
    assert capsys.readouterr().err.count("assuming the training order ('a', 'b'") == 2
    with pytest.raises(DataError, match="has 3 columns, but the model expects 4"):
        predict(model, tmp_path, text({"0": TABLE["a"], "1": TABLE["b"], "2": TABLE["size"]}))


@pytest.mark.parametrize(("label", "dropped"), [("a", "new"), ("colour", "b"), ("size", "a")])
def test_headerless_columns_are_matched_by_training_position(
    tmp_path: Path, label: str, dropped: str
) -> None:
    positions = {name: position for position, name in enumerate(TABLE)}
    keys = {"label": positions[label], "drop": positions[dropped], "classes": ROWS}
    whole = text(TABLE, header=False)
    (tmp_path / "test.csv").write_text(whole)
    model = build_model(tmp_path, whole, test_path=tmp_path / "test.csv", **keys)
    expected = read_features_of(model, tmp_path, whole)
    assert expected.shape[1] == model.schema.features
    features = {name: column for name, column in TABLE.items() if name != label}
    actual = read_features_of(model, tmp_path, text(features, header=False))
    np.testing.assert_array_equal(actual, expected)
    del features[dropped]
    alone = read_features_of(model, tmp_path, text(features, header=False))
    np.testing.assert_array_equal(alone, expected)
    with pytest.raises(DataError, match=r"expects 4 \(including those left out in training"):
        predict(model, tmp_path, "1,2\n")


def test_short_file_uses_the_training_decimal_separator(tmp_path: Path) -> None:
    rows = "".join(f"{i % 9},5;{i % 7},25;{'xy'[i % 2]}\n" for i in range(60))
    model = build_model(tmp_path, f"a;b;label\n{rows}", standardize=False)
    assert read_features_of(model, tmp_path, "a;b\n1,125;1,500\n").tolist() == [[1.125, 1.5]]


def test_unknown_category_warns_and_encodes_as_zeros(
    tmp_path: Path, model: TrainedModel, capsys: pytest.CaptureFixture[str]
) -> None:
    table = {**TABLE, "size": ["XXL", *TABLE["size"][1:]]}
    features = read_features_of(model, tmp_path, text(table))
    sizes = [name.startswith("size=") for name in feature_names(model.schema)]
    assert features[:2, sizes].tolist() == [[0, 0, 0, 0], [0, 1, 0, 0]]  # L, M, S, XL
    assert "categories not seen in training in 'size' (1 row, such as 'XXL')" in (
        capsys.readouterr().err
    )


def read_features_of(model: TrainedModel, directory: Path, content: str) -> np.ndarray:
    (directory / "new.csv").write_text(content)
    return read_inputs(directory / "new.csv", model.schema)[0]


def test_label_column_is_matched_by_name(tmp_path: Path, model: TrainedModel) -> None:
    path = tmp_path / "new.csv"
    path.write_text(text({name: TABLE[name] for name in reversed(TABLE)}))
    _, y = read_inputs(path, model.schema, labeled=True)
    assert [model.class_names[code] for code in y] == TABLE["colour"]
    for name in ("truth", "2024"):  # a numeric name takes precedence over an index
        path.write_text(text({**TABLE, "colour": TABLE["size"], name: TABLE["colour"]}))
        _, y = read_inputs(path, model.schema, labeled=True, label=name, header=True)
        assert [model.class_names[code] for code in y] == TABLE["colour"]
    path.write_text(text({name: TABLE[name] for name in ("a", "b", "size", "new")}))
    with pytest.raises(DataError, match="no label column 'colour'"):
        read_inputs(path, model.schema, labeled=True)


def test_imputation_warns_if_training_had_no_missing_values(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    model = build_model(tmp_path, text(TABLE), label="colour", test=0.0)
    expected = model.predict([[1, float(np.median(TABLE["b"])), "M", True]])
    capsys.readouterr()
    actual = predict(model, tmp_path, "a,b,size,new\n1,,M,True\n")
    np.testing.assert_allclose(actual, expected, rtol=1e-5)
    stderr = capsys.readouterr().err
    assert "new.csv: imputed missing values in 'b' (1 row)" in stderr
    single = {"a": 1, "size": "M", "new": True}
    for empty in (None, np.nan, [pd.NA]):
        np.testing.assert_array_equal(model.predict({**single, "b": empty}), actual)
        assert "data: imputed missing values in 'b' (1 row)\n" in capsys.readouterr().err
    np.testing.assert_array_equal(model.predict([[1, np.nan, "M", True]]), actual)


def test_numeric_array_may_contain_nan(tmp_path: Path) -> None:
    numbers = {name: TABLE[name] for name in ("a", "b", "colour")}
    model = build_model(tmp_path, text(numbers), label="colour")
    expected = model.predict({"a": 1, "b": None})
    np.testing.assert_array_equal(model.predict(np.array([[1, np.nan]])), expected)


def test_predict_accepts_a_dict(tmp_path: Path, model: TrainedModel) -> None:
    expected = predict(model, tmp_path, text(TABLE))
    np.testing.assert_array_equal(model.predict({**TABLE, "more": range(ROWS)}), expected)
    single = {name: column[7] for name, column in TABLE.items()}
    np.testing.assert_array_equal(model.predict(single), expected[7:8])
    np.testing.assert_array_equal(model.predict([single, single]), expected[[7, 7]])
    np.testing.assert_array_equal(model.predict(pd.Series(single)[::-1]), expected[7:8])
    assert model.predict_classes(single).tolist() == [model.class_names[expected[7].argmax()]]
    with pytest.raises(DataError, match="missing columns .*: 'b'"):
        model.predict({"a": 1, "size": "M", "new": True})
    with pytest.raises(DataError, match=r"different lengths \('a': 2, 'b': 1"):
        model.predict({**single, "a": [1, 2]})


def test_invalid_column_values_are_rejected(model: TrainedModel) -> None:
    single = {name: column[7] for name, column in TABLE.items()}
    for odd, message in (
        ([[1.0, 2.0]], "column 'b' has the type list"),
        (np.array(["2024-01-31"], "M8[ns]"), "column 'b' has the type timestamp"),
        ("high", "data: row 0: column 'b' is 'high', not a number"),
    ):
        with pytest.raises(DataError, match=message):
            model.predict({**single, "b": odd})


def test_model_without_column_names_rejects_a_dict(tmp_path: Path) -> None:
    model = build_model(
        tmp_path, text(TABLE, header=False).replace("True", "1").replace("False", "0")
    )
    with pytest.raises(DataError, match="trained without column names"):
        model.predict({"a": 1})


def test_invalid_pipeline_is_rejected_on_load(model: TrainedModel) -> None:
    with safe_open(model.path, "numpy") as file:
        table = json.loads(file.metadata()["model"])["tabular"]
    for edits, message in (
        ({"pipeline": "{}"}, "corrupt: invalid pipeline"),
        ({"pipeline": table["pipeline"].replace('"XL"', '"XL","XXL"')}, "its pipeline makes"),
        ({"columns": table["columns"][1:]}, "does not read the data's columns"),
        ({"labels": ["other"]}, "must list each label"),
    ):
        edit_metadata(model.path, tabular=table | edits)
        with pytest.raises(ModelError, match=message):
            nodes.load(model.path)


FEATURES = ("a", "b", "size", "new")


def test_predict_accepts_rows_in_training_order(tmp_path: Path, model: TrainedModel) -> None:
    expected = predict(model, tmp_path, text(TABLE))
    rows = [list(row) for row in zip(*(TABLE[name] for name in FEATURES), strict=True)]
    booleans = [[*row[:3], row[3] == "True"] for row in rows]
    for given in (
        rows,
        booleans,
        list(map(tuple, booleans)),
        np.array(booleans, object),
        np.array(rows),
    ):
        np.testing.assert_array_equal(model.predict(given), expected)
    assert model.predict_classes(booleans[:1]).tolist() == [model.class_names[expected[0].argmax()]]


@pytest.mark.parametrize(
    "library", ["pandas", "pyarrow", pytest.param("polars", marks=pytest.mark.integration)]
)
def test_data_frames_behave_like_files(tmp_path: Path, model: TrainedModel, library: str) -> None:
    expected = predict(model, tmp_path, text(TABLE))
    columns = {**dict(reversed(TABLE.items())), "new": [value == "True" for value in TABLE["new"]]}
    make = pa.table if library == "pyarrow" else pytest.importorskip(library).DataFrame
    np.testing.assert_array_equal(model.predict(make(columns)), expected)
    loss = nodes.evaluate(model, tmp_path / "new.csv", device="numpy")["loss"]
    assert nodes.evaluate(model, make(columns), device="numpy")["loss"] == loss
    y = columns.pop("colour")
    assert nodes.evaluate(model, (make(columns), y), device="numpy")["loss"] == loss


def test_a_single_row_is_read_with_the_training_types(tmp_path: Path) -> None:
    days = [f"{day % 28 + 1}/{day // 28 + 1}/2024" for day in range(ROWS)]
    table = {"day": days, "code": ["007", "7", "x"] * 40, "colour": TABLE["colour"]}
    model = build_model(tmp_path, text(table))
    expected = predict(model, tmp_path, text(table))
    np.testing.assert_array_equal(
        predict(model, tmp_path, "code,day\n007,4/1/2024\n"), expected[3:4]
    )


def test_rows_are_never_left_out_of_predictions(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    model = build_model(tmp_path, text(TABLE), missing="drop", on_error="skip")
    assert len(predict(model, tmp_path, text({**TABLE, "a": ["", *TABLE["a"][1:]]}))) == ROWS
    commands.evaluate(model.path, tmp_path / "new.csv", json_=True, device="numpy")
    printed = capsys.readouterr()
    assert json.loads(printed.out)["rows"] == ROWS - 1
    assert "left out 1 of 120 rows with missing values" in printed.err
    with pytest.raises(DataError, match="line 2: column 'a' is 'x', not a number"):
        predict(model, tmp_path, text({**TABLE, "a": ["x", *TABLE["a"][1:]]}))


def test_a_models_query_runs_only_when_given(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    query = "SELECT a, a / b AS ratio, colour FROM data"
    model = build_model(tmp_path, text(TABLE), sql=query)
    expected = model.predict({"a": TABLE["a"], "ratio": np.divide(TABLE["a"], TABLE["b"])})
    np.testing.assert_array_equal(model.predict(tmp_path / "train.csv", sql=query), expected)
    np.testing.assert_array_equal(model.predict(TABLE, sql=query), expected)
    assert nodes.evaluate(model, sql=query, device="numpy")["rows"] == 24
    monkeypatch.delattr(sql.Query, "__init__")
    with pytest.raises(DataError, match="trained on: 'ratio' .* derive the columns with --sql"):
        nodes.load(model.path).predict(tmp_path / "train.csv")
    with pytest.raises(DataError, match=f"never run implicitly: pass DATA, or --sql '{query}'"):
        nodes.evaluate(model.path, device="numpy")


def test_predict_streams_sparse_rows(tmp_path: Path) -> None:
    steps = [{"type": "hash", "columns": "size", "features": 50_000}]
    model = build_model(tmp_path, text(TABLE), pipeline=steps)
    (tmp_path / "new.csv").write_text(text({name: column * 10 for name, column in TABLE.items()}))
    tracemalloc.start()
    try:
        commands.predict(model.path, tmp_path / "new.csv", tmp_path / "out.npy")
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak < 10 * ROWS * 50_000 * 4 / 2
    np.testing.assert_allclose(np.load(tmp_path / "out.npy")[-ROWS:], model.predict(TABLE), 1e-6)


def test_failed_prediction_leaves_no_file(tmp_path: Path) -> None:
    model = build_model(
        tmp_path, text(TABLE), pipeline=[{"type": "log", "columns": "a", "offset": 9}]
    )
    (tmp_path / "new.csv").write_text(text({**TABLE, "a": [*TABLE["a"][1:], -10]}))
    with pytest.raises(DataError, match="line 121: column 'a' is -10"):
        commands.predict(model.path, tmp_path / "new.csv", tmp_path / "out.csv")
    assert not list(tmp_path.glob("out*"))


def test_summary_shows_the_pipeline(
    model: TrainedModel, capsys: pytest.CaptureFixture[str]
) -> None:
    summary(str(model.path))
    lines = [line.split() for line in capsys.readouterr().out.splitlines()]
    assert ["size", "4", "sparse", "features", "one_hot"] in lines


@pytest.mark.parametrize(
    ("given", "message"),
    [
        (
            [[1, 2, "M"]],
            "row 0 has 3 values, but the model expects 4 values: 'a', 'b', 'size', 'new'",
        ),
        ([[1, 2]], "row 0 has 2 values, but the model expects 4 values: 'a', 'b', 'size', 'new'"),
        ([[1, 2, "M", True], [1]], "row 1 has 1 value, but the model expects 4 values: 'a'"),
        ([1, 2, "M", True], "expected a list of rows, each with 4 values: 'a', 'b', 'size', 'new'"),
        (5, "expected a list of rows"),
        ([], "expected a list of rows"),
    ],
)
def test_wrong_row_width_error_lists_the_columns(
    model: TrainedModel, given: Any, message: str
) -> None:
    with pytest.raises(DataError, match=message):
        model.predict(given)


def test_python_booleans_match_lowercase_categories(tmp_path: Path) -> None:
    words = ["true", "false", "unknown", "true"] * 30
    model = build_model(tmp_path, text({**TABLE, "new": words}), label="colour")
    single = {"a": 1, "b": 2, "size": "M"}
    np.testing.assert_array_equal(
        model.predict({**single, "new": True}), model.predict({**single, "new": "true"})
    )
    assert (model.predict([[1, 2, "M", True]]) != model.predict([[1, 2, "M", False]])).any()


def test_boolean_labels_are_predicted_as_booleans(tmp_path: Path) -> None:
    assert build_model(tmp_path, text(TABLE), label="new").predict_classes(TABLE).dtype == np.bool_


def test_columns_in_another_spelling_are_pointed_out(tmp_path: Path, model: TrainedModel) -> None:
    table = {"Size_" if name == "size" else name: values for name, values in TABLE.items()}
    with pytest.raises(DataError, match=r"\): rename 'Size_' to 'size'$"):
        predict(model, tmp_path, text(table))


def test_late_decimal_comma_applies_to_every_column(tmp_path: Path) -> None:
    rows = [f"{1 + n % 9},{101 + n};{n % 7};{'ab'[n % 2]}\n" for n in range(ROWS)]
    trained = build_model(tmp_path, "x;z;y\n" + "".join(rows) + "1,500;0,5;a\n", test=0.0)
    x = read_inputs(tmp_path / "train.csv", trained.schema)[0][:, 0]
    np.testing.assert_allclose([x.mean(), x.std()], [0, 1], atol=1e-5)


@pytest.mark.parametrize("tail", ["", "3,4,\n"])  # which makes the file irregular
def test_row_of_missing_values_gets_its_prediction(tmp_path: Path, tail: str) -> None:
    trained = build_model(tmp_path, text({name: TABLE[name] for name in ("a", "b", "colour")}))
    expected = trained.predict({"a": [1, None, 2], "b": [5, None, 6]})
    found = predict(trained, tmp_path, "a,b\n1,5\n,\n\n2,6\n" + tail)
    np.testing.assert_array_equal(found[:3], expected)
    with pytest.raises(DataError, match="line 4: column 'a'"):
        predict(trained, tmp_path, "a,b\n1,5\n,\nx,6\n" + tail)


def test_columns_as_dicts_give_their_values(model: TrainedModel) -> None:
    frame = pd.DataFrame(TABLE)
    np.testing.assert_array_equal(model.predict(frame.to_dict()), model.predict(frame))
    with pytest.raises(DataError, match="column 'b' has other keys than"):
        model.predict({"a": {0: 1, 1: 2}, "b": {1: 2, 2: 3}})


def test_reordered_file_has_no_test_split(tmp_path: Path) -> None:
    table = {name: TABLE[name] for name in ("size", "colour")}  # whose order changes no statistic
    trained = build_model(tmp_path, text(table))
    assert nodes.evaluate(trained, device="numpy")
    (tmp_path / "train.csv").write_text(text({name: table[name][::-1] for name in table}))
    with pytest.raises(DataError, match="test split"):
        nodes.evaluate(trained, device="numpy")


@pytest.mark.parametrize("suffix", ["", " €"])
def test_single_column_with_decimal_commas(tmp_path: Path, suffix: str) -> None:
    rows = "".join(f"{n},50{suffix};{'ab'[n % 2]}\n" for n in range(1, 60))
    schema = build_model(tmp_path, "price;y\n" + rows, standardize=False).schema
    (tmp_path / "new.csv").write_text(f"price\n1,125{suffix}\n")
    for data in (tmp_path / "new.csv", {"price": [1.125]}):
        assert read_inputs(data, schema)[0].tolist() == [[1.125]]


@pytest.mark.parametrize("cell", ["x", "1,2"])
def test_an_evaluation_gives_its_own_advice_for_an_invalid_row(tmp_path: Path, cell: str) -> None:
    model = build_model(tmp_path, text(TABLE))
    (tmp_path / "new.csv").write_text(text({**TABLE, "a": [*TABLE["a"][:-1], cell]}))
    with pytest.raises(DataError, match=r"line 121.*, or leave out such rows: filter with --sql"):
        commands.evaluate(model.path, tmp_path / "new.csv", device="numpy")
