"""Metrics as a person reads them."""

from __future__ import annotations

from typing import Any

import numpy as np

from nodes.data import Schema
from nodes.driver.task import without_long_tables
from nodes.inference.metrics import measure
from nodes.reports.metrics_text import format_report
from nodes.reports.notebook import result_as_html
from paramserver.training.result import Result


def classified(names: str, **keys: Any) -> dict[str, Any]:
    labels = np.resize(np.arange(len(names)), 4 * len(names)).astype(np.int32)
    outputs = np.eye(len(names))[np.where(labels == 1, 0, labels)]  # the second is never found
    schema = Schema("classification", (1,), len(names), tuple(names))
    return {"rows": len(labels), **measure(schema, outputs, labels), **keys}


def test_the_first_lines_are_what_one_wants_to_see() -> None:
    assert format_report(classified("ab\n")).splitlines() == [
        "rows 12  accuracy 0.6667  loss 0.8848",
        "macro F1 0.5556  ROC AUC 0.7500  Matthews 0.6124",
        "always answering a: accuracy 0.3333",
        "class     rows  precision  recall      f1",
        "a            4     0.5000  1.0000  0.6667",
        "b            4     0.0000  0.0000  0.0000",
        r"'\n'         4     1.0000  1.0000  1.0000",
        "true class, by what it was taken for:",
        r"         a    b '\n'",
        "a        4    0    0",
        "b        4    0    0",
        r"'\n'     0    0    4",
    ]


def test_many_classes_are_as_short() -> None:
    lines = format_report(classified("".join(map(chr, range(200, 700))))).splitlines()
    assert lines[3] == "the 20 classes of 500 with the lowest F1:"
    assert len(lines) == 25
    assert lines[5].startswith("É ")


def test_each_target_has_its_line() -> None:
    targets = np.array([[1.0, 5.0], [2.0, 5.0], [3.0, 5.0]])
    found = measure(Schema("regression", (1,), 2), targets + np.array([0.5, 1.0]), targets)
    assert format_report({"rows": 3, **found}).splitlines() == [
        "rows 3  R2 none  mean absolute error 0.75  mean squared error 0.625",
        "target      R2  mean absolute error  mean squared error",
        "     0  0.6250                  0.5                0.25",
        "     1    none                    1                   1",
        "R2 is 1 for perfect answers, and 0 for always answering the mean",
    ]


def test_a_notebook_shows_them() -> None:
    result = Result("x", "x", accuracy=0.6667, metrics=classified("abc"))
    assert ">macro F1</th>" in result_as_html(result)
    assert ">0.5556</td>" in result_as_html(result)


def test_a_result_has_no_table_that_would_make_it_large() -> None:
    metrics = without_long_tables(classified("".join(map(chr, range(200, 700)))))
    assert (metrics["classes"], metrics["confusion"], metrics["accuracy"]) == (None, None, 0.998)
    metrics = without_long_tables(classified("abc"))
    assert len(metrics["classes"]) == len(metrics["confusion"]) == 3
