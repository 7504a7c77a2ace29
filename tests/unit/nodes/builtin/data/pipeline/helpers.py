"""Fits and applies pipelines to dictionaries of columns."""

import numpy as np
import pyarrow as pa

from nodes.builtin.data.pipeline.fitted import FittedPipeline
from nodes.builtin.data.pipeline.fitting import fit_pipeline


def fit(columns, *steps, **options):
    """Fit, and pass the result through its stored form, so that every test covers that."""
    fitted = fit_pipeline(steps, pa.table(columns), **options)
    loaded = FittedPipeline.from_json(fitted.to_json())
    assert loaded.to_json() == fitted.to_json()
    return loaded


def matrix(pipeline, columns, report=None):
    encoded = pipeline.transform(pa.table(columns), report)
    x = np.zeros((len(encoded.dense), pipeline.width), np.float32)
    x[:, : pipeline.dense_width] = encoded.dense
    if (sparse := encoded.sparse) is not None:
        rows = np.repeat(np.arange(len(x)), np.diff(sparse.indptr))
        x[rows, pipeline.dense_width + sparse.indices] = sparse.values
    return x


def features(pipeline, columns, report=None):
    """Return each feature's values by name."""
    values = matrix(pipeline, columns, report).T.tolist()
    return dict(zip(pipeline.feature_names(), values, strict=True))


def encode(columns, *steps):
    return features(fit(columns, *steps), columns)
