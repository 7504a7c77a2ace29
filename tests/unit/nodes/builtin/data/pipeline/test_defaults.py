"""Type inference and the steps that columns get without a recipe."""

import numpy as np
import pyarrow as pa
import pytest
from sklearn.linear_model import LogisticRegression, Ridge

from nodes.builtin.data.pipeline.config import Step
from nodes.builtin.data.pipeline.inference import infer_column
from nodes.builtin.data.pipeline.values import CellError, ValueCounts
from nodes.errors import DataError
from tests.unit.nodes.builtin.data.pipeline.helpers import features, fit, matrix

N = range(100)


def word(number):
    return "".join("abcdefghij"[int(digit)] for digit in str(number + 100))


@pytest.mark.parametrize(
    ("name", "values", "expected"),
    [
        ("x", [None, None], "empty"),
        ("x", ["", " "], "empty"),
        ("x", [5, 5], "constant"),
        ("x", ["a", "a"], "constant"),
        ("x", [b"a", b"b"], "unsupported"),
        ("x", ["1", "NA", "2.5"], "number"),
        ("x", ["True", "false"], "number"),
        ("x", ["None", "Some"], "category"),
        ("x", ["0", "1", "2", "3+"], "category"),
        ("x", ["0%", "5%", "10%"], "number"),
        ("x", ["$9.99", "$1,200"], "number"),
        ("x", ["$", "$$", "$$$"], "category"),
        ("x", ["$10", "$20", "$30+"], "category"),
        ("x", ["900 €", "1.200 €"], "category"),
        ("x", ["1,2", "1,3"], "category"),
        ("x", ["007", "010", "100"], "category"),
        ("x", ["1-2", "3-5", "10-20"], "category"),
        ("x", ["2024-01-31", "2024-02-01 10:00"], "date"),
        ("x", [*(f"{n / 7}" for n in N), "oops"], "number"),
        ("PassengerId", list(N), "identifier"),
        ("user_id", [n * 977 for n in N], "identifier"),
        ("Unnamed: 0", list(N), "identifier"),
        ("store_id", [n % 10 for n in N], "number"),
        ("store_id", [n % 30 for n in N], "category"),
        ("price_index", [n * 977 for n in N], "number"),
        ("paid", [n * 977 for n in N], "number"),
        ("x", [f"{'KX ' * (n % 20 == 0)}{n * 977}" for n in N], "identifier"),
        ("x", [f"{n:04}-VHVEG" for n in N], "identifier"),
        ("x", [f"+49 30 {n * 977 + 100000}" for n in N], "identifier"),
        ("x", [f"Ann {word(n).title()}" for n in N], "identifier"),
        ("Name", [f"{word(n).title()}, Mr. Owen Harris" for n in N], "identifier"),
        ("x", [f"where is my {word(n)}?" for n in N], "text"),
        ("x", [f"我的卡在{chr(0x4E00 + n)}里" for n in N], "text"),
        ("x", [f"Bank transfer by mail {n % 4}" for n in N], "category"),
    ],
)
def test_inference(name, values, expected):
    inferred = infer_column(name, pa.array(values))
    assert (inferred.unusable or inferred.input.kind) == expected


@pytest.mark.parametrize(
    ("pattern", "later", "expected"),
    [
        ("${},000.50", "($1,234.50)", -1234.5),
        ("{}.000,50 €", "-1.234,5 €", -1234.5),
        ("{},5", "1,250", 1.25),
        ("{}%", "7.5 %", 7.5),
        ("{} kg", "2.5kg", 2.5),
    ],
)
def test_formatted_numbers(pattern, later, expected):
    pipeline = fit({"x": [pattern.format(n + 1) for n in N]}, Step("passthrough"))
    assert features(pipeline, {"x": [later]}) == {"x": [expected]}
    with pytest.raises(CellError, match="is '3 lb', not a number"):
        matrix(pipeline, {"x": ["3 lb"]})


def test_dates_are_read_later_as_in_training():
    steps = Step("date_parts", parts="month"), Step("passthrough")
    pipeline = fit({"t": ["31/01/2024", "01/03/2024"]}, *steps)
    assert features(pipeline, {"t": ["01/02/2024"]}) == {"t:month": [2]}
    assert not pipeline.notes
    assert "ambiguous dates" in fit({"t": ["02/01/2024", "01/03/2024"]}, *steps).notes[0]


def test_unusable_columns_are_left_out_with_a_line_and_not_needed_later():
    columns = {"id": list(N), "fee": [0] * 100, "x": [n % 7 for n in N]}
    pipeline = fit(columns)
    assert [source.name for source in pipeline.inputs] == ["x"]
    assert pipeline.notes == (
        "left out: column 'id' is named like an ID (100 distinct values in 100 rows), "
        "column 'fee' is 0 in every row",
    )
    assert "id" in fit(columns, Step("standardize", "id")).feature_names()
    assert "looks like a row number" in fit({"instant": list(N)}).notes[0]
    with pytest.raises(DataError, match="no usable feature .* 'id'"):
        fit({"id": list(N)})


def test_several_identifiers_share_one_remark():
    columns = {"id": list(N), "fee": [0] * 100, "key": list(N), "x": [n % 7 for n in N]}
    assert fit(columns).notes == (
        "left out: columns 'id', 'key' look like IDs or names (their values rarely repeat), "
        "column 'fee' is 0 in every row",
    )


