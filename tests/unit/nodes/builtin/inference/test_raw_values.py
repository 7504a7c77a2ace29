"""Every way to predict reads a raw value as training did, reports it as unusual, or refuses it."""

import json
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import paramserver
from nodes.builtin.data import Schema
from nodes.builtin.data.pipeline.values import ValueCounts
from nodes.builtin.data.pretrained import Pretrained
from nodes.builtin.data.readers.tabular.parts import ReadOptions
from nodes.builtin.data.tabular.opening import open_frame
from nodes.builtin.inference.serving.predictor import Predictor
from nodes.builtin.inference.spark_outputs import SparkOutputs
from nodes.builtin.inference.trained import TrainedModel
from nodes.builtin.models import Model, ModelConfig
from nodes.builtin.models.file import write_model
from nodes.cli import model as commands
from nodes.errors import DataError, ModelError
from tests.harness.tables import build_model, csv_text, load_text, read_inputs

Y = [n / 7 for n in range(40)]
REGRESSION: dict[str, Any] = {"task": "regression", "test": 0.0}


def served(model: TrainedModel, rows: list[Any], counts: ValueCounts | None = None) -> np.ndarray:
    """Post each row as a request of its own, and return the predictions."""
    outcomes = Predictor(model).predict([[row] for row in rows], counts)
    for outcome in outcomes:
        if not isinstance(outcome, list):
            raise outcome
    return np.array([[outcome[0]["y"]] for outcome in outcomes])


def write_lines(path: Path, rows: list[Any]) -> Path:
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return path


@pytest.mark.parametrize("unit", ["", " €"])
def test_decimal_commas_in_every_format(tmp_path: Path, unit: str) -> None:
    lines = "".join(f"{n % 9 + 1}.{100 + n},50{unit};{n}.5;{n % 2},5x;1,{n}\n" for n in range(40))
    model = build_model(tmp_path, "amount;ratio;code;y\n" + lines, standardize=False, **REGRESSION)
    amounts = [f"8.000{unit}", f"8.000,50{unit}", "8,125", 8.125, 8000]
    rows = [{"amount": one, "ratio": "1.125", "code": "0,5x"} for one in amounts]
    expected = [[one, 1.125, 1, 0] for one in (8000, 8000.5, 8.125, 8.125, 8000)]
    for data in (rows, pd.DataFrame(rows), write_lines(tmp_path / "new.jsonl", rows)):
        assert read_inputs(data, model.schema)[0].tolist() == expected
    pq.write_table(pa.Table.from_pylist(rows[:3]), parquet := tmp_path / "new.parquet")
    (csv := tmp_path / "new.csv").write_text(csv_text({"amount;ratio;code": ["8.000;1.125;0,5x"]}))
    assert read_inputs(parquet, model.schema)[0].tolist() == expected[:3]
    assert read_inputs(csv, model.schema)[0].tolist() == expected[:1]
    np.testing.assert_allclose(served(model, rows), model.predict(rows), atol=1e-6)


@pytest.mark.parametrize(
    "keys",
    [{}, {"sql": "FROM data"}, {"pipeline": [{"type": "cast", "columns": "a", "to": "number"}]}],
)
def test_whole_thousands_among_quoted_decimal_commas(tmp_path: Path, keys: dict[str, Any]) -> None:
    table = {"a": ["8.000", *(f'"1.{n + 100},5"' for n in range(39))], "y": Y}
    data = load_text(tmp_path / "a.csv", csv_text(table), standardize=False, **keys, **REGRESSION)
    x, y = data.buffers(data.examples)
    data.batch(np.arange(data.examples), x, y)
    assert (x.min(), x.max()) == (1100.5, 8000)


