"""A model's layers as ONNX operators, in inference mode."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from functools import reduce
from typing import Any

import numpy as np

from nodes.builtin.interop.onnx import activations, sequences, sparse
from nodes.builtin.interop.onnx.graph import OnnxGraph, Tensor, ints
from nodes.builtin.models.graph import INPUT_VERTEX, VertexRef
from nodes.builtin.models.layers import elementwise, merging, rearranging
from nodes.builtin.models.layers.convolution import Conv2d, GroupedConv2d
from nodes.builtin.models.layers.dense import Dense
from nodes.builtin.models.layers.interface import BaseLayer, Shape
from nodes.builtin.models.layers.normalization import BatchNorm, LayerNorm
from nodes.builtin.models.layers.pooling import Pool2d
from nodes.builtin.models.layers.sequences import (
    Attention,
    DenseEmbedding,
    Lstm,
    Mask,
    PositionEmbedding,
    Recurrent,
)
from nodes.builtin.models.layers.sparse import Interactions, SparseLayer
from nodes.builtin.models.layers.wrappers import TimeDistributed, WithoutWeights
from nodes.builtin.models.model import Model
from nodes.errors import ModelError
from paramserver.base import Floats
from paramserver.checkpoint import MappedRows
from paramserver_kernels.engine.window import Pair, SlidingWindow
from paramserver_kernels.ops.max_norm import max_norm_reference


def add_network(
    g: OnnxGraph,
    model: Model,
    weights: Floats,
    x: Tensor,
    shape: Shape,
    entries: sparse.Entries | None,
    rows: Mapping[str, MappedRows],
) -> list[Tensor]:
    """Add a model's layers to an ONNX graph.

    Args:
        g: The graph.
        model: The model.
        weights: float32 [model.size].
        x: Its preprocessed input, float32 [batch, *shape].
        shape: The shape of one example in ``x``. Its product must be the model's number of features.
        entries: Its ids, if it has sparse layers.
        rows: Its sparse tables by name.

    Returns:
        The output of each head, [batch, *head.source.shape].

    Raises:
        ModelError: ONNX cannot express a layer. The message names it.
    """
    values = {INPUT_VERTEX: (x, shape)}

    def read(source: VertexRef) -> Tensor:
        value, has = values[source.vertex]
        return value if has == source.shape else g.reshape(value, *source.shape)

    for index, vertex in enumerate(model.vertices):
        g.scope = f"layers.{vertex.name}"
        layer = vertex.layer
        tensors = [weights[one.span].reshape(one.shape) for one in model.vertex_tensors[index]]
        inputs = list(map(read, vertex.sources))
        shapes = [one.shape for one in vertex.sources]
        try:
            if isinstance(layer, SparseLayer):
                assert entries is not None
                value = sparse.sparse_layer(g, layer, tensors, entries, rows[layer.table])
            else:
                value = _convert(g, layer, tensors, inputs, shapes)
        except ModelError as error:
            raise ModelError(f"layer {vertex.name}: {error}") from None
        values[index] = activations.activate(g, layer.activation, value), layer.outputs
    return [read(head.source) for head in model.heads]


def _convert(
    g: OnnxGraph,
    layer: BaseLayer,
    weights: Sequence[Floats],
    inputs: Sequence[Tensor],
    shapes: Sequence[Shape],
) -> Tensor:
    """Add the ONNX nodes for one layer, except its activation, and return their output tensor."""
    x = inputs[0]
    match layer:
        case TimeDistributed():
            inner = [shape[1:] for shape in shapes]
            folded = [g.reshape(one, *shape) for one, shape in zip(inputs, inner, strict=True)]
            return g.reshape(_convert(g, layer.layer, weights, folded, inner), *layer.outputs)
        case WithoutWeights():
            given = iter(weights)
            weights = [
                np.full(one.shape, one.fill, np.float32)
                if one.name in layer.omitted
                else next(given)
                for one in layer.layer.weights
            ]
            return _convert(g, layer.layer, weights, inputs, shapes)
        case Dense():
            matrix = weights[0].copy()
            if layer.max_norm is not None:
                max_norm_reference(weights[0], matrix, layer.width, layer.max_norm)
            if layer.steps is not None:
                return g("Add", g("MatMul", x, matrix), weights[1])
            return g("Gemm", x if len(shapes[0]) == 1 else g("Flatten", x), matrix, weights[1])
        case Conv2d(window=window, groups=groups) | GroupedConv2d(window=window, groups=groups):
            return g(
                "Conv", x, *weights, group=groups, dilations=window.dilation, **_window(window)
            )
        case Pool2d():
            operator = "MaxPool" if layer.kind == "max" else "AveragePool"
            return g(operator, x, **_window(layer.window, layer.extra))
        case BatchNorm():
            gain, bias, (mean, variance) = weights
            return g("BatchNormalization", x, gain, bias, mean, variance, epsilon=layer.epsilon)
        case LayerNorm():
            return g("LayerNormalization", x, *weights, axis=-1, epsilon=layer.epsilon)
        case DenseEmbedding():
            return sequences.embedding(g, layer, weights[0], x)
        case Interactions():
            return sparse.interactions(g, layer, x, shapes[0][1])
        case PositionEmbedding():
            return g("Add", x, weights[0])
        case Lstm() | Recurrent():
            return sequences.recurrent(g, layer, weights, inputs)
        case Attention():
            return g.reshape(sequences.attention(g, layer, inputs), *layer.outputs)
        case Mask():
            differs = g.cast(g("Not", g("Equal", x, np.float32(layer.value))), np.float32)
            steps = g.reshape(differs, *layer.outputs, math.prod(layer.inputs[1:]))
            return g("ReduceMax", steps, axes=[2], keepdims=0)
        case elementwise.Activation() | elementwise.Dropout():
            return x
        case elementwise.Gelu():
            return activations.gelu(g, x)
        case elementwise.Nonlinear():
            return activations.nonlinearity(g, layer.function, x)
        case elementwise.Softmax():
            return g("Softmax", x, axis=-1)
        case elementwise.Prelu():
            return g("PRelu", x, weights[0])
        case elementwise.Affine():
            return g("Add", g("Mul", x, np.float32(layer.scale)), np.float32(layer.shift))
        case merging.ElementwiseMerge(kind="multiply"):
            return reduce(lambda left, right: g("Mul", left, right), inputs)
        case merging.ElementwiseMerge(kind="add" | "average"):
            total = reduce(lambda left, right: g("Add", left, right), inputs)
            return total if layer.kind == "add" else g("Div", total, np.float32(len(inputs)))
        case merging.ElementwiseMerge(kind="max"):
            return g("Max", *inputs)
        case merging.Concatenate():
            return g("Concat", *inputs, axis=layer.axis + 1)
        case merging.SliceLayer():
            return g("Slice", x, ints(layer.start), ints(layer.stop), ints(layer.axis + 1))
        case merging.Transpose():
            return g("Transpose", x, perm=[0, 2, 1])
        case merging.UnitNorm():
            norm = g("ReduceL2", x, axes=list(range(1, len(layer.shape) + 1)))
            return g("Div", x, g("Max", norm, np.finfo(np.float32).tiny))
        case merging.Distance():
            return g("ReduceL2", g("Flatten", g("Sub", *inputs)), axes=[1])
        case rearranging.Permute():
            return g("Transpose", x, perm=[0, *(axis + 1 for axis in layer.axes)])
        case rearranging.Reverse():
            order = np.arange(layer.inputs[layer.axis], dtype=np.int64)[::-1]
            return g("Gather", x, order, axis=layer.axis + 1)
        case rearranging.Repeat():
            for axis, (size, factor) in enumerate(zip(layer.inputs, layer.factors, strict=True)):
                indices = np.arange(size, dtype=np.int64).repeat(factor)
                x = g("Gather", x, indices, axis=axis + 1) if factor > 1 else x
            return x
        case rearranging.Pad():
            before, after = zip(*layer.widths, strict=True)
            return g("Pad", x, ints(0, *before, 0, *after))
    raise ModelError(f"{type(layer).__name__} cannot be exported to ONNX")


def _window(window: SlidingWindow, extra: Pair = (0, 0)) -> dict[str, Any]:
    top, left = window.padding
    pads = [top, left, top + extra[0], left + extra[1]]
    return {"kernel_shape": window.size, "strides": window.stride, "pads": pads}
