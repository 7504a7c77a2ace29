"""Analyzes data without columns, such as images and arrays, as training would prepare it."""

from __future__ import annotations

import numpy as np

from nodes.builtin.data import Dataset
from nodes.builtin.data.analysis.report import Analysis, ColumnSummary
from nodes.builtin.data.blocks.split import Split

SAMPLE_VALUES = 1 << 22
MAX_DUPLICATES = 0.02
"""The share of duplicate inputs above which the analysis warns.

With many duplicates, the test split likely holds copies of training examples.
"""


def analyze_dataset(dataset: Dataset) -> Analysis:
    """Return the report of ``paramserver analyze`` for a dataset without named columns.

    The class counts cover all splits. The statistics of the inputs come from a sample of the training
    rows.
    """
    splits: tuple[Split, ...] = (dataset.train, dataset.validation, dataset.test)
    size = min(len(dataset.train), max(SAMPLE_VALUES // dataset.features, 1))
    rows = np.sort(np.random.default_rng(0).choice(len(dataset.train), size, replace=False))
    x, y = dataset.buffers(size)
    dataset.batch(rows, x, y)
    analysis = Analysis(dataset.name, sum(map(len, splits)), size, dataset.task)
    analysis.shape = dataset.shape
    inputs = ColumnSummary("model input", "number", features=dataset.features)
    inputs.describe_numbers(x.reshape(-1).astype(np.float64))
    analysis.columns.append(inputs)
    if dataset.task == "classification":
        counts = sum(split.class_counts() for split in splits if len(split))
        analysis.set_classes(
            dict(zip(dataset.schema.labels, np.ravel(counts).tolist(), strict=True))
        )
    else:
        scale = dataset.schema.target
        target = ColumnSummary("target", "number", "label")
        target.describe_numbers(np.ravel(y if scale is None else scale.inverse(y)).astype(float))
        analysis.columns.append(target)
    duplicates = size - len({row.tobytes() for row in x})
    if duplicates > MAX_DUPLICATES * size:
        analysis.warnings.append(f"{duplicates:,} of {size:,} training rows repeat another's input")
    return analysis