def test_a_missing_date_is_reported_once_by_its_column():
    pipeline = fit({"t": np.datetime64("2020-01-01") + 9 * np.arange(100).astype("m8[D]")})
    report = ValueCounts()
    features(pipeline, {"t": ["2021-01-01", None]}, report)
    assert report.lines() == ["imputed missing values in 't' (1 row)"]


def test_an_outlier_is_bounded_and_reported_but_a_trend_is_extrapolated():
    pipeline = fit({"x": np.linspace(0, 1, 100)})
    report = ValueCounts()
    at_limit, beyond, far = features(pipeline, {"x": [1, 1.2, 1e9]}, report)["x"]
    assert at_limit < beyond < far < 5
    assert "far outside the training range in 'x' (1 row, such as 1e+09)" in report.lines()[0]


def test_flags_stay_flags():
    pipeline = fit({"rare": [0] * 99 + [1], "ticked": [None] * 50 + [1] * 50})
    later = {"rare": [0, 1, 500], "ticked": [1, None, 9]}
    assert features(pipeline, later) == {"rare": [0, 1, 1], "ticked:missing": [0, 1, 0]}


def test_a_ratio_of_long_tailed_columns_becomes_linear(rng):
    columns = dict(zip("ab", rng.lognormal(5, 3, (2, 600)), strict=True))
    x = matrix(fit(columns), columns)
    y = columns["a"] > columns["b"]
    assert LogisticRegression().fit(x, y).score(x, y) > 0.95


@pytest.mark.parametrize("as_date", [True, False])
def test_rush_hours_become_linear(as_date):
    hours = np.arange(24 * 40)
    columns = {
        "t": hours.astype("datetime64[h]").astype("datetime64[s]") if as_date else hours % 24
    }
    x = matrix(fit(columns), columns)
    y = np.isin(hours % 24, [8, 17])
    assert Ridge().fit(x, y).score(x, y) > 0.99


def test_only_mid_sized_tables_get_piecewise_linear_features(rng):
    table = pa.table({f"x{index}": rng.normal(size=2000) for index in range(30)})
    assert fit(table.slice(0, 500)).width == 30
    assert 30 < fit(table).width < 600
    assert fit(table, rows=5_000_000).width == 30


@pytest.mark.parametrize(
    ("scaling", "expected"), [(False, [0, 4, 2, 10]), ("min_max", [0, 0.4, 0.2, 1])]
)
def test_other_scalings_give_one_feature_per_number(scaling, expected):
    columns = {"x": [0, None, 2, 10]}
    assert features(fit(columns, scaling=scaling), columns) == {"x": pytest.approx(expected)}


def test_a_spike_leaves_intervals_for_the_other_values(rng):
    gains = np.where(rng.random(5000) < 0.9, 0, rng.uniform(1, 100, 5000))
    assert sum(":bins" in name for name in fit({"gain": gains}).feature_names()) > 10


def test_wide_tables_share_a_budget_of_features_but_keep_their_hours(rng):
    pixels = {f"p{index}": rng.integers(0, 17, 1000) for index in range(70)}
    times = np.arange(1000).astype("datetime64[h]").astype("datetime64[s]")
    names = fit(pixels | {"t": times}).feature_names()
    assert "t:hour:value=23" in names
    assert not any(name.startswith("p0:value") for name in names)
    rows = [list(enumerate(row)) for row in rng.normal(size=(1000, 200)).tolist()]
    assert fit({"x": pa.array(rows, pa.map_(pa.int64(), pa.float64()))}).width == 200


def test_a_column_of_only_rare_categories_is_named():
    pipeline = fit({"c": [f"c{n // 2}" for n in N], "x": [n % 3 for n in N]})
    assert pipeline.notes == ("column 'c' has no value frequent enough for a feature",)


def test_mixed_currencies_are_named():
    (note,) = fit({"price": [f"{'$€'[n % 2]}{n}.5" for n in N]}).notes
    assert note == "column 'price' mixes currencies ($ €), which are not converted"


@pytest.mark.parametrize(
    "cells",
    [
        [f"{feet}'{inches}" for feet in (4, 5, 6) for inches in range(12)],
        [f"{first} {second}" for first in (4, 5, 6) for second in range(12)],
        [*(f"{number}.5K" for number in range(1, 30)), "950", "12"],
    ],
)
def test_text_is_not_read_as_another_number(cells):
    assert fit({"x": cells * 5}).inputs[0].kind == "category"


def test_durations_as_pandas_writes_them_are_seconds():
    text = {"waited": ["2 days 05:03:11", "-1 days +23:00:00", "0 days 00:00:00.250000", None]}
    pipeline = fit(text, scaling=False)
    assert features(pipeline, text)["waited"][:3] == [190991, -3600, 0.25]
    days = {"waited": ["2 days", "0 days", "1 days"]}
    for fitted in pipeline, fit(days, scaling=False):
        assert features(fitted, days)["waited"] == [172800, 0, 86400]
    mixed = {"waited": ["2 days", "3", "4"]}
    assert features(fit(mixed, scaling=False), mixed)["waited"] == [2, 3, 4]


@pytest.mark.parametrize("sparse", [False, True])
def test_a_name_that_decides_an_encoding_is_reported(sparse):
    codes = np.arange(600) % 50
    columns = {"movie": codes, "age": codes, "user": [f"u{code}" for code in codes]}
    (note,) = fit(columns, sparse=sparse).notes
    assert "'movie' is read as ids, not as numbers, because of its name" in note
