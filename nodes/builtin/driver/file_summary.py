"""Reduces the evaluation of a follow run's file to the few numbers by which the guard judges it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from statistics import fmean
from typing import Any

from nodes.builtin.data.following.guard import FileSummary
from nodes.builtin.data.schema import Schema
from nodes.builtin.inference.metric_state import MetricState

MAX_RATES = 16
"""The number of most frequent classes whose shares of the rows a file's summary records.

The limit bounds the size of the file log, which keeps a summary of every file.
"""


def summarize_file(schema: Schema, state: MetricState, metrics: Mapping[str, Any]) -> FileSummary:
    """Summarize the labels and the model's scores on one file of a follow run.

    ``state`` holds the statistics of the file's evaluation, from which ``metrics`` were computed.
    """
    rows = state.rows
    if schema.task == "regression":
        *sums, weight = state.sums
        mean = fmean(total / weight for total in sums[::4])
        return FileSummary(rows, metrics["mae"], {}, mean=mean, variance=metrics["baseline"]["mse"])
    counts = Counter({str(one["name"]): one["rows"] for one in metrics["classes"]})
    rates = {label: count / rows for label, count in counts.most_common(MAX_RATES)}
    if schema.task == "multilabel":
        positive = fmean(counts.values()) / rows
        rates = {"0": 1 - positive, "1": positive}
    if metrics["roc_auc"] is None:
        return FileSummary(rows, metrics["loss"], rates)
    # These are the variances of the Mann-Whitney statistic. Two classes share a single AUC.
    variances = [rows / (12 * n * (rows - n)) for n in counts.values() if 0 < n < rows]
    auc_weight = max(len(variances) - 1, 1) / fmean(variances)
    return FileSummary(rows, metrics["loss"], rates, metrics["roc_auc"], auc_weight)
