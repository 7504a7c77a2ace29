"""A model trained on a table matches its columns in prediction inputs by name or position."""

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors import safe_open

import nodes
from nodes.data import DataConfig, load_dataset
from nodes.data.readers.rows import read_features, read_labeled
from nodes.errors import DataError
from nodes.inference.trained import TrainedModel
from nodes.models import Model, ModelConfig
from nodes.models.file import write_model
from nodes.reports.evaluation import data_layout
from tests.unit.inference.test_trained import rewrite

ROWS = 120
RNG = np.random.default_rng(4)
TABLE = {
    "a": np.round(RNG.normal(size=ROWS), 3).tolist(),
    "b": np.round(RNG.normal(5, 2, size=ROWS), 3).tolist(),
    "size": ["S", "M", "L", "XL"] * 30,
    "new": ["True", "False", "False"] * 40,
    "colour": ["red", "green", "blue"] * 40,
}


def text(table: dict[str, list[object]], *, header: bool = True) -> str:
    rows = [list(table)] if header else []
    rows += list(map(list, zip(*table.values(), strict=True)))
    return "".join(",".join(map(str, row)) + "\n" for row in rows)


def build_model(directory: Path, content: str, **data: object) -> TrainedModel:
    """Save a randomly initialized model for a table, as training would, and load it."""
    path = directory / "train.csv"
    path.write_text(content)
    config = DataConfig.model_validate({"path": path, **data})
    dataset = load_dataset(config)
    model = Model.for_dataset(ModelConfig.model_validate({"layers": [{"units": 5}, {}]}), dataset)
    recipe = json.dumps({"data": {**config.model_dump(mode="json"), "path": None, "source": "csv"}})
    model_file = directory / "model.safetensors"
    write_model(model_file, model.initial_weights(3), model, dataset.schema, recipe)
    return nodes.load(model_file)


@pytest.fixture
def model(tmp_path: Path) -> TrainedModel:
    return build_model(tmp_path, text(TABLE), label="colour")


def predict(model: TrainedModel, directory: Path, content: str) -> np.ndarray:
    (directory / "new.csv").write_text(content)
    return model.predict(read_features(directory / "new.csv", *data_layout(model, None, None)))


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
    columns = [column.name for column in model.schema.columns]
    assert (columns, model.schema.label) == (["a", "b", "size", "new"], "colour")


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
    with pytest.raises(DataError, match=r"expects 4 \(including those dropped in training"):
        predict(model, tmp_path, "1,2\n")


def test_short_file_uses_the_training_decimal_separator(tmp_path: Path) -> None:
    rows = "".join(f"{i % 9},5;{i % 7},25;{'xy'[i % 2]}\n" for i in range(60))
    model = build_model(tmp_path, f"a;b;label\n{rows}", decimal=",")
    assert read_features_of(model, tmp_path, "a;b\n1,125;1,500\n").tolist() == [[1.125, 1.5]]


def test_unknown_category_warns_and_encodes_as_zeros(
    tmp_path: Path, model: TrainedModel, capsys: pytest.CaptureFixture[str]
) -> None:
    table = {**TABLE, "size": ["XXL", *TABLE["size"][1:]]}
    features = read_features_of(model, tmp_path, text(table))
    assert features[0, 2:6].tolist() == [0, 0, 0, 0]
    assert features[1, 2:6].tolist() == [0, 1, 0, 0]  # L, M, S, XL
    assert "'size' has 1 row with a category not seen in training, such as 'XXL'" in (
        capsys.readouterr().err
    )


def read_features_of(model: TrainedModel, directory: Path, content: str) -> np.ndarray:
    (directory / "new.csv").write_text(content)
    return np.asarray(read_features(directory / "new.csv", *data_layout(model, None, None)))


def test_label_column_is_matched_by_name(tmp_path: Path, model: TrainedModel) -> None:
    path = tmp_path / "new.csv"
    path.write_text(text({name: TABLE[name] for name in reversed(TABLE)}))
    rows = read_labeled(path, *data_layout(model, None, None))
    assert [model.class_names[code] for code in rows.y] == TABLE["colour"]
    for name in ("truth", "2024"):  # a numeric name takes precedence over an index
        path.write_text(text({**TABLE, "colour": TABLE["size"], name: TABLE["colour"]}))
        rows = read_labeled(path, *data_layout(model, name, True))
        assert [model.class_names[code] for code in rows.y] == TABLE["colour"]
    path.write_text(text({name: TABLE[name] for name in ("a", "b", "size", "new")}))
    with pytest.raises(DataError, match="no label column 'colour'"):
        read_labeled(path, *data_layout(model, None, None))


def test_missing_values_use_the_training_mean(tmp_path: Path) -> None:
    incomplete = {**TABLE, "b": ["", *TABLE["b"][1:]], "size": ["", *TABLE["size"][1:]]}
    for standardize in (True, False):
        model = build_model(
            tmp_path,
            text(incomplete),
            label="colour",
            missing="mean",
            standardize=standardize,
            test=0.0,
        )
        mean = float(np.mean(TABLE["b"][1:]))
        given = {"a": 1.0, "b": mean, "size": "", "new": True}
        expected = model.predict(given)
        np.testing.assert_allclose(model.predict({**given, "b": None}), expected, rtol=1e-5)
        actual = predict(model, tmp_path, "a,b,size,new\n1,,,True\n1,NA,,True\n")
        np.testing.assert_allclose(actual, np.repeat(expected, 2, axis=0), rtol=1e-5)


