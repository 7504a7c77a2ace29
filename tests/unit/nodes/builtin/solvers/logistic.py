"""A logistic regression objective with an unregularized bias, computed in float32."""

from __future__ import annotations

from pathlib import Path

import numpy as np
from scipy.sparse import csr_array
from sklearn.datasets import load_svmlight_file

from tests.unit.nodes.builtin.solvers.vectors import Array


class LogisticRegression:
    """The sum of the losses, plus half the squared norm of the weights; the last weight is the bias."""

    def __init__(self, path: Path) -> None:
        features, labels = load_svmlight_file(str(path))
        signs = np.where(labels > 0, 1, -1)
        rows = np.column_stack([features.toarray(), np.ones(len(labels))]) * signs[:, None]
        self.rows = csr_array(rows.astype(np.float32))
        self.columns = csr_array(self.rows.T)
        self.size = rows.shape[1]

    def __call__(self, weights: Array) -> tuple[float, Array]:
        weights = weights.astype(np.float32)
        margins = self.rows @ weights
        losses = np.maximum(-margins, 0) + np.log1p(np.exp(-np.abs(margins)))
        gradient = -(self.columns @ (1 / (1 + np.exp(margins))))
        gradient[:-1] += weights[:-1]
        norm = weights[:-1].astype(float)
        return float(losses.sum(dtype=float) + norm @ norm / 2), gradient
