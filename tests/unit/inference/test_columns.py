"""A model that was trained on a table finds its columns in later files, by their names."""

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
from tests.unit.inference.test_trained import changed

ROWS = 120
CHANCE = np.random.default_rng(4)
TABLE = {
    "a": np.round(CHANCE.normal(size=ROWS), 3).tolist(),
    "b": np.round(CHANCE.normal(5, 2, size=ROWS), 3).tolist(),
    "size": ["S", "M", "L", "XL"] * 30,
    "new": ["True", "False", "False"] * 40,
    "colour": ["red", "green", "blue"] * 40,
}


def text(table: dict[str, list[object]], *, header: bool = True) -> str:
    rows = [list(table)] if header else []
    rows += list(map(list, zip(*table.values(), strict=True)))
    return "".join(",".join(map(str, row)) + "\n" for row in rows)


def model_of(folder: Path, content: str, **data: object) -> TrainedModel:
    """Write a model with random weights for a table, as a run does, and load it."""
    path = folder / "train.csv"
    path.write_text(content)
    config = DataConfig.model_validate({"path": path, **data})
    dataset = load_dataset(config)
    model = Model.for_dataset(ModelConfig.model_validate({"layers": [{"units": 5}, {}]}), dataset)
    recipe = json.dumps({"data": {**config.model_dump(mode="json"), "path": None, "source": "csv"}})
    place = folder / "model.safetensors"
    write_model(place, model.initial_weights(3), model, dataset.schema, recipe)
    return nodes.load(place)


@pytest.fixture
def model(tmp_path: Path) -> TrainedModel:
    return model_of(tmp_path, text(TABLE), label="colour")


def predict(model: TrainedModel, folder: Path, content: str) -> np.ndarray:
    (folder / "new.csv").write_text(content)
    return model.predict(read_features(folder / "new.csv", *data_layout(model, None, None)))


def test_columns_are_found_by_name_in_any_order(
    tmp_path: Path, model: TrainedModel, capsys: pytest.CaptureFixture[str]
) -> None:
    wanted = predict(model, tmp_path, text(TABLE))
    assert wanted.shape == (ROWS, 3)
    assert not capsys.readouterr().err
    reordered = {name: TABLE[name] for name in ("new", "size", "b", "a")}
    np.testing.assert_array_equal(predict(model, tmp_path, text(reordered)), wanted)
    more = {"id": range(ROWS), **reordered, "colour": TABLE["colour"], "note": ["x"] * ROWS}
    np.testing.assert_array_equal(predict(model, tmp_path, text(more)), wanted)
    assert "passed over, as the model does not know them: 'id', 'note'" in capsys.readouterr().err
    columns = [column.name for column in model.schema.columns]
    assert (columns, model.schema.label) == (["a", "b", "size", "new"], "colour")


@pytest.mark.parametrize(
    ("names", "missing"),
    [(("e", "f", "g", "h"), "'a', 'b', 'size', 'new'"), (("a", "b"), "'size', 'new'")],
)
def test_a_missing_column_is_refused_by_name(
    tmp_path: Path, model: TrainedModel, names: tuple[str, ...], missing: str
) -> None:
    table = dict(zip(names, TABLE.values(), strict=False))
    with pytest.raises(
        DataError, match=f"no column {missing}, which the model was trained on: it has"
    ):
        predict(model, tmp_path, text(table))


def test_a_file_without_names_is_taken_in_order(
    tmp_path: Path, model: TrainedModel, capsys: pytest.CaptureFixture[str]
) -> None:
    wanted = predict(model, tmp_path, text(TABLE))
    features = {name: TABLE[name] for name in ("a", "b", "size", "new")}
    found = predict(model, tmp_path, text(features, header=False))
    np.testing.assert_array_equal(found, wanted)
    numbered = dict(zip("0123", features.values(), strict=True))
    np.testing.assert_array_equal(predict(model, tmp_path, text(numbered)), wanted)
    assert capsys.readouterr().err.count("taken in the order of training ('a', 'b'") == 2
    with pytest.raises(DataError, match="has 3 columns, but the model takes 4"):
        predict(model, tmp_path, text({"0": TABLE["a"], "1": TABLE["b"], "2": TABLE["size"]}))


@pytest.mark.parametrize(("label", "dropped"), [("a", "new"), ("colour", "b"), ("size", "a")])
def test_columns_without_names_are_taken_by_their_places_in_training(
    tmp_path: Path, label: str, dropped: str
) -> None:
    places = {name: place for place, name in enumerate(TABLE)}
    keys = {"label": places[label], "drop": places[dropped], "classes": ROWS}
    whole = text(TABLE, header=False)
    (tmp_path / "test.csv").write_text(whole)
    model = model_of(tmp_path, whole, test_path=tmp_path / "test.csv", **keys)
    wanted = read_features_of(model, tmp_path, whole)
    assert wanted.shape[1] == model.schema.features
    features = {name: column for name, column in TABLE.items() if name != label}
    found = read_features_of(model, tmp_path, text(features, header=False))
    np.testing.assert_array_equal(found, wanted)
    del features[dropped]
    alone = read_features_of(model, tmp_path, text(features, header=False))
    np.testing.assert_array_equal(alone, wanted)
    with pytest.raises(DataError, match="the model takes 4, those that training left out among"):
        predict(model, tmp_path, "1,2\n")


