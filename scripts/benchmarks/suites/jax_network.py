"""A model's forward pass in JAX: what sequences take."""

from __future__ import annotations

from typing import Any

from nodes.models import Model
from nodes.models.graph import INPUT_VERTEX
from nodes.models.layers import Dense, Layer
from nodes.models.layers.elementwise import Gelu
from nodes.models.layers.merging import ElementwiseMerge, Slice
from nodes.models.layers.normalization import LayerNorm
from nodes.models.layers.sequences import Attention, Embedding, Lstm, PositionEmbedding
from paramserver.errors import ParamserverError


def outputs_of(jax: Any, model: Model, weights: list[Any], x: Any) -> Any:
    """Return the first output for x [rows, inputs]; weights are arrays in the model's order."""
    left = iter(weights)
    made: list[Any] = []
    for vertex in model.vertices:
        inputs = [
            (x if source.vertex == INPUT_VERTEX else made[source.vertex]).reshape(
                len(x), *source.shape
            )
            for source in vertex.sources
        ]
        own = [next(left) for _ in vertex.layer.weights]
        out = _compute(jax, vertex.layer, own, inputs)
        if vertex.layer.activation != "identity":
            out = getattr(jax.nn, vertex.layer.activation)(out)
        made.append(out)
    return made[model.heads[0].source.vertex]


def _compute(jax: Any, layer: Layer, own: list[Any], inputs: list[Any]) -> Any:
    """Return a layer's output before its activation."""
    x, numpy = inputs[0], jax.numpy
    match layer:
        case Dense():
            return x.reshape(len(x), *layer.outputs[:-1], layer.width) @ own[0] + own[1]
        case Embedding():
            return own[0][x.astype(int)]
        case PositionEmbedding():
            return x + own[0]
        case LayerNorm():
            mean, variance = x.mean(-1, keepdims=True), x.var(-1, keepdims=True)
            return (x - mean) / numpy.sqrt(variance + layer.epsilon) * own[0] + own[1]
        case Gelu():
            return jax.nn.gelu(x, approximate=False)
        case ElementwiseMerge(kind="add"):
            return sum(inputs[1:], x)
        case Slice():
            return jax.lax.slice_in_dim(x, layer.start, layer.stop, axis=layer.axis + 1)
        case Attention() if len(inputs) == 1:
            shape = (len(x), layer.steps, layer.heads, layer.units // layer.heads)
            q, k, v = (one.reshape(shape) for one in numpy.split(x, 3, axis=-1))
            seen = jax.nn.dot_product_attention(q, k, v, is_causal=layer.causal)
            return seen.reshape(len(x), layer.steps, layer.units)
        case Lstm() if len(inputs) == 1:
            return _lstm(jax, layer, own, x)
    raise ParamserverError(f"{layer} cannot be compared: it is not written for the other side")


def _lstm(jax: Any, layer: Lstm, own: list[Any], x: Any) -> Any:
    by_input, by_hidden, bias = own
    numpy, sigmoid = jax.numpy, jax.nn.sigmoid

    def step(state: Any, projected: Any) -> Any:
        hidden, cell = state
        i, f, g, o = numpy.split(projected + hidden @ by_hidden, 4, axis=-1)
        cell = sigmoid(f) * cell + sigmoid(i) * numpy.tanh(g)
        hidden = sigmoid(o) * numpy.tanh(cell)
        return (hidden, cell), hidden

    zeros = numpy.zeros((len(x), layer.units), x.dtype)
    projected = (x @ by_input + bias).transpose(1, 0, 2)
    return jax.lax.scan(step, (zeros, zeros), projected)[1].transpose(1, 0, 2)
