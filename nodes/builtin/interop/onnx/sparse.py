"""The sparse layers as ONNX operators. A sparse table becomes a matrix and an index of its ids."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from nodes.builtin.interop.onnx.graph import OnnxGraph, Tensor, ints
from nodes.builtin.models.layers.sparse import Interactions, SparseBag, SparseLayer
from paramserver.base import Floats
from paramserver.checkpoint import MappedRows
from paramserver.config import ids_of


class Entries(NamedTuple):
    """The ids of a batch, padded to the same number for each example.

    Attributes:
        ids: int64 [batch, n].
        values: [batch, n], with NaN for padding, which may be anywhere in a row. The type is float64
            during preprocessing, and float32 in the network.
    """

    ids: Tensor
    values: Tensor


def sparse_layer(
    g: OnnxGraph, layer: SparseLayer, weights: Sequence[Floats], entries: Entries, rows: MappedRows
) -> Tensor:
    """Add an embedding bag, a linear model, a factorization machine or a sparse embedding."""
    keys, matrix = rows.arrays
    index = dict(zip(ids_of(keys).tolist(), range(len(keys)), strict=True))
    table = np.vstack([matrix, np.zeros((1, rows.dim), np.float32)])  # for the ids without a row
    padding = g("IsNaN", entries.values)
    present = g.cast(g("Not", padding), np.float32)
    values = g.unsqueeze(g("Where", padding, np.float32(0), entries.values))
    x = g("Mul", g("Gather", table, g.lookup(entries.ids, index, len(keys))), values)
    if not isinstance(layer, SparseBag):
        # Output i is the entry before which i entries are present. Padding adds only zeros.
        counts = g("Unsqueeze", g("CumSum", present, np.int64(1), exclusive=1), ints(1))
        chosen = g("Equal", counts, np.arange(layer.outputs[0], dtype=np.float32)[:, None])
        return g("MatMul", g.cast(chosen, np.float32), x)
    units, rank, mean = layer.bag
    y = g("ReduceSum", g("Slice", x, ints(0), ints(units), ints(2)), ints(1), keepdims=0)
    if mean:
        y = g("Div", y, g("Max", g("ReduceSum", present, ints(1)), np.float32(1)))
    if layer.bias:
        y = g("Add", y, weights[0])
    if rank:
        factors = g("Slice", x, ints(units), ints(rows.dim), ints(2))
        y = g("Add", y, _pairs(g, g("Reshape", factors, ints(0, 0, units, rank))))
    return g("Pad", y, ints(0, layer.width - units, 0, 0))


def interactions(g: OnnxGraph, layer: Interactions, x: Tensor, units: int) -> Tensor:
    """Add the pairwise interactions of the embeddings ``x`` [batch, fields, units, rank]."""
    return g("Pad", _pairs(g, x), ints(0, layer.width - units, 0, 0))


def _pairs(g: OnnxGraph, x: Tensor) -> Tensor:
    """Sum the dot products of all pairs in ``x`` [batch, n, units, rank], giving [batch, units].

    Each entry is multiplied by the sum of the earlier ones. Unlike the difference of two sums of
    squares, this does not cancel in float32.
    """
    earlier = g("CumSum", x, np.int64(1), exclusive=1)
    return g("ReduceSum", g("Mul", x, earlier), ints(1, 3), keepdims=0)
