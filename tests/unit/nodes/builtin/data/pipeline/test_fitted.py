"""The stored form of a pipeline, its schemas, and the properties of `transform`."""

import json

import numpy as np
import pyarrow as pa
import pytest

from nodes.builtin.data.pipeline.config import Step
from nodes.builtin.data.pipeline.fitted import FittedPipeline
from nodes.builtin.data.pipeline.values import CellError
from nodes.errors import DataError
from tests.unit.nodes.builtin.data.pipeline.helpers import fit, matrix


def mixed_table(rng, rows):
    words = [f"w{number}" for number in range(8)]
    return pa.table(
        {
            "tail": pa.array(rng.lognormal(0, 2, rows), mask=rng.random(rows) < 0.1),
            "level": rng.integers(0, 3, rows),
            "site": pa.array(rng.choice(["a", "b"], rows), mask=rng.random(rows) < 0.1),
            "when": rng.integers(0, 10**9, rows).astype("datetime64[s]"),
            "note": [" ".join(rng.choice(words, 5)) for _ in range(rows)],
            "vector": rng.normal(size=(rows, 2)).tolist(),
        }
    )


def test_features_depend_on_neither_batches_nor_column_order(rng):
    table = mixed_table(rng, 1500)
    pipeline = fit(table)
    chunked = pa.concat_tables([table.slice(0, 7), table.slice(7)])
    assert fit(chunked).to_json() == pipeline.to_json()
    shuffled = table.select(table.column_names[::-1]).append_column("extra", table["site"])
    parts = [shuffled.slice(0, 1), shuffled.slice(1, 0), shuffled.slice(1, 99), shuffled.slice(100)]
    pieces = np.concatenate([matrix(pipeline, part) for part in parts])
    assert pieces.tobytes() == matrix(pipeline, table).tobytes()


def test_a_row_without_any_value_is_encoded(rng):
    table = mixed_table(rng, 100)
    assert np.isfinite(matrix(fit(table), {name: [None] for name in table.column_names})).all()


def test_errors_name_the_column_and_rows():
    pipeline = fit({"x": [1.0, 2.0, 4.0], "y": [1e-30, 2e-30, 3e-30]}, Step("standardize"))
    with pytest.raises(DataError, match="missing columns .* 'y'"):
        matrix(pipeline, {"x": [1]})
    with pytest.raises(DataError, match=r"'x' has the type list.*cannot be read as number"):
        matrix(pipeline, {"x": [[1]], "y": [0]})
    for x, y, message in [
        (["NA", "2x"], [0, 0], "'x' is '2x', not a number"),
        ([1, np.inf], [0, 0], "'x' is inf, not a finite float32"),
        ([1, 1], [0, 1e30], "'y' is too far outside the training range"),
    ]:
        with pytest.raises(CellError, match=message) as caught:
            matrix(pipeline, {"x": x, "y": y})
        assert caught.value.rows.tolist() == [1]


def test_feature_names_are_unique():
    names = fit({"a=b": [1, 2, 3], "a": ["b", "c", "b"]}).feature_names()
    assert len(set(names)) == len(names) == 3


def test_describe_shows_the_schema_after_every_step():
    pipeline = fit({"pay": [1, 2, 4], "city": ["a", "b", "a"]}, Step("log", "pay"))
    assert [" ".join(line.split()) for line in pipeline.describe()] == [
        "step column type made by",
        "input pay number",
        "city category",
        "0 log pay number log",
        "defaults pay feature log > impute > clip > standardize",
        "city 2 sparse features one_hot",
        "3 features, of which 1 dense",
    ]


def _locations(node):
    children = node.items() if isinstance(node, dict) else list(enumerate(node))[:30]
    for key, child in list(children):
        yield node, key
        if isinstance(child, dict) or (isinstance(child, list) and key != "vocabulary"):
            yield from _locations(child)


def test_a_tampered_pipeline_is_rejected_or_gives_finite_features(rng):
    table = mixed_table(rng, 30)
    steps = Step("piecewise_linear", "level", bins=2), Step("tfidf", "note", max_features=2)
    document = json.loads(fit(table, *steps).to_json())
    rejected = 0
    for node, key in _locations(document):
        original = node[key]
        for node[key] in ([], -1e308, "site"):
            try:
                pipeline = FittedPipeline.from_json(json.dumps(document))
                assert np.isfinite(matrix(pipeline, table.slice(0, 3))).all()
            except DataError:
                rejected += 1
        node[key] = original
    assert rejected > 100
    with pytest.raises(DataError, match="invalid pipeline: version"):
        FittedPipeline.from_json(json.dumps(document | {"version": 0}))
