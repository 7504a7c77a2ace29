"""Each explicit step computes what its documentation says."""

import math
from datetime import datetime, timedelta

import numpy as np
import pyarrow as pa
import pytest
from sklearn.feature_extraction.text import TfidfVectorizer
from sklearn.preprocessing import MinMaxScaler, RobustScaler, StandardScaler

from nodes.builtin.data.pipeline.config import Step
from nodes.builtin.data.pipeline.fitting import text_columns
from nodes.builtin.data.pipeline.hashing import hash_strings
from nodes.builtin.data.pipeline.values import CellError, ValueCounts
from nodes.errors import DataError
from tests.unit.nodes.builtin.data.pipeline.helpers import encode, features, fit, matrix

RAW = Step("passthrough")
SPARSE = pa.map_(pa.int64(), pa.float64())


@pytest.mark.parametrize(
    ("step", "reference"),
    [("standardize", StandardScaler), ("min_max", MinMaxScaler), ("robust_scale", RobustScaler)],
)
def test_scalers_match_scikit_learn_on_later_rows(step, reference, rng):
    train, later = rng.lognormal(size=(2, 100))
    expected = reference().fit(train[:, None]).transform(later[:, None])
    actual = matrix(fit({"x": train}, Step(step)), {"x": later})
    np.testing.assert_allclose(actual, expected, rtol=1e-6)


@pytest.mark.parametrize("step", ["standardize", "min_max", "robust_scale"])
def test_a_constant_is_zero_whatever_comes_later(step):
    pipeline = fit({"x": [14.62] * 999 + [14.620000000000001]}, Step(step, "x"))
    assert features(pipeline, {"x": [14.62, 14.63, 2500]}) == {"x": [0, 0, 0]}


@pytest.mark.parametrize(
    ("keys", "fill"),
    [({}, 2), ({"strategy": "mean"}, 4), ({"strategy": "most_frequent"}, 1), ({"value": -1}, -1)],
)
def test_impute(keys, fill):
    result = encode({"x": [1, 1, None, 3, 11]}, Step("impute", **keys), RAW)
    assert result == {"x": [1, 1, fill, 3, 11], "x:missing": [0, 0, 1, 0, 0]}


def test_a_value_that_was_never_missing_in_training_is_imputed_and_reported():
    report = ValueCounts()
    pipeline = fit({"x": [1, 2, 6]}, RAW)
    assert features(pipeline, {"x": [None, 5]}, report) == {"x": [2, 5]}
    assert report.lines() == ["imputed missing values in 'x' (1 row)"]


def test_log_rejects_what_it_is_not_defined_for():
    pipeline = fit({"x": [0, 9]}, Step("log", offset=1), RAW)
    assert features(pipeline, {"x": [0, math.e - 1]}) == {"x": [0, 1]}
    with pytest.raises(CellError, match=r"'x' is -1, but its log step needs .* -1") as caught:
        matrix(pipeline, {"x": [3, -1, 2, -7]})
    assert caught.value.rows.tolist() == [1, 3]


def test_clip():
    x = {"x": [0, 1, 2, 3, 4]}
    assert encode(x, Step("clip", max=3), RAW) == {"x": [0, 1, 2, 3, 3]}
    assert encode(x, Step("clip", quantiles=[0.25, 0.75]), RAW) == {"x": [1, 1, 2, 3, 3]}


def test_quantile_makes_a_long_tail_normal(rng):
    normal = rng.normal(size=5000)
    scores = matrix(fit({"x": np.exp(3 * normal)}, Step("quantile")), {"x": np.exp([-3, 0, 3, 80])})
    np.testing.assert_allclose(scores[:3, 0], [-1, 0, 1], atol=0.15)
    assert 2.8 < scores[3, 0] < 3.2


def test_bucketize():
    assert encode({"age": [17, 18, None, 70]}, Step("bucketize", boundaries=[18, 65])) == {
        "age=[-inf, 18)": [1, 0, 0, 0],
        "age=[18, 65)": [0, 1, 0, 0],
        "age=[65, inf)": [0, 0, 0, 1],
    }
    counts = [
        sum(v) for v in encode({"x": np.arange(101) ** 2}, Step("bucketize", bins=4)).values()
    ]
    assert counts == [25, 25, 25, 26]


def test_piecewise_linear():
    assert encode({"x": [-5, 5, 15, None]}, Step("piecewise_linear", boundaries=[0, 10, 30])) == {
        "x:0..10": [-0.5, 0, 0.5, 0],
        "x:10..30": [-0.5, -0.5, -0.25, 0],
    }


def test_one_hot_gives_rare_and_unseen_categories_one_feature():
    pipeline = fit({"c": ["b", "a", "a", "b", "rare", None]}, Step("one_hot", min_count=2))
    assert features(pipeline, {"c": [" a", "new", "", "rare"]}) == {
        "c=a": [1, 0, 0, 0],
        "c=b": [0, 0, 0, 0],
        "c:other": [0, 1, 0, 1],
        "c:missing": [0, 0, 1, 0],
    }