def test_a_short_file_has_the_decimal_commas_of_training(tmp_path: Path) -> None:
    rows = "".join(f"{i % 9},5;{i % 7},25;{'xy'[i % 2]}\n" for i in range(60))
    model = model_of(tmp_path, f"a;b;label\n{rows}", decimal=",")
    assert read_features_of(model, tmp_path, "a;b\n1,125;1,500\n").tolist() == [[1.125, 1.5]]


def test_an_unknown_category_is_told_and_counts_as_none(
    tmp_path: Path, model: TrainedModel, capsys: pytest.CaptureFixture[str]
) -> None:
    table = {**TABLE, "size": ["XXL", *TABLE["size"][1:]]}
    features = read_features_of(model, tmp_path, text(table))
    assert features[0, 2:6].tolist() == [0, 0, 0, 0]
    assert features[1, 2:6].tolist() == [0, 1, 0, 0]  # L, M, S, XL
    assert "'size' has 1 row of a category that the model does not know, such as 'XXL'" in (
        capsys.readouterr().err
    )


def read_features_of(model: TrainedModel, folder: Path, content: str) -> np.ndarray:
    (folder / "new.csv").write_text(content)
    return np.asarray(read_features(folder / "new.csv", *data_layout(model, None, None)))


def test_labels_are_found_by_name_too(tmp_path: Path, model: TrainedModel) -> None:
    path = tmp_path / "new.csv"
    path.write_text(text({name: TABLE[name] for name in reversed(TABLE)}))
    rows = read_labeled(path, *data_layout(model, None, None))
    assert [model.class_names[code] for code in rows.y] == TABLE["colour"]
    for name in ("truth", "2024"):  # a name that is a number comes before an index
        path.write_text(text({**TABLE, "colour": TABLE["size"], name: TABLE["colour"]}))
        rows = read_labeled(path, *data_layout(model, name, True))
        assert [model.class_names[code] for code in rows.y] == TABLE["colour"]
    path.write_text(text({name: TABLE[name] for name in ("a", "b", "size", "new")}))
    with pytest.raises(DataError, match="no label column 'colour'"):
        read_labeled(path, *data_layout(model, None, None))


def test_empty_cells_take_the_mean_of_training(tmp_path: Path) -> None:
    holes = {**TABLE, "b": ["", *TABLE["b"][1:]], "size": ["", *TABLE["size"][1:]]}
    for standardize in (True, False):
        model = model_of(
            tmp_path, text(holes), label="colour", missing="mean", standardize=standardize, test=0.0
        )
        mean = float(np.mean(TABLE["b"][1:]))
        given = {"a": 1.0, "b": mean, "size": "", "new": True}
        wanted = model.predict(given)
        np.testing.assert_allclose(model.predict({**given, "b": None}), wanted, rtol=1e-5)
        found = predict(model, tmp_path, "a,b,size,new\n1,,,True\n1,NA,,True\n")
        np.testing.assert_allclose(found, np.repeat(wanted, 2, axis=0), rtol=1e-5)


