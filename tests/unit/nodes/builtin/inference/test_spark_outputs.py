"""Spark ML's vectors and output columns, without Spark."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest

from nodes.builtin.data.readers.tabular.spark import convert_vectors
from nodes.builtin.inference.spark_outputs import SparkOutputs
from tests.harness.tables import build_model, csv_text

VECTOR = pa.struct(
    {
        "type": pa.int8(),
        "size": pa.int32(),
        "indices": pa.list_(pa.int32()),
        "values": pa.list_(pa.float64()),
    }
)


def test_dense_sparse_and_null_vectors_in_one_column() -> None:
    rows = [
        {"type": 0, "size": 3, "indices": [1], "values": [9.0]},
        {"type": 1, "values": [1.0, 0.0, 3.0]},
        None,
        {"type": 0, "size": 3, "indices": [0, 2], "values": [4.0, 5.0]},
        {"type": 0, "size": 3, "indices": [], "values": []},
    ]
    vectors = pa.array(rows, VECTOR)[1:]
    assert convert_vectors(vectors, sparse=False).to_pylist() == [
        [1, 0, 3],
        None,
        [4, 0, 5],
        [0, 0, 0],
    ]
    assert convert_vectors(vectors, sparse=True).to_pylist() == [
        [(0, 1), (2, 3)],
        None,
        [(0, 4), (2, 5)],
        [],
    ]


@pytest.mark.parametrize(
    ("labels", "kind", "classes"),
    [
        ([1, 3], "double", [0, 1, 2, 3]),
        ([-1, 1], "double", [-1, 1]),
        ([0, 2**53 + 1], "string", ["0", str(2**53 + 1)]),
        (["no", "yes"], "string", ["no", "yes"]),
        ([False, True], "boolean", [False, True]),
    ],
)
def test_predictions_are_labels_and_small_labels_index_the_probabilities(
    tmp_path: Path, labels: list[object], kind: str, classes: list[object]
) -> None:
    x = np.linspace(-3, 3, 40).tolist()
    model = build_model(tmp_path, csv_text({"x": x, "y": labels * 20}))
    outputs = SparkOutputs(model)
    assert (outputs.types["prediction"], outputs.classes) == (kind, classes)
    (found,) = outputs.predict(pa.record_batch({"x": x}), [])
    prediction, probability, raw = (np.array(column.to_pylist()) for column in found.flatten())
    present = [classes.index(str(label) if kind == "string" else label) for label in labels]
    np.testing.assert_array_equal(probability[:, present], model.predict({"x": x}))
    np.testing.assert_allclose(np.exp(raw), probability, atol=1e-6)
    np.testing.assert_array_equal(prediction, np.array(classes)[probability.argmax(axis=1)])


def test_classes_need_not_be_sorted(tmp_path: Path) -> None:
    table = {"x": np.linspace(-3, 3, 30), "y": [0, 1, 2] * 10}
    model = build_model(tmp_path, csv_text(table), class_names=["1", "2", "0"])
    (found,) = SparkOutputs(model).predict(pa.record_batch(table), [])
    assert found.field("prediction").to_pylist() == model.predict_classes(table).tolist()
    assert found.field("probability").to_pylist() == model.predict(table)[:, [2, 0, 1]].tolist()
