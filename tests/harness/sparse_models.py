"""Data with ids, and the layers of models that read it."""

from __future__ import annotations

from typing import Any

import numpy as np

from nodes.builtin.data import Dataset, Schema
from nodes.builtin.data.arrays.assemble import from_arrays
from nodes.builtin.data.encoded import Encoded, Sparse
from nodes.builtin.data.schema import IdSchema

NOISE = 0.1
"""The standard deviation of the noise in `planted_interactions`, and so the best possible RMSE."""


def deepfm(outputs: int, rank: int = 4) -> list[dict[str, Any]]:
    """Return the layers of a small DeepFM."""
    return [
        {"name": "fields", "type": "sparse_embedding", "units": rank},
        {"name": "fm", "type": "factorization_machine", "inputs": ["fields"]},
        {"name": "flat", "type": "flatten", "inputs": ["fields"]},
        {"type": "concatenate", "inputs": ["flat", "input"]},
        {"units": 6, "activation": "tanh"},
        {"name": "deep", "units": outputs, "activation": "identity"},
        {"type": "add", "inputs": ["fm", "deep"]},
    ]


def planted_interactions(rows: int, ids_per_field: int = 40) -> tuple[np.ndarray, np.ndarray]:
    """Return ids [rows, 3], scattered over 63 bits, and targets [rows] of variance about 1.

    A target is the sum of the dot products of its ids' hidden vectors of rank 2, plus noise. The
    vectors of a field have mean 0, so no single id says anything about the target.
    """
    rng = np.random.default_rng(5)
    ids = rng.integers(1 << 63, size=(3, ids_per_field))
    vectors = rng.normal(size=(3, ids_per_field, 2))
    vectors = (vectors - vectors.mean(axis=1, keepdims=True)) / 6**0.25
    picks = np.arange(3), rng.integers(ids_per_field, size=(rows, 3))
    a, b, c = vectors[picks].transpose(1, 0, 2)
    return ids[picks], (a * b + a * c + b * c).sum(axis=1) + rng.normal(0, NOISE, rows)


def planted_dataset(rows: int, held_out: int = 500) -> Dataset:
    """Return `planted_interactions` as a regression with validation and test splits."""
    ids, targets = planted_interactions(rows + 2 * held_out)
    entries = Sparse(np.arange(len(ids) + 1) * 3, ids.ravel(), np.ones(ids.size, np.float32), None)
    x = Encoded(np.zeros((len(ids), 0), np.float32), entries)
    y = targets[:, None].astype(np.float32)
    parts = {
        "train": slice(rows),
        "validation": slice(rows, -held_out),
        "test": slice(-held_out, None),
    }
    schema = Schema("regression", (0,), 1, ids=IdSchema(3))
    return from_arrays("planted", schema, **{name: (x[at], y[at]) for name, at in parts.items()})
