"""Builds PyTorch modules for the benchmark networks, with the same weights as ours."""

from __future__ import annotations

from typing import Any

import numpy as np
import numpy.typing as npt

from nodes.builtin.models import Model
from nodes.builtin.models.graph import INPUT_VERTEX
from nodes.builtin.models.layers.convolution import Conv2d
from nodes.builtin.models.layers.dense import Dense
from nodes.builtin.models.layers.elementwise import Gelu
from nodes.builtin.models.layers.interface import BaseLayer
from nodes.builtin.models.layers.merging import (
    ElementwiseMerge,
    SliceLayer,
)
from nodes.builtin.models.layers.normalization import LayerNorm
from nodes.builtin.models.layers.pooling import Pool2d
from nodes.builtin.models.layers.sequences import Attention, DenseEmbedding, Lstm, PositionEmbedding
from paramserver.errors import ParamserverError

Floats = npt.NDArray[np.float32]


def build_network(torch: Any, model: Model, weights: Floats) -> Any:
    """Return a module that computes the model's first output, initialized from flat ``weights``."""

    class Network(torch.nn.Module):  # type: ignore[misc]  # torch is typed as Any
        def __init__(self) -> None:
            super().__init__()
            layers = [vertex.layer for vertex in model.vertices]
            self.layers = torch.nn.ModuleList([_build_module(torch, layer) for layer in layers])

        def forward(self, x: Any) -> Any:
            activations: list[Any] = []
            for vertex, module in zip(model.vertices, self.layers, strict=True):
                inputs = [
                    (x if source.vertex == INPUT_VERTEX else activations[source.vertex]).reshape(
                        len(x), *source.shape
                    )
                    for source in vertex.sources
                ]
                out = _compute(torch, vertex.layer, module, inputs)
                activations.append(_apply_activation(torch, vertex.layer.activation, out))
            return activations[model.heads[0].source.vertex]

    network = Network()
    with torch.no_grad():
        for tensor, parameter, transposed in _match_parameters(torch, model, network):
            ours = weights[tensor.offset : tensor.offset + tensor.size].reshape(tensor.shape)
            parameter.copy_(torch.from_numpy(np.ascontiguousarray(ours.T if transposed else ours)))
    return network


def _match_parameters(torch: Any, model: Model, network: Any) -> list[tuple[Any, Any, bool]]:
    """Return (our tensor, PyTorch parameter, whether PyTorch stores it transposed) triples."""
    matches = []
    for vertex, tensors, module in zip(
        model.vertices, model.vertex_tensors, network.layers, strict=False
    ):
        layer = vertex.layer
        if isinstance(layer, Dense):
            theirs = [(module.weight, True), (module.bias, False)]
        elif isinstance(layer, Lstm):
            theirs = [
                (module.weight_ih_l0, True),
                (module.weight_hh_l0, True),
                (module.bias_ih_l0, False),
            ]
        elif isinstance(layer, DenseEmbedding | PositionEmbedding):
            theirs = [(module.weight, False)]
        elif layer.weights:
            theirs = [(module.weight, False), (module.bias, False)]
        else:
            theirs = []
        matches += [
            (tensor, parameter, transposed)
            for tensor, (parameter, transposed) in zip(tensors, theirs, strict=False)
        ]
    return matches


def _build_module(torch: Any, layer: BaseLayer) -> Any:
    """Return the PyTorch module that holds a layer's parameters."""
    nn = torch.nn
    match layer:
        case Dense():
            return nn.Linear(layer.width, layer.units)
        case Conv2d(window=window):
            sizes = (window.size, window.stride, window.padding, window.dilation)
            return nn.Conv2d(layer.inputs[0], layer.filters, *sizes)
        case LayerNorm():
            return nn.LayerNorm(layer.shape[-1], layer.epsilon)
        case DenseEmbedding():
            return nn.Embedding(layer.vocab_size, layer.units)
        case PositionEmbedding():
            return nn.Embedding(*layer.shape)
        case Lstm():
            cell = nn.LSTM(layer.features, layer.units, batch_first=True)
            nn.init.zeros_(cell.bias_hh_l0)
            return cell
    return nn.Identity()


def _compute(torch: Any, layer: BaseLayer, module: Any, inputs: list[Any]) -> Any:
    """Return a layer's output before its activation."""
    x = inputs[0]
    functional = torch.nn.functional
    match layer:
        case Dense():
            return module(x.reshape(len(x), *layer.outputs[:-1], layer.width))
        case Pool2d(kind="max", window=window):
            return functional.max_pool2d(x, window.size, window.stride, window.padding)
        case DenseEmbedding():
            return module(x.long())
        case PositionEmbedding():
            return x + module.weight
        case Lstm() if len(inputs) == 1:
            return module(x)[0]
        case Attention() if len(inputs) == 1:
            q, k, v = x.view(len(x), layer.steps, 3, layer.heads, -1).permute(2, 0, 3, 1, 4)
            attended = functional.scaled_dot_product_attention(q, k, v, is_causal=layer.causal)
            return attended.transpose(1, 2).reshape(len(x), layer.steps, layer.units)
        case Gelu():
            return functional.gelu(x)
        case ElementwiseMerge(kind="add"):
            return sum(inputs[1:], x)
        case SliceLayer():
            return x.narrow(layer.axis + 1, layer.start, layer.stop - layer.start)
        case Conv2d() | LayerNorm():
            return module(x)
    raise ParamserverError(f"the PyTorch baseline does not implement layer {layer}")


def _apply_activation(torch: Any, name: str, x: Any) -> Any:
    if name == "identity":
        return x
    if name in ("relu", "tanh", "sigmoid"):
        return getattr(torch, name)(x)
    return getattr(torch.nn.functional, name)(x)
