"""A column whose type declares categories is read as categories, whatever its values look like."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

from nodes.builtin.api.in_process import train_in_process
from nodes.builtin.data import DataConfig, Dataset, load_dataset
from nodes.builtin.data.analysis.tabular import analyze_tabular
from nodes.builtin.data.tabular.in_memory import write_frames
from nodes.builtin.recipe.loading import load_recipe
from tests.harness.tables import feature_names, read_inputs

ROWS = 48
Y = np.arange(ROWS) / 7


def saved(directory: Path, data: object, **keys: Any) -> DataConfig:
    """Save in-memory data as `paramserver.train` does."""
    write_frames(data, [path := directory / "data.parquet"])
    return DataConfig.model_validate({"path": path, "task": "regression", "test": 0.0, **keys})


def load(directory: Path, data: object, **keys: Any) -> Dataset:
    return load_dataset(saved(directory, data, **keys))


def test_the_codes_of_branches_are_no_numbers() -> None:
    rng = np.random.default_rng(0)
    branch = rng.integers(60, size=1000)
    x = rng.normal(size=1000)
    frame = pd.DataFrame({"branch": branch, "x": x, "y": rng.normal(0, 3, 60)[branch] + x})
    declared = frame.astype({"branch": "category"})
    model = train_in_process(declared[:800], epochs=np.int64(15), device="numpy")
    predictions = model.predict(declared[800:])
    assert np.square(predictions[:, 0] - frame.y[800:]).mean() < 0.1 * frame.y.var()
    for same in (frame, frame.astype({"branch": float}), frame.astype({"branch": str})):
        np.testing.assert_array_equal(model.predict(same[800:]), predictions)


@pytest.mark.parametrize(
    ("values", "names"),
    [
        ([30, 4], ["30", "4"]),
        (["007", "7"], ["007", "7"]),
        ([0.5, 2.0], ["0.5", "2"]),
        ([False, True], ["false", "true"]),
        ([1, "a"], ["1", "a"]),
        (["$5", "$7"], ["$5", "$7"]),
        (["2024-01-31", "2024-02-01"], ["2024-01-31", "2024-02-01"]),
        (list(pd.to_datetime(["2024-01-31", "2024-02-01"])), ["2024-01-31", "2024-02-01"]),
        (list(pd.period_range("2024-01", periods=2, freq="M")), ["2024-01", "2024-02"]),
    ],
)
def test_categories_of_any_type(tmp_path: Path, values: list[Any], names: list[str]) -> None:
    frame = pd.DataFrame({"c": pd.Categorical(values * (ROWS // 2)), "y": Y})
    schema = load(tmp_path, frame).schema
    assert feature_names(schema) == [f"c={name}" for name in names]
    # The order and the number of a later frame's categories do not matter.
    later = pd.DataFrame({"c": pd.Categorical([*values, None], values[::-1])})
    for data in (later, {"c": [*names, None]}):
        assert read_inputs(data, schema)[0].tolist() == [[1, 0], [0, 1], [0, 0]]


@pytest.mark.parametrize(
    ("convert", "keys"),
    [
        (pa.table, {"on_error": "skip"}),
        (lambda table: table, {"sql": "SELECT * FROM data WHERE y >= 0"}),
        (lambda table: pa.table(table).to_reader(7), {}),
        (lambda table: ({"c": table["c"]}, Y), {}),
    ],
    ids=["skipping", "query", "stream", "pair"],
)
@pytest.mark.parametrize("values", [[30, 4], ["30", "4"]], ids=["integers", "strings"])
def test_the_declaration_reaches_the_pipeline(
    tmp_path: Path, values: list[Any], convert: Callable[[Any], object], keys: dict[str, Any]
) -> None:
    table = {"c": pa.array(values * (ROWS // 2)).dictionary_encode(), "y": Y}
    config = saved(tmp_path, convert(table), **keys)
    assert feature_names(load_dataset(config).schema) == ["c=30", "c=4"]
    assert analyze_tabular(config).columns[0].type == "category"


@pytest.mark.parametrize(
    "keys",
    [
        {"pipeline": [{"type": "cast", "columns": "c", "to": "number"}]},
        {"pipeline": [{"type": "standardize", "columns": "c"}]},
        {"sql": "SELECT c * 2 AS c, y FROM data"},
    ],
)
def test_the_user_overrides_the_declaration(tmp_path: Path, keys: dict[str, Any]) -> None:
    frame = pd.DataFrame({"c": pd.Categorical([30, 4] * (ROWS // 2)), "y": Y})
    assert feature_names(load(tmp_path, frame, **keys).schema) == ["c"]


@pytest.mark.parametrize("classes", [range(24), [0.5, 1.5]])
def test_a_declared_label_has_classes(tmp_path: Path, classes: Any) -> None:
    frame = pd.DataFrame({"x": range(5 * len(classes)), "y": pd.Categorical([*classes] * 5)})
    data = load_recipe(saved(tmp_path, frame).path, environ={}).config.data
    assert load_dataset(data).class_names == tuple(map(str, classes))


@pytest.mark.integration
@pytest.mark.parametrize("form", ["frame", "stream", "series"])
def test_polars_categoricals(tmp_path: Path, form: str) -> None:
    import polars as pl

    codes = ["30", "4"] * (ROWS // 2)
    frame = pl.DataFrame({"a": codes, "b": codes, "y": Y})
    frame = frame.cast({"a": pl.Categorical, "b": pl.Enum(["4", "30", "unused"])})
    frame = frame.select("a", "b", pl.struct("a").alias("s"), pl.concat_list("b").alias("l"), "y")
    forms = {"frame": frame, "stream": frame.iter_slices(7), "series": frame.to_dict()}
    schema = load(tmp_path, forms[form]).schema
    assert feature_names(schema) == [f"{n}={c}" for n in ("a", "b", "s.a", "l") for c in (30, 4)]
    assert read_inputs(frame[:2], schema)[0].tolist() == [[1, 0] * 4, [0, 1] * 4]
    frame.write_parquet(path := tmp_path / "polars.parquet")
    written = load_dataset(DataConfig(path=path, task="regression", test=0.0))
    assert feature_names(written.schema) == feature_names(schema)
