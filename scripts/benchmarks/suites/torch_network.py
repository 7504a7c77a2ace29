"""A model as a PyTorch module, with the same weights."""

from __future__ import annotations

from typing import Any

import numpy as np
import numpy.typing as npt

from nodes.models import Model
from nodes.models.graph import INPUT_VERTEX
from nodes.models.layers import BatchNorm, Conv2d, Dense, Layer, Pool2d
from nodes.models.layers.elementwise import Activation, Affine, Gelu
from nodes.models.layers.merging import (
    Concatenate,
    Distance,
    ElementwiseMerge,
    Slice,
    Transpose,
    UnitNorm,
)
from nodes.models.layers.normalization import LayerNorm
from nodes.models.layers.sequences import Attention, Embedding, Lstm, PositionEmbedding
from paramserver.errors import ParamserverError

Floats = npt.NDArray[np.float32]


def network_of(torch: Any, model: Model, weights: Floats) -> Any:
    """Return a model as a module that begins with ``weights`` [size]; it maps x to the first output."""

    class Network(torch.nn.Module):  # type: ignore[misc]  # PyTorch has no types here
        def __init__(self) -> None:
            super().__init__()
            layers = [vertex.layer for vertex in model.vertices]
            self.parts = torch.nn.ModuleList([_module(torch, layer) for layer in layers])

        def forward(self, x: Any) -> Any:
            made: list[Any] = []
            for vertex, part in zip(model.vertices, self.parts, strict=True):
                inputs = [
                    (x if source.vertex == INPUT_VERTEX else made[source.vertex]).reshape(
                        len(x), *source.shape
                    )
                    for source in vertex.sources
                ]
                out = _compute(torch, vertex.layer, part, inputs)
                made.append(_activated(torch, vertex.layer.activation, out))
            return made[model.heads[0].source.vertex]

    network = Network()
    with torch.no_grad():
        for tensor, parameter, turned in _pairs(torch, model, network):
            ours = weights[tensor.offset : tensor.offset + tensor.size].reshape(tensor.shape)
            parameter.copy_(torch.from_numpy(np.ascontiguousarray(ours.T if turned else ours)))
    return network


def gradient_of(torch: Any, model: Model, network: Any) -> Floats:
    """Return the gradients of a module's weights in the order of the model's: [size]."""
    flat = np.zeros(model.size, np.float32)
    for tensor, parameter, turned in _pairs(torch, model, network):
        if parameter.grad is not None:
            found = parameter.grad.numpy()
            values = (found.T if turned else found).reshape(-1)
            flat[tensor.offset : tensor.offset + tensor.size] = values
    return flat


def _pairs(torch: Any, model: Model, network: Any) -> list[tuple[Any, Any, bool]]:
    """Return each tensor with PyTorch's parameter, and whether that is transposed."""
    found = []
    for vertex, places, part in zip(
        model.vertices, model.vertex_tensors, network.parts, strict=False
    ):
        layer = vertex.layer
        if isinstance(layer, Dense):
            theirs = [(part.weight, True), (part.bias, False)]
        elif isinstance(layer, Lstm):
            theirs = [
                (part.weight_ih_l0, True),
                (part.weight_hh_l0, True),
                (part.bias_ih_l0, False),
            ]
        elif isinstance(layer, Embedding | PositionEmbedding):
            theirs = [(part.weight, False)]
        elif layer.weights:
            theirs = [(part.weight, False), (part.bias, False)]
        else:
            theirs = []
        found += [
            (tensor, parameter, turned)
            for tensor, (parameter, turned) in zip(places, theirs, strict=False)
        ]
    return found


def _module(torch: Any, layer: Layer) -> Any:
    """Return what holds a layer's weights."""
    nn = torch.nn
    match layer:
        case Dense():
            return nn.Linear(layer.width, layer.units)
        case Conv2d(window=window):
            sizes = (window.size, window.stride, window.padding, window.dilation)
            return nn.Conv2d(layer.inputs[0], layer.filters, *sizes)
        case BatchNorm():
            kind = nn.BatchNorm1d if len(layer.shape) == 1 else nn.BatchNorm2d
            return kind(layer.shape[0], layer.epsilon, 1 - layer.decay)
        case LayerNorm():
            return nn.LayerNorm(layer.shape[-1], layer.epsilon)
        case Embedding():
            return nn.Embedding(layer.vocab_size, layer.units)
        case PositionEmbedding():
            return nn.Embedding(*layer.shape)
        case Lstm():
            cell = nn.LSTM(layer.features, layer.units, batch_first=True)
            nn.init.zeros_(cell.bias_hh_l0)
            return cell
    return nn.Identity()


def _compute(torch: Any, layer: Layer, part: Any, inputs: list[Any]) -> Any:
    """Return a layer's output before its activation."""
    x, functional = inputs[0], torch.nn.functional
    match layer:
        case Dense():
            return part(x.reshape(len(x), *layer.outputs[:-1], layer.width))
        case Pool2d(kind=kind, window=window):
            sizes = (window.size, window.stride, window.padding)
            if kind == "max":
                return functional.max_pool2d(x, *sizes)
            return functional.avg_pool2d(x, *sizes, count_include_pad=False)
        case Embedding():
            return part(x.long())
        case PositionEmbedding():
            return x + part.weight
        case Lstm() if len(inputs) == 1:
            return part(x)[0]
        case Attention() if len(inputs) == 1:
            q, k, v = x.view(len(x), layer.steps, 3, layer.heads, -1).permute(2, 0, 3, 1, 4)
            seen = functional.scaled_dot_product_attention(q, k, v, is_causal=layer.causal)
            return seen.transpose(1, 2).reshape(len(x), layer.steps, layer.units)
        case Gelu():
            return functional.gelu(x)
        case Affine():
            return x * layer.scale + layer.shift
        case ElementwiseMerge(kind=kind):
            stacked = torch.stack(inputs)
            if kind == "max":
                return stacked.max(0).values
            return {"add": stacked.sum, "average": stacked.mean, "multiply": stacked.prod}[kind](0)
        case Concatenate():
            return torch.cat(inputs, layer.axis + 1)
        case Slice():
            return x.narrow(layer.axis + 1, layer.start, layer.stop - layer.start)
        case Transpose():
            return x.transpose(1, 2)
        case UnitNorm():
            return functional.normalize(x.reshape(len(x), -1)).reshape(x.shape)
        case Distance():
            return torch.linalg.vector_norm((x - inputs[1]).reshape(len(x), -1), dim=1)[:, None]
        case Activation() | BatchNorm() | Conv2d() | LayerNorm():
            return part(x)
    raise ParamserverError(f"{layer} cannot be compared: it is not written for the other side")


def _activated(torch: Any, name: str, x: Any) -> Any:
    if name == "identity":
        return x
    if name in ("relu", "tanh", "sigmoid"):
        return getattr(torch, name)(x)
    return getattr(torch.nn.functional, name)(x)