def test_an_unseen_category_without_such_a_feature_is_zero_and_reported():
    report = ValueCounts()
    pipeline = fit({"c": ["a", "b"]})
    assert matrix(pipeline, {"c": ["new", None, "b"]}, report).tolist() == [[0, 0], [0, 0], [0, 1]]
    assert report.lines() == [
        "missing values, of which training had none, in 'c' (1 row)",
        "categories not seen in training in 'c' (1 row, such as 'new')",
    ]


@pytest.mark.parametrize("later", [[3], [3.0], ["3.0"], pa.array(["3"]).dictionary_encode()])
def test_a_category_matches_in_any_type(later):
    assert features(fit({"c": ["3", "x"]}), {"c": later}) == {"c=3": [1], "c=x": [0]}


def test_one_hot_with_given_categories():
    result = encode({"n": [3, 1, 3]}, Step("one_hot", "n", categories=[3, 2, 1]))
    assert result == {"n=3": [1, 0, 1], "n=2": [0, 0, 0], "n=1": [0, 1, 0]}


def test_hash_spreads_values_evenly_and_independently_of_the_batch():
    ids = [f"user {number}" for number in range(8000)]
    pipeline = fit({"id": ids}, Step("hash", "id", features=16))
    x = matrix(pipeline, {"id": ids})
    assert (x.sum(axis=1) == 1).all()
    assert 400 < x.sum(axis=0).min() <= x.sum(axis=0).max() < 600
    assert (matrix(pipeline, {"id": [None, ids[77]]}) == [x[77] * 0, x[77]]).all()


def test_hash_values_never_change():
    assert hash_strings(pa.array(["ab", "ba", "é"])).tolist() == [
        13282557610459971064,
        1393686863111542689,
        5823785994428411624,
    ]


def test_date_parts_match_the_calendar(rng):
    offsets = rng.integers(0, 200 * 365 * 86400, 200).tolist()
    dates = [datetime(1900, 1, 1) + timedelta(seconds=offset) for offset in offsets]
    parts = ["year", "month", "day", "day_of_year", "weekday", "hour", "minute"]
    pipeline = fit({"t": dates}, Step("date_parts", parts=parts), RAW)
    expected = [
        [d.year, d.month, d.day, d.timetuple().tm_yday, d.weekday(), d.hour, d.minute]
        for d in dates
    ]
    assert matrix(pipeline, {"t": dates}).tolist() == expected
    assert matrix(pipeline, {"t": [d.isoformat() for d in dates]}).tolist() == expected


@pytest.mark.parametrize(
    ("keys", "text", "tokens"),
    [
        ({}, "Don't  STOP, don't-go €5!", {"dont", "stop", "go", "€", "5"}),
        ({"ngrams": [2, 3]}, "a b c", {"a b", "b c", "a b c"}),
        ({"unit": "char", "ngrams": 3}, "Öl a", {" öl", "öl ", " a "}),
        ({"separator": "|", "lowercase": False}, "Sci-Fi| Film Noir|", {"Sci-Fi", "Film Noir"}),
        ({}, "你好ok", {"你", "好", "ok"}),
    ],
)
def test_tokenize(keys, text, tokens):
    pipeline = fit(
        {"t": [None, text, "", text]}, Step("tokenize", "t", **keys), Step("one_hot", "t")
    )
    assert features(pipeline, {"t": ["", text, None]}) == {f"t={t}": [0, 1, 0] for t in tokens}
    assert not matrix(pipeline, {"t": [None]}).any()


@pytest.mark.parametrize(("unit", "analyzer"), [("word", "word"), ("char", "char_wb")])
def test_tfidf_matches_scikit_learn(unit, analyzer, rng):
    words = ["red", "green", "blue", "grey", "reed", "bed"]
    texts = [" ".join(rng.choice(words, rng.integers(1, 9))) for _ in range(60)]
    reference = TfidfVectorizer(analyzer=analyzer, ngram_range=(1, 3), min_df=2, sublinear_tf=True)
    reference.fit(texts[:40])
    steps = Step("tokenize", "t", unit=unit, ngrams=[1, 2, 3]), Step("tfidf", min_count=2)
    pipeline = fit({"t": texts[:40]}, *steps)
    assert pipeline.feature_names() == [f"t={t}" for t in reference.get_feature_names_out()]
    expected = reference.transform(texts[40:]).toarray()
    np.testing.assert_allclose(matrix(pipeline, {"t": texts[40:]}), expected, rtol=1e-6)


def test_tfidf_tokenizes_text_and_keeps_the_most_frequent_tokens():
    pipeline = fit({"t": ["a b", "c b", "c b d"]}, Step("tfidf", "t", max_features=2))
    assert pipeline.feature_names() == ["t=b", "t=c"]