def test_a_single_column_with_thousands(tmp_path: Path) -> None:
    lines = "".join(f"{n % 9 + 1}.{100 + n},50;1,{n}\n" for n in range(40))
    model = build_model(tmp_path, "amount;y\n" + lines, **REGRESSION)
    (path := tmp_path / "new.csv").write_text("amount\n8.000\n")
    expected = model.predict({"amount": 8000})
    assert model.predict(path) == served(model, [{"amount": "8.000"}]) == expected
    assert model.predict({"amount": "8.000"}, sql="FROM data") == expected
    lines = "".join(json.dumps({"amount": n + 0.5, "y": n}) + "\n" for n in range(40))
    tuned = load_text(tmp_path / "new.jsonl", lines, Pretrained(model.schema), **REGRESSION).schema
    assert read_inputs({"amount": "8.000"}, tuned)[0] == read_inputs({"amount": 8000}, tuned)[0]


@pytest.mark.parametrize(
    ("trained", "usual", "unusual"),
    [
        ("-07:00", ["-07:00", "-0700", "-07"], ["", "Z", "+02:00"]),
        ("Z", ["+00:00", " UTC"], [""]),
        ("", [""], ["Z", "-07:00"]),
    ],
)
def test_another_time_zone_is_reported(
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    trained: str,
    usual: list[str],
    unusual: list[str],
) -> None:
    times = [f"2024-04-{n % 9 + 1:02}T{n % 24:02}:16:00{trained}" for n in range(40)]
    model = build_model(tmp_path, csv_text({"time": times, "y": Y}), **REGRESSION)
    assert "zone" not in capsys.readouterr().err
    model.predict({"time": [None, "NA", *(f"2024-04-03T06:16:00{z}" for z in usual + unusual)]})
    assert f"(no offset means UTC) in 'time' ({len(unusual)} row" in capsys.readouterr().err
    for zone in (None, UTC):
        model.predict({"time": [datetime(2024, 4, 3, 6, tzinfo=zone)]})
        assert ("another time zone" in capsys.readouterr().err) == (bool(zone) != bool(trained))


def test_a_query_keeps_the_time_zone(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    times = [f"2024-04-03T{n % 24:02}:16:00" for n in range(40)]
    table = {"time": [f"{time}-07:00" for time in times], "y": Y}
    model = build_model(tmp_path, csv_text(table), sql="FROM data", **REGRESSION)
    model.predict(table)
    assert "zone" not in capsys.readouterr().err
    model.predict({"time": times})
    assert "another time zone" in capsys.readouterr().err


def test_a_query_reads_dates_as_in_training(tmp_path: Path) -> None:
    query = "SELECT month(sold) AS month, y FROM data"
    table = {"sold": [f"{n % 28 + 1:02}/{n % 12 + 1:02}/2024" for n in range(40)], "y": Y}
    model = build_model(tmp_path, csv_text(table), sql=query, **REGRESSION)
    assert model.predict({"sold": "01/02/2024", "y": 0}, sql=query) == model.predict({"month": 2})


@pytest.mark.parametrize("step", ["one_hot", "hash"])
def test_newly_missing_categories_are_reported(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], step: str
) -> None:
    table = {"plan": ["Gold", "None"] * 20, "extra": ["a", "b", "", "a"] * 10, "y": Y}
    steps = [{"type": step, "columns": "plan"}]
    model = build_model(tmp_path, csv_text(table), pipeline=steps, **REGRESSION)
    capsys.readouterr()
    model.predict(pd.read_csv(tmp_path / "train.csv"))
    line = "data: missing values, of which training had none, in 'plan' (20 rows)\n"
    assert capsys.readouterr().err == line