def test_a_model_that_had_no_empty_cells_takes_the_mean_and_says_so(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    model = model_of(tmp_path, text(TABLE), label="colour", test=0.0)
    wanted = model.predict([[1, float(np.mean(TABLE["b"])), "M", True]])
    capsys.readouterr()
    found = predict(model, tmp_path, "a,b,size,new\n1,,M,True\n")
    np.testing.assert_allclose(found, wanted, rtol=1e-5)
    said = capsys.readouterr().err
    assert "new.csv: 1 empty cell ('b' 1) count as their column's mean in training" in said
    one = {"a": 1, "size": "M", "new": True}
    for empty in (None, np.nan, np.array([NotAvailable()])):
        np.testing.assert_array_equal(model.predict({**one, "b": empty}), found)
        assert "mean in training stands for 1 empty cell\n" in capsys.readouterr().err
    np.testing.assert_array_equal(model.predict([[1, np.nan, "M", True]]), found)


def test_a_row_of_numbers_may_have_an_empty_cell(tmp_path: Path) -> None:
    numbers = {name: TABLE[name] for name in ("a", "b", "colour")}
    model = model_of(tmp_path, text(numbers), label="colour")
    wanted = model.predict({"a": 1, "b": None})
    np.testing.assert_array_equal(model.predict(np.array([[1, np.nan]])), wanted)


def test_empty_cells_are_refused_by_a_model_that_knows_no_means(tmp_path: Path) -> None:
    model = model_of(tmp_path, text(TABLE), label="colour", standardize=False)
    with pytest.raises(DataError, match=r"new\.csv: line 2: column 'b' is empty"):
        predict(model, tmp_path, "a,b,size,new\n1,,M,True\n")
    with pytest.raises(DataError, match="column 'b' is empty"):
        model.predict({"a": 1, "b": np.array([NotAvailable()]), "size": "M", "new": True})


def test_a_program_gives_columns_by_name(tmp_path: Path, model: TrainedModel) -> None:
    wanted = predict(model, tmp_path, text(TABLE))
    np.testing.assert_array_equal(model.predict({**TABLE, "more": 1}), wanted)
    one = {name: column[7] for name, column in TABLE.items()}
    np.testing.assert_array_equal(model.predict(one), wanted[7:8])
    assert model.predict_classes(one).tolist() == [model.class_names[wanted[7].argmax()]]
    with pytest.raises(DataError, match="no column 'b'"):
        model.predict({"a": 1, "size": "M", "new": True})
    with pytest.raises(DataError, match="not equally long: 'a' 2, 'b' 1"):
        model.predict({**one, "a": [1, 2]})


class NotAvailable:
    """Compares as pandas.NA does."""

    def __ne__(self, other: object) -> Any:
        return self

    def __bool__(self) -> bool:
        raise TypeError("boolean value of NA is ambiguous")


def test_what_a_program_gives_may_be_no_column(model: TrainedModel) -> None:
    one = {name: column[7] for name, column in TABLE.items()}
    for odd, text in (
        ([[1.0], [2.0, 3.0]], "column 'b' must be one value a row"),
        (np.array(["2024-01-31"], "M8[ns]"), "column 'b' holds datetime64"),
    ):
        with pytest.raises(DataError, match=text):
            model.predict({**one, "b": odd})


def test_a_model_of_arrays_has_no_names(tmp_path: Path) -> None:
    model = model_of(tmp_path, text(TABLE, header=False).replace("True", "1").replace("False", "0"))
    assert [column.name for column in model.schema.columns] == [""] * 4
    with pytest.raises(DataError, match="trained without columns' names"):
        model.predict({"a": 1})


def test_model_without_column_metadata_reads_columns_in_order(tmp_path: Path) -> None:
    numbers = {"a": TABLE["a"], "b": TABLE["b"], "colour": TABLE["colour"]}
    new = model_of(tmp_path, text(numbers), label="colour")
    with safe_open(new.path, "numpy") as file:
        facts = json.loads(file.metadata()["model"])
    facts |= {"columns": [], "label": "", "layout": None}
    changed(new.path, {"model": json.dumps(facts), "checksum": None})
    old = nodes.load(new.path)
    assert old.schema.columns == ()
    found = predict(old, tmp_path, text(numbers))
    np.testing.assert_array_equal(found, new.predict(numbers))


FEATURES = ("a", "b", "size", "new")


def test_a_program_gives_rows_in_the_order_of_training(tmp_path: Path, model: TrainedModel) -> None:
    wanted = predict(model, tmp_path, text(TABLE))
    rows = [list(row) for row in zip(*(TABLE[name] for name in FEATURES), strict=True)]
    truth = [[*row[:3], row[3] == "True"] for row in rows]
    for given in (rows, truth, list(map(tuple, truth)), np.array(truth, object), np.array(rows)):
        np.testing.assert_array_equal(model.predict(given), wanted)
    assert model.predict_classes(truth[:1]).tolist() == [model.class_names[wanted[0].argmax()]]


class Frame:
    """Has of a pandas.DataFrame what a model needs: columns by name, which are arrays."""

    def __init__(self, **columns: object) -> None:
        self._columns = {name: np.array(column) for name, column in columns.items()}

    def keys(self) -> list[str]:
        return list(self._columns)

    def __getitem__(self, name: str) -> np.ndarray:
        return self._columns[name]


def test_a_program_gives_a_data_frame(tmp_path: Path, model: TrainedModel) -> None:
    wanted = predict(model, tmp_path, text(TABLE))
    truth = [value == "True" for value in TABLE["new"]]
    np.testing.assert_array_equal(model.predict(Frame(**{**TABLE, "new": truth})), wanted)


@pytest.mark.parametrize(
    ("given", "fault"),
    [
        (
            [[1, 2, "M"]],
            "row 0 has 3 values, but the model takes 4 values: 'a', 'b', 'size', 'new'",
        ),
        ([[1, 2]], "row 0 has 2 values, but the model takes 4 values: 'a', 'b', 'size', 'new'"),
        ([[1, 2, "M", True], [1]], "row 1 has 1 value, but the model takes 4 values: 'a'"),
        ([1, 2, "M", True], "give a list of rows, each of 4 values: 'a', 'b', 'size', 'new'"),
        (5, "give a list of rows"),
        ([], "give a list of rows"),
    ],
)
def test_rows_of_another_width_are_told_the_columns(
    model: TrainedModel, given: Any, fault: str
) -> None:
    with pytest.raises(DataError, match=fault):
        model.predict(given)


def test_truth_among_categories_is_found_however_it_is_written(tmp_path: Path) -> None:
    words = ["true", "false", "unknown", "true"] * 30
    model = model_of(tmp_path, text({**TABLE, "new": words}), label="colour")
    one = {"a": 1, "b": 2, "size": "M"}
    np.testing.assert_array_equal(
        model.predict({**one, "new": True}), model.predict({**one, "new": "true"})
    )
    assert (model.predict([[1, 2, "M", True]]) != model.predict([[1, 2, "M", False]])).any()