def test_imputation_warns_if_training_had_no_missing_values(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    model = build_model(tmp_path, text(TABLE), label="colour", test=0.0)
    expected = model.predict([[1, float(np.mean(TABLE["b"])), "M", True]])
    capsys.readouterr()
    actual = predict(model, tmp_path, "a,b,size,new\n1,,M,True\n")
    np.testing.assert_allclose(actual, expected, rtol=1e-5)
    stderr = capsys.readouterr().err
    assert "new.csv: imputed 1 missing value ('b': 1) with the training mean" in stderr
    single = {"a": 1, "size": "M", "new": True}
    for empty in (None, np.nan, np.array([NotAvailable()])):
        np.testing.assert_array_equal(model.predict({**single, "b": empty}), actual)
        assert "imputed 1 missing value with the training mean\n" in capsys.readouterr().err
    np.testing.assert_array_equal(model.predict([[1, np.nan, "M", True]]), actual)


def test_numeric_array_may_contain_nan(tmp_path: Path) -> None:
    numbers = {name: TABLE[name] for name in ("a", "b", "colour")}
    model = build_model(tmp_path, text(numbers), label="colour")
    expected = model.predict({"a": 1, "b": None})
    np.testing.assert_array_equal(model.predict(np.array([[1, np.nan]])), expected)


def test_missing_values_are_rejected_without_stored_means(tmp_path: Path) -> None:
    model = build_model(tmp_path, text(TABLE), label="colour", standardize=False)
    with pytest.raises(DataError, match=r"new\.csv: line 2: missing value in column 'b'"):
        predict(model, tmp_path, "a,b,size,new\n1,,M,True\n")
    with pytest.raises(DataError, match="missing value in column 'b'"):
        model.predict({"a": 1, "b": np.array([NotAvailable()]), "size": "M", "new": True})


def test_predict_accepts_a_dict(tmp_path: Path, model: TrainedModel) -> None:
    expected = predict(model, tmp_path, text(TABLE))
    np.testing.assert_array_equal(model.predict({**TABLE, "more": 1}), expected)
    single = {name: column[7] for name, column in TABLE.items()}
    np.testing.assert_array_equal(model.predict(single), expected[7:8])
    assert model.predict_classes(single).tolist() == [model.class_names[expected[7].argmax()]]
    with pytest.raises(DataError, match="missing columns .*: 'b'"):
        model.predict({"a": 1, "size": "M", "new": True})
    with pytest.raises(DataError, match=r"different lengths \('a': 2, 'b': 1"):
        model.predict({**single, "a": [1, 2]})


class NotAvailable:
    """Mimics the comparison behavior of pandas.NA."""

    def __ne__(self, other: object) -> Any:
        return self

    def __bool__(self) -> bool:
        raise TypeError("boolean value of NA is ambiguous")


def test_invalid_column_values_are_rejected(model: TrainedModel) -> None:
    single = {name: column[7] for name, column in TABLE.items()}
    for odd, text in (
        ([[1.0], [2.0, 3.0]], "column 'b' must have one value per row"),
        (np.array(["2024-01-31"], "M8[ns]"), "column 'b' has dtype datetime64"),
    ):
        with pytest.raises(DataError, match=text):
            model.predict({**single, "b": odd})


def test_model_without_column_names_rejects_a_dict(tmp_path: Path) -> None:
    model = build_model(
        tmp_path, text(TABLE, header=False).replace("True", "1").replace("False", "0")
    )
    assert [column.name for column in model.schema.columns] == [""] * 4
    with pytest.raises(DataError, match="trained without column names"):
        model.predict({"a": 1})


def test_model_without_column_metadata_reads_columns_in_order(tmp_path: Path) -> None:
    numbers = {"a": TABLE["a"], "b": TABLE["b"], "colour": TABLE["colour"]}
    new = build_model(tmp_path, text(numbers), label="colour")
    with safe_open(new.path, "numpy") as file:
        metadata = json.loads(file.metadata()["model"])
    metadata |= {"columns": [], "label": "", "layout": None}
    rewrite(new.path, {"model": json.dumps(metadata), "checksum": None})
    old = nodes.load(new.path)
    assert old.schema.columns == ()
    actual = predict(old, tmp_path, text(numbers))
    np.testing.assert_array_equal(actual, new.predict(numbers))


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


class Frame:
    """A minimal stand-in for pandas.DataFrame: named columns that are arrays."""

    def __init__(self, **columns: object) -> None:
        self._columns = {name: np.array(column) for name, column in columns.items()}

    def keys(self) -> list[str]:
        return list(self._columns)

    def __getitem__(self, name: str) -> np.ndarray:
        return self._columns[name]


def test_predict_accepts_a_data_frame(tmp_path: Path, model: TrainedModel) -> None:
    expected = predict(model, tmp_path, text(TABLE))
    booleans = [value == "True" for value in TABLE["new"]]
    np.testing.assert_array_equal(model.predict(Frame(**{**TABLE, "new": booleans})), expected)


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