def test_unknown_categories_are_reported_beside_rare_ones(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    steps = [{"type": "one_hot", "columns": "city", "min_count": 2}]
    table = {"city": ["Lima", *["Oslo"] * 39], "y": Y}
    model = build_model(tmp_path, csv_text(table), pipeline=steps, **REGRESSION)
    assert "rare" not in capsys.readouterr().err
    model.predict({"city": ["oslo", "Oslo"]})
    assert "absent in training in 'city' (1 row, such as 'oslo')" in capsys.readouterr().err


def test_raw_values_are_not_taken_for_the_result_of_a_query(tmp_path: Path) -> None:
    query = "SELECT temp * 1.8 + 32 AS temp, y FROM data"
    table = {"temp": np.arange(40), "y": Y}
    model = build_model(tmp_path, csv_text(table), sql=query, **REGRESSION)
    for use in (
        lambda: model.predict(table),
        lambda: commands.predict(model.path, tmp_path / "train.csv"),
        lambda: paramserver.evaluate(model, table, device="numpy"),
        lambda: paramserver.export_onnx(model, tmp_path / "model.onnx"),
        lambda: Predictor(model),
        lambda: SparkOutputs(model),
    ):
        with pytest.raises(DataError, match=r"query \(data.sql\) that changes 'temp'"):
            use()
    derived = model.predict({"temp": table["temp"] * 1.8 + 32}, sql="FROM data")
    np.testing.assert_allclose(model.predict(table, sql=query), derived, atol=1e-6)
    base = Pretrained(model.schema)
    new = tmp_path / "new.csv"
    with pytest.raises(DataError, match="query that changes 'temp': set data.sql"):
        load_text(new, csv_text(table), base, **REGRESSION)
    tuned = load_text(new, csv_text(table), base, sql="FROM data", **REGRESSION)
    assert tuned.schema.tabular.changed == ("temp",)


@pytest.mark.parametrize(
    ("query", "changed"),
    [
        ("SELECT a AS A, d.b, a + b AS c FROM data d WHERE a > 0", set()),
        ("SELECT a::VARCHAR AS a, b::INTEGER AS b FROM data", {"b"}),
        ("WITH t AS (SELECT * REPLACE (1 - a AS a) FROM data) SELECT a, b FROM t", {"a"}),
        ("SELECT * RENAME (a AS b, b AS a) FROM data", {"a", "b"}),
        ("SELECT COLUMNS(*) * 2 FROM data", {"a", "b"}),
        ("FROM data t(b, a)", {"a", "b"}),
    ],
)
def test_columns_that_a_query_changes(query: str, changed: set[str]) -> None:
    assert open_frame({"a": [0, 1], "b": [1.5, 2]}, ReadOptions(), sql=query).changed == changed


def test_the_service_takes_nested_objects(tmp_path: Path) -> None:
    table = {"user.age": range(40), "user.home.city": ["Oslo", "Lima"] * 20, "y": Y}
    model = build_model(tmp_path, csv_text(table), **REGRESSION)
    rows = [{"user": {"age": age, "home": {"city": "Oslo"}}} for age in (29, "31")]
    rows += [{"user": {"age": 5, "home": None}}, {"user": None}]
    expected = model.predict(write_lines(tmp_path / "new.jsonl", rows))
    np.testing.assert_allclose(served(model, rows), expected, atol=1e-6)
    assert served(model, [{"user.age": 29, "user.home.city": "Oslo"}]) == expected[0]
    with pytest.raises(DataError, match="no column 'user.age'"):
        served(model, [{"user": {"Age": 29, "home": None}}])


def test_named_inputs_are_matched_by_name(tmp_path: Path, rng: np.random.Generator) -> None:
    layers = [{"type": "concatenate", "inputs": ["item", "user"]}, {}]
    network = {"inputs": {"item": [1], "user": [2]}, "layers": layers, "loss": "mean_squared_error"}
    config = ModelConfig.model_validate(network)
    net = Model(config, (3,), 1)
    schema = Schema("regression", (3,), 1)
    write_model(tmp_path / "model.safetensors", net.initial_weights(0), net, schema, "{}")
    model = paramserver.load(tmp_path)
    x = rng.integers(0, 9, (40, 3))
    expected = model.predict(x)
    table = {"user_1": x[:, 2], "user_0": x[:, 1], "item": x[:, 0], "y": expected[:, 0]}
    (path := tmp_path / "new.csv").write_text(csv_text(table))
    rows = [{"user": row[1:], "item": row[0]} for row in x.tolist()]
    arrays = {"user": x[:, 1:], "item": x[:, :1]}
    for data in (path, pd.DataFrame(table), pd.DataFrame(x), arrays, rows):
        np.testing.assert_array_equal(model.predict(data), expected)
    np.testing.assert_allclose(served(model, rows[:2]), expected[:2], rtol=1e-6)
    for labeled in (path, (arrays, expected[:, 0])):
        assert paramserver.evaluate(model, labeled, device="numpy")["mae"] < 1e-4
    with pytest.raises(DataError, match="needs a column 'item'"):
        model.predict({"user": x[:, 1:], "film": x[:, 0]})
    with pytest.raises(DataError, match="column 'user' does not have 2 numbers"):
        model.predict({"user": x, "item": x[:, 0]})
    with pytest.raises(ModelError, match="another order"):
        Model.for_dataset(config, load_text(path, csv_text(table), standardize=False, **REGRESSION))


@pytest.mark.parametrize("changed", ["y", "w"])
def test_raw_labels_are_not_taken_for_the_result_of_a_query(tmp_path: Path, changed: str) -> None:
    query = f"SELECT * REPLACE (ln(1 + {changed}) AS {changed}) FROM data"
    table = {"x": np.arange(40) / 3, "w": np.arange(40) + 1, "y": Y}
    model = build_model(tmp_path, csv_text(table), sql=query, sample_weight="w", **REGRESSION)
    np.testing.assert_allclose(served(model, [{"x": 1}]), model.predict({"x": 1}))
    with pytest.raises(DataError, match=f"changes '{changed}'"):
        paramserver.evaluate(model, table, device="numpy")
    assert paramserver.evaluate(model, table, sql=query, device="numpy")["rows"] == 40


def test_a_model_of_a_query_reads_decimal_commas(tmp_path: Path) -> None:
    query = "SELECT amount, 2 * ratio AS twice, y FROM data"
    lines = "".join(f"{n % 9 + 1}.{100 + n},50;{n}.5;1,{n}\n" for n in range(40))
    model = build_model(tmp_path, "amount;ratio;y\n" + lines, sql=query, **REGRESSION)
    expected = model.predict({"amount": 8000, "twice": 2.25})
    (path := tmp_path / "new.csv").write_text("amount;ratio;y\n8.000;1.125;1\n")
    assert model.predict(path, sql=query) == expected
    assert served(model, [{"amount": "8.000", "twice": 2.25}]) == expected


def test_labels_keep_their_points_among_decimal_commas(tmp_path: Path) -> None:
    lines = "".join(f"{n},5;{n}.25\n" for n in range(40))
    model = build_model(tmp_path, "x;y\n" + lines, **REGRESSION)
    (path := tmp_path / "new.csv").write_text("x;y\n1,5;1.125\n")
    assert read_inputs(path, model.schema, labeled=True)[1].tolist() == [[1.125]]


def test_another_time_zone_is_reported_if_only_a_query_reads_it(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    query = "SELECT hour(time) AS hour, y FROM data"
    times = [f"2024-04-03T{n % 24:02}:16:00" for n in range(40)]
    table = {"time": [f"{time}-07:00" for time in times], "y": Y}
    model = build_model(tmp_path, csv_text(table), sql=query, **REGRESSION)
    model.predict(table, sql=query)
    assert "zone" not in capsys.readouterr().err
    for local in (times, list(map(datetime.fromisoformat, times))):
        model.predict({"time": local, "y": Y}, sql=query)
        assert "(no offset means UTC) in 'time' (40 rows" in capsys.readouterr().err
    later = csv_text({"time": times, "y": Y})
    base = Pretrained(model.schema)
    load_text(tmp_path / "later.csv", later, base, sql=query, **REGRESSION)
    assert "another time zone" in capsys.readouterr().err


def test_evaluation_in_python_reports_unusual_values_and_nothing_else(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    model = build_model(tmp_path, csv_text({"city": ["Lima", "Oslo"] * 20, "y": Y}), **REGRESSION)
    capsys.readouterr()
    paramserver.evaluate(model, {"city": ["oslo", "Oslo"], "y": [1, 2]}, device="numpy")
    (line,) = capsys.readouterr().err.splitlines()
    assert "'city' (1 row, such as 'oslo')" in line


@pytest.mark.parametrize(
    ("rest", "rows", "note"),
    [
        ("data LEFT JOIN 'ages.csv' USING (id);", [0, 1, 2, 3], None),
        ("'ages.csv' RIGHT JOIN data d USING (id) -- all", [0, 1, 2, 3], None),
        ("(SELECT *, if(id < 500, id / 10, NULL) AS age FROM data)", [0, 1, 2, 3], None),
        ("data LEFT JOIN 'ages.csv' USING (id) ORDER BY id", [2, 3, 0, 1], None),
        ("data JOIN 'ages.csv' USING (id)", [0, 2, 3], "3 rows instead of 4"),
        ("(FROM data LEFT JOIN 'ages.csv' USING (id))", None, "ORDER BY"),
    ],
)
def test_the_predictions_for_a_query_line_up_with_the_rows(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], rest: str, rows: Any, note: str | None
) -> None:
    (tmp_path / "ages.csv").write_text(csv_text({"id": range(500), "age": np.arange(500) / 10}))
    table = {"x": np.arange(40) / 3, "age": np.arange(40) % 7 / 2, "y": Y}
    model = build_model(tmp_path, csv_text(table), **REGRESSION)
    (path := tmp_path / "new.csv").write_text(csv_text({"id": [30, 999, 3, 20], "x": range(4)}))
    found = model.predict(path, sql=f"SELECT x, age FROM {rest}")
    notes = [line for line in capsys.readouterr().err.splitlines() if "query's result" in line]
    assert [note in line for line in notes] == [True] * (note is not None)
    if rows is not None:
        expected = model.predict({"x": [0, 1, 2, 3], "age": [3, None, 0.3, 2]})
        np.testing.assert_allclose(found, expected[rows])


@pytest.mark.parametrize(
    "query",
    [
        "SELECT x, y FROM data JOIN (VALUES (1), (2), (2)) AS other(x) USING (x)",
        "SELECT x, y, unnest(range(x)) AS copy FROM data",
    ],
    ids=["join", "unnest"],
)
def test_a_query_that_drops_and_repeats_equally_many_rows_does_not_line_up(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], query: str
) -> None:
    model = build_model(tmp_path, csv_text({"x": np.arange(40) / 3, "y": Y}), **REGRESSION)
    rows = {"x": [0, 1, 2], "y": [1, 2, 3]}
    options = dict[str, Any](sql=query, device="numpy")
    model.predict(rows, sql=query)
    assert "some rows in place of others" in capsys.readouterr().err
    with pytest.raises(DataError, match="sample_weight"):
        paramserver.evaluate(model, rows, sample_weight=[1, 2, 3], **options)
    paramserver.evaluate(model, rows | {"x": [1, 1, 1]}, sample_weight=[1, 2, 3], **options)


@pytest.mark.parametrize("outer", ["FROM ({})", "{} LIMIT 9"])
def test_weights_are_refused_if_unnested_rows_cannot_be_traced(tmp_path: Path, outer: str) -> None:
    model = build_model(tmp_path, csv_text({"x": np.arange(40) / 3, "y": Y}), **REGRESSION)
    rows = {"x": [0, 1, 2], "y": [1, 2, 3]}
    query = outer.format("SELECT x, y, unnest(range(x)) AS copy FROM data")
    with pytest.raises(DataError, match="sample_weight"):
        paramserver.evaluate(model, rows, sample_weight=[1, 2, 3], sql=query, device="numpy")


def test_a_window_keeps_the_order_of_predictions(tmp_path: Path) -> None:
    query = "SELECT count(*) OVER (ORDER BY day) AS so_far, y FROM data"
    model = build_model(tmp_path, csv_text({"day": range(40), "y": Y}), sql=query, **REGRESSION)
    found = model.predict({"day": [9, 2, 5], "y": [0] * 3}, sql=query)
    np.testing.assert_allclose(found, model.predict({"so_far": [3, 1, 2]}))
