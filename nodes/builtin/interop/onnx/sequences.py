"""Embeddings, recurrent layers and attention as ONNX operators."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import numpy as np

from nodes.builtin.interop.onnx.activations import OPERATORS
from nodes.builtin.interop.onnx.graph import OnnxGraph, Tensor, ints
from nodes.builtin.models.layers.sequences import Attention, DenseEmbedding, Lstm, Recurrent
from nodes.errors import ModelError
from paramserver.base import Floats
from paramserver_kernels.engine.activations import LEAKY_RELU_SLOPE
from paramserver_kernels.engine.cell import CellActivations

MASKED_SCORE = np.float32(-1e30)
"""The attention score of a masked step. It is finite, so that a fully masked row gives no NaN."""


def embedding(g: OnnxGraph, layer: DenseEmbedding, table: Floats, ids: Tensor) -> Tensor:
    """Add the ONNX nodes of an embedding layer, which looks up the rows `ids` of `table`.

    An invalid id gives a row of NaN, as in training. ONNX itself would count a negative id from the
    end.
    """
    last = np.float32(layer.vocab_size - 1)
    valid = g("Equal", g("Floor", g("Clip", ids, np.float32(0), last)), ids)
    index = g.cast(g("Where", valid, ids, last + 1), np.int64)
    return g(
        "Gather", np.concatenate([table, np.full((1, layer.units), np.nan, np.float32)]), index
    )


def recurrent(
    g: OnnxGraph, layer: Lstm | Recurrent, weights: Sequence[Floats], inputs: Sequence[Tensor]
) -> Tensor:
    """Run a recurrent layer over [batch, steps, features], with an optional mask [batch, steps].

    ONNX can only skip the end of a sequence. The unmasked steps are therefore moved to the front,
    and each step then takes the state of the last unmasked one up to it.
    """
    x, *masks = inputs
    if not masks:
        return _cell(g, layer, weights, x)
    active = g.cast(g.cast(masks[0], np.bool_), np.float32)
    priority = g("Mul", active, np.arange(layer.steps, 0, -1, dtype=np.float32))
    _, order = g.node("TopK", (priority, ints(layer.steps)), 2)
    packed = g("GatherND", x, g.reshape(order, layer.steps, 1), batch_dims=1)
    states = g("Pad", _cell(g, layer, weights, packed), ints(0, 1, 0, 0, 0, 0))
    counts = g.cast(g("CumSum", active, np.int64(1)), np.int64)
    return g("GatherND", states, g.reshape(counts, layer.steps, 1), batch_dims=1)


def _cell(g: OnnxGraph, layer: Lstm | Recurrent, weights: Sequence[Floats], x: Tensor) -> Tensor:
    attributes: dict[str, Any] = {"hidden_size": layer.units}
    if isinstance(layer, Lstm):  # ONNX's gates are in the order input, output, forget, cell
        order = np.arange(4 * layer.units).reshape(4, -1)[[0, 3, 1, 2]].ravel()
        w, u, b = (array[..., order] for array in weights)
        operator = "LSTM"
        c = np.zeros_like(b)
        attributes |= _activations(layer.activations, gated=True, count=2)
    else:
        w, b, u, *rest = weights
        operator = layer.cell.kind.upper()
        c = np.zeros_like(b)
        attributes |= _activations(layer.cell.activations, gated=operator == "GRU", count=1)
        if operator == "GRU":
            u = np.concatenate([u, rest[0]], axis=1)
            c = np.concatenate(rest[1:]) if layer.cell.reset_after else c
            attributes["linear_before_reset"] = int(layer.cell.reset_after)
    constants = (w.T[None], u.T[None], np.concatenate([b, c])[None])
    states = g(operator, g("Transpose", x, perm=[1, 0, 2]), *constants, **attributes)
    return g("Transpose", g("Squeeze", states, ints(1)), perm=[1, 0, 2])


def _activations(cell: CellActivations, *, gated: bool, count: int) -> dict[str, Any]:
    """Return the ONNX attributes that list a recurrent layer's activation functions.

    The list starts with the gates' function if the layer is ``gated``, and then has the cell's function
    ``count`` times.
    """
    if cell.activation == "hardtanh":
        raise ModelError("ONNX has no recurrent layer with the activation hardtanh")
    special: dict[str, tuple[Any, ...]] = {
        "identity": ("Affine", 1.0, 0.0),
        "leaky_relu": ("LeakyRelu", LEAKY_RELU_SLOPE),
        "elu": ("Elu", 1.0),
    }
    functions = [special.get(cell.activation) or (OPERATORS[cell.activation],)] * count
    if gated:
        functions.insert(
            0, ("HardSigmoid", cell.gate_slope, 0.5) if cell.gate_slope else ("Sigmoid",)
        )
    names = ("activations", "activation_alpha", "activation_beta")
    columns = ([one[index] for one in functions if len(one) > index] for index in range(3))
    return {name: column for name, column in zip(names, columns, strict=True) if column}


def attention(g: OnnxGraph, layer: Attention, inputs: Sequence[Tensor]) -> Tensor:
    """Add the ONNX nodes of a multi-head attention layer, and return its output.

    The first input [batch, steps, 3 * units] holds the queries, keys and values. A time step for which
    all keys are masked gets an output of zeros.
    """
    x, *masks = inputs
    steps = layer.steps
    width = layer.units // layer.heads
    heads = g("Transpose", g.reshape(x, steps, 3, layer.heads, width), perm=[2, 0, 3, 1, 4])
    query, key, value = (g("Gather", heads, np.int64(index)) for index in range(3))
    scores = g("MatMul", query, g("Transpose", key, perm=[0, 1, 3, 2]))
    scores = g("Mul", scores, np.float32(1 / math.sqrt(width)))
    conditions = [g.reshape(g.cast(mask, np.bool_), 1, 1, steps) for mask in masks]
    if layer.causal:
        rows = np.arange(steps, dtype=np.int64)
        conditions.append(g("GreaterOrEqual", rows[:, None], rows))
    for allowed in conditions:
        scores = g("Where", allowed, scores, MASKED_SCORE)
    probabilities = g("Softmax", scores, axis=-1)
    if masks:
        for allowed in conditions:
            probabilities = g("Where", allowed, probabilities, np.float32(0))
    return g("Transpose", g("MatMul", probabilities, value), perm=[0, 2, 1, 3])
