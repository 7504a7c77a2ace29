"""Human-readable evaluation reports."""

from __future__ import annotations

from typing import Any

import numpy as np

from nodes.builtin.api.notebook import result_as_html
from nodes.builtin.data import Schema
from nodes.builtin.driver.task import without_long_lists
from nodes.builtin.inference.metrics_text import format_report, format_test_summary
from paramserver.training.result import Result
from tests.unit.nodes.builtin.inference.test_metrics import measure


def classification_metrics(names: str, **keys: Any) -> dict[str, Any]:
    labels = np.resize(np.arange(len(names)), 4 * len(names)).astype(np.int32)
    outputs = np.eye(len(names))[np.where(labels == 1, 0, labels)]  # class 1 is never predicted
    schema = Schema("classification", (1,), len(names), tuple(names))
    return {"rows": len(labels), **measure(schema, outputs, labels), **keys}


def test_classification_report() -> None:
    assert format_report(classification_metrics("ab\n")).splitlines() == [
        "rows 12  accuracy 0.6667  loss 0.8848",
        "macro F1 0.5556  ROC AUC 0.7500  MCC 0.6124",
        "baseline (always a): accuracy 0.3333  loss 1.0986",
        "class     rows  precision  recall      f1",
        "a            4     0.5000  1.0000  0.6667",
        "b            4     0.0000  0.0000  0.0000",
        r"'\n'         4     1.0000  1.0000  1.0000",
        "confusion matrix (rows: true class, columns: predicted class):",
        r"         a    b '\n'",
        "a        4    0    0",
        "b        4    0    0",
        r"'\n'     0    0    4",
    ]


def test_report_lists_only_the_worst_of_many_classes() -> None:
    lines = format_report(classification_metrics("".join(map(chr, range(200, 700))))).splitlines()
    assert lines[3] == "the 20 classes of 500 with the lowest F1:"
    assert len(lines) == 25
    assert lines[5].startswith("É ")


def test_regression_report_has_a_line_per_target() -> None:
    targets = np.array([[1.0, 5.0], [2.0, 5.0], [3.0, 5.0]])
    metrics = measure(Schema("regression", (1,), 2), targets + np.array([0.5, 1.0]), targets)
    assert format_report({"rows": 3, **metrics}).splitlines() == [
        "rows 3  R2 none  mean absolute error 0.75  mean squared error 0.625",
        "target      R2  mean absolute error  mean squared error",
        "     0  0.6250                  0.5                0.25",
        "     1    none                    1                   1",
        "baseline (always the mean): R2 0  mean squared error 0.333333",
    ]


def test_notebook_shows_summary_metrics() -> None:
    result = Result("x", "x", accuracy=0.6667, metrics=classification_metrics("abc"))
    assert ">macro F1</th>" in result_as_html(result)
    assert ">0.5556</td>" in result_as_html(result)


def test_baseline_and_warnings_are_shown() -> None:
    metrics = classification_metrics("abc", warnings=["never b"])
    assert format_report(metrics).endswith("\nwarning: never b")
    html = result_as_html(Result("x", "x", metrics=metrics))
    assert ">baseline (always a)</th>" in html
    assert ">never b</td>" in html


def test_balanced_accuracy_is_shown_if_accuracy_is_below_the_baseline() -> None:
    labels = np.array([0, 0, 0, 0, 1], np.int32)
    predicted = [0, 0, 1, 1, 1]
    metrics = measure(Schema("classification", (1,), 2), np.eye(2)[predicted], labels)
    _, summary, baseline, *_ = format_report({"rows": 5, **metrics}).splitlines()
    assert summary.startswith("balanced accuracy 0.7500")
    assert baseline.endswith("balanced accuracy 0.5000")
    assert "balanced accuracy 0.7500" in format_test_summary(Result("x", "x", metrics=metrics))


def test_custom_metrics_are_shown() -> None:
    result = Result("x", "x", test_loss=0.5, metrics={"loss": 0.5, "perplexity": 1.6487})
    assert format_test_summary(result) == "loss 0.5000  perplexity 1.6487"
    assert ">test perplexity</th>" in result_as_html(result)


def test_long_tables_are_omitted_from_results() -> None:
    metrics = without_long_lists(classification_metrics("".join(map(chr, range(200, 700)))))
    assert (metrics["classes"], metrics["confusion"], metrics["accuracy"]) == (None, None, 0.998)
    metrics = without_long_lists(classification_metrics("abc"))
    assert len(metrics["classes"]) == len(metrics["confusion"]) == 3
