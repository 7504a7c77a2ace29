"""JAX forward pass for the sequence models (transformer and LSTM)."""

from __future__ import annotations

from typing import Any

from nodes.builtin.models import Model
from nodes.builtin.models.graph import INPUT_VERTEX
from nodes.builtin.models.layers.dense import Dense
from nodes.builtin.models.layers.elementwise import Gelu
from nodes.builtin.models.layers.interface import BaseLayer
from nodes.builtin.models.layers.merging import ElementwiseMerge, Slice
from nodes.builtin.models.layers.normalization import LayerNorm
from nodes.builtin.models.layers.sequences import Attention, DenseEmbedding, Lstm, PositionEmbedding
from paramserver.errors import ParamserverError


def forward_pass(jax: Any, model: Model, weights: list[Any], x: Any) -> Any:
    """Return the model's first output for ``x`` [rows, inputs], with ``weights`` in layout order."""
    remaining = iter(weights)
    activations: list[Any] = []
    for vertex in model.vertices:
        inputs = [
            (x if source.vertex == INPUT_VERTEX else activations[source.vertex]).reshape(
                len(x), *source.shape
            )
            for source in vertex.sources
        ]
        params = [next(remaining) for _ in vertex.layer.weights]
        out = _compute(jax, vertex.layer, params, inputs)
        if vertex.layer.activation != "identity":
            out = getattr(jax.nn, vertex.layer.activation)(out)
        activations.append(out)
    return activations[model.heads[0].source.vertex]


def _compute(jax: Any, layer: BaseLayer, params: list[Any], inputs: list[Any]) -> Any:
    """Return a layer's output before its activation."""
    x, numpy = inputs[0], jax.numpy
    match layer:
        case Dense():
            return x.reshape(len(x), *layer.outputs[:-1], layer.width) @ params[0] + params[1]
        case DenseEmbedding():
            return params[0][x.astype(int)]
        case PositionEmbedding():
            return x + params[0]
        case LayerNorm():
            mean, variance = x.mean(-1, keepdims=True), x.var(-1, keepdims=True)
            return (x - mean) / numpy.sqrt(variance + layer.epsilon) * params[0] + params[1]
        case Gelu():
            return jax.nn.gelu(x, approximate=False)
        case ElementwiseMerge(kind="add"):
            return sum(inputs[1:], x)
        case Slice():
            return jax.lax.slice_in_dim(x, layer.start, layer.stop, axis=layer.axis + 1)
        case Attention() if len(inputs) == 1:
            shape = (len(x), layer.steps, layer.heads, layer.units // layer.heads)
            q, k, v = (part.reshape(shape) for part in numpy.split(x, 3, axis=-1))
            attended = jax.nn.dot_product_attention(q, k, v, is_causal=layer.causal)
            return attended.reshape(len(x), layer.steps, layer.units)
        case Lstm() if len(inputs) == 1:
            return _lstm(jax, layer, params, x)
    raise ParamserverError(f"the JAX baseline does not implement layer {layer}")


def _lstm(jax: Any, layer: Lstm, params: list[Any], x: Any) -> Any:
    w_input, w_hidden, bias = params
    numpy, sigmoid = jax.numpy, jax.nn.sigmoid

    def step(state: Any, projected: Any) -> Any:
        hidden, cell = state
        i, f, g, o = numpy.split(projected + hidden @ w_hidden, 4, axis=-1)
        cell = sigmoid(f) * cell + sigmoid(i) * numpy.tanh(g)
        hidden = sigmoid(o) * numpy.tanh(cell)
        return (hidden, cell), hidden

    zeros = numpy.zeros((len(x), layer.units), x.dtype)
    projected = (x @ w_input + bias).transpose(1, 0, 2)
    return jax.lax.scan(step, (zeros, zeros), projected)[1].transpose(1, 0, 2)