def test_lists():
    pipeline = fit({"v": [[0, 5], [2, 5], None]})
    assert features(pipeline, {"v": [[3, 9], None]}) == {"v[0]": [2, 0], "v[1]": [0, 0]}
    with pytest.raises(CellError, match="length 3, not 2"):
        matrix(pipeline, {"v": [[1, 2, 3]]})
    summary = encode({"v": [[1, 2, 6], [], [4]]}, Step("summarize"), RAW)
    assert [summary[f"v:{name}"][0] for name in ("count", "mean", "min", "max")] == [3, 3, 1, 6]
    assert summary["v:mean:missing"] == [0, 1, 0]
    assert encode({"v": [["a", "b", "a"], None, ["b", "a"]]}) == {
        "v=a": [1, 0, 1],
        "v=b": [1, 0, 1],
    }
    assert encode({"v": [[7.0], [9.0, 7.0]]}, Step("one_hot", "v")) == {
        "v=7": [1, 1],
        "v=9": [0, 1],
    }


def test_sparse_rows_keep_their_ones_and_only_the_indices_in_use():
    train = pa.array([[(3, 1), (1 << 40, 1)], [(9, -4)], [(3, 1)], []], SPARSE)
    later = pa.array([[(1, 1), (9, 2), (1 << 40, 1)], None, [(3, 1), (1 << 41, 1)]], SPARSE)
    pipeline = fit({"x": train})
    expected = {"x[3]": [0, 0, 1], "x[9]": [0.5, 0, 0], f"x[{1 << 40}]": [1, 0, 0]}
    assert features(pipeline, {"x": later}) == expected
    assert features(pipeline, {"x": later[2:]})["x[3]"] == [1]


def test_dense_measurements_in_sparse_rows_are_standardized():
    rows = pa.array([[(1, 1000 + offset)] for offset in (-1, 0, 1)], SPARSE)
    np.testing.assert_allclose(encode({"x": rows})["x:1"], [-(1.5**0.5), 0, 1.5**0.5], rtol=1e-6)


def test_cast():
    steps = [
        Step("cast", "zip", to="category"),
        Step("cast", "size", to="number", invalid="missing"),
        Step("cast", "day", to="date", format="%Y%m%d"),
        Step("date_parts", parts="month"),
        RAW,
    ]
    columns = {"zip": [10, 20], "size": ["3", "big"], "day": [20240131, 20240301]}
    assert text_columns(steps, ["size", "other"]) == ["size"]
    assert encode(columns, *steps) == {
        "size": [3, 3], "size:missing": [0, 1], "day:month": [1, 3], "zip=10": [1, 0], "zip=20": [0, 1],
    }  # fmt: skip


def test_patterns_outputs_and_drop():
    columns = {"s1": [1, 2], "s2": [3, 5], "t": [0, 9]}
    steps = Step("clip", "s*", max=1, output="low_{}"), Step("drop", ["t", "s2"]), RAW
    assert encode(columns, *steps) == {"s1": [1, 2], "low_s1": [1, 1], "low_s2": [1, 1]}
    assert [source.name for source in fit(columns, *steps).inputs] == ["s1", "s2"]


@pytest.mark.parametrize(
    ("steps", "message"),
    [
        ([Step("log", "agee")], r"pipeline\[0\] \(log\): no column 'agee' \(did you mean"),
        ([Step("log", "city")], "'city' has no number in any training row"),
        ([Step("one_hot"), Step("log", "city")], r"\[1\] .* the type sparse features, not number"),
        ([Step("date_parts")], "no column has the type date"),
        ([Step("log", "age", output="city")], "'city' exists already"),
        ([Step("log"), Step("cast", "age", to="text")], "cast it first"),
        ([Step("cast", "city", to="date", format="%Q")], "invalid date format '%Q'"),
        ([Step("vector", "age")], "has the type number, not list"),
        ([Step("drop", "*")], "no usable feature column remains"),
    ],
)
def test_a_step_that_does_not_fit_the_table_is_named(steps, message):
    with pytest.raises(DataError, match=message):
        fit({"age": [1, 2], "city": ["a", "b"]}, *steps)


@pytest.mark.parametrize(
    ("kind", "keys", "message"),
    [
        ("lg", {}, "did you mean"),
        ("log", {"bins": 3}, "bins: does not apply to log"),
        ("clip", {}, "needs min, max or quantiles"),
        ("clip", {"min": 2, "max": 1}, "must not exceed"),
        ("bucketize", {"boundaries": [2, 1]}, "must be increasing"),
        ("bucketize", {"boundaries": [1], "bins": 3}, "cannot be combined"),
        ("cast", {"columns": "x"}, "to: missing"),
        ("drop", {}, "columns: missing"),
    ],
)
def test_invalid_keys(kind, keys, message):
    with pytest.raises(DataError, match=message):
        Step(kind, **keys)
