"""A test oracle that computes a model's gradient with PyTorch's operators and autograd."""

import numpy as np
import numpy.typing as npt
import torch
from torch.nn import functional

from nodes.builtin.models import Model
from nodes.builtin.models.graph import INPUT_VERTEX
from nodes.builtin.models.layers import merging, rearranging, sequences, wrappers
from nodes.builtin.models.layers.convolution import Conv2d, GroupedConv2d
from nodes.builtin.models.layers.dense import Dense
from nodes.builtin.models.layers.elementwise import (
    Activation,
    Affine,
    Gelu,
    Nonlinear,
    Prelu,
    Softmax,
)
from nodes.builtin.models.layers.interface import BaseLayer
from nodes.builtin.models.layers.normalization import BatchNorm, LayerNorm
from nodes.builtin.models.layers.pooling import Pool2d

Floats = npt.NDArray[np.float32]


def torch_gradient(model: Model, weights: Floats, x: Floats, y: npt.NDArray[np.int32]) -> Floats:
    """Return the gradient [model.size] of the summed cross-entropy with respect to ``weights``."""
    flat = torch.tensor(weights, requires_grad=True)
    outputs = {INPUT_VERTEX: torch.from_numpy(x)}
    for index, vertex in enumerate(model.vertices):
        inputs = [outputs[s.vertex].reshape(len(x), *s.shape) for s in vertex.sources]
        tensors = model.vertex_tensors[index]
        params = [flat[t.offset : t.offset + t.size].reshape(t.shape) for t in tensors]
        output = _forward(vertex.layer, params, inputs)
        activation = vertex.layer.activation
        outputs[index] = (
            output if activation == "identity" else getattr(functional, activation)(output)
        )
    logits = outputs[model.heads[0].source.vertex]
    functional.cross_entropy(logits, torch.from_numpy(y).long(), reduction="sum").backward()
    return np.asarray(flat.grad)


def _forward(
    layer: BaseLayer, params: list[torch.Tensor], inputs: list[torch.Tensor]
) -> torch.Tensor:
    """Return a layer's output in training mode, before its activation function."""
    x = inputs[0]
    match layer:
        case Dense():
            return x.reshape(len(x), *layer.outputs[:-1], layer.width) @ params[0] + params[1]
        case Conv2d(window=window):
            return functional.conv2d(x, *params, window.stride, window.padding, window.dilation)
        case GroupedConv2d(window=window):
            sizes = (window.stride, window.padding, window.dilation)
            return functional.conv2d(x, *params, *sizes, layer.groups)
        case Pool2d(kind=kind, window=window, extra=extra) if any(extra):
            top, left = window.padding
            below, right = extra
            widths = (left, left + right, top, top + below)
            sizes2 = (window.size, window.stride)
            if kind == "max":
                return functional.max_pool2d(functional.pad(x, widths, value=-torch.inf), *sizes2)
            sums, counts = (
                functional.avg_pool2d(functional.pad(one, widths), *sizes2)
                for one in (x, torch.ones_like(x))
            )
            return sums / counts
        case wrappers.TimeDistributed():
            output = _forward(layer.layer, params, [one.flatten(0, 1) for one in inputs])
            return output.reshape(len(x), *layer.outputs)
        case wrappers.WithoutWeights():
            given = iter(params)
            full = [
                x.new_full(w.shape, w.fill) if w.name in layer.omitted else next(given)
                for w in layer.layer.weights
            ]
            return _forward(layer.layer, full, inputs)
        case sequences.Recurrent() if len(inputs) == 1:
            return _recurrent(layer, params, x)
        case rearranging.Permute():
            return x.permute(0, *(axis + 1 for axis in layer.axes))
        case rearranging.Reverse():
            return x.flip(layer.axis + 1)
        case rearranging.Repeat():
            for axis, factor in enumerate(layer.factors):
                x = x.repeat_interleave(factor, axis + 1)
            return x
        case rearranging.Pad():
            return functional.pad(x, [width for pair in layer.widths[::-1] for width in pair])
        case Nonlinear(function=function):
            special = {
                "relu": lambda x: functional.leaky_relu(x, function.alpha).clamp(
                    max=function.limit
                ),
                "elu": lambda x: functional.elu(x, function.alpha),
                "gelu_tanh": lambda x: functional.gelu(x, approximate="tanh"),
                "exponential": torch.exp,
            }
            name = function.name
            return (special.get(name) or getattr(functional, name.replace("_", "")))(x)
        case Softmax():
            return x.softmax(-1)
        case Prelu():
            return torch.where(x > 0, x, params[0] * x)
        case Pool2d(kind=kind, window=window):
            sizes = (window.size, window.stride, window.padding)
            if kind == "max":
                return functional.max_pool2d(x, *sizes)
            return functional.avg_pool2d(x, *sizes, count_include_pad=False)
        case BatchNorm():
            return functional.batch_norm(
                x, None, None, *params[:2], training=True, eps=layer.epsilon
            )
        case LayerNorm():
            return functional.layer_norm(x, x.shape[-1:], *params, layer.epsilon)
        case sequences.PositionEmbedding():
            return x + params[0]
        case sequences.Lstm() if len(inputs) == 1:
            lstm = torch.nn.LSTM(layer.features, layer.units, batch_first=True)
            values = (params[0].T, params[1].T, params[2], torch.zeros_like(params[2]))
            named = dict(zip(lstm.state_dict(), (v.contiguous() for v in values), strict=True))
            return torch.func.functional_call(lstm, named, x)[0]
        case sequences.Attention() if len(inputs) == 1:
            q, k, v = x.view(len(x), layer.steps, 3, layer.heads, -1).permute(2, 0, 3, 1, 4)
            attended = functional.scaled_dot_product_attention(q, k, v, is_causal=layer.causal)
            return attended.transpose(1, 2).reshape(len(x), layer.steps, layer.units)
        case Activation():
            return x
        case Gelu():
            return functional.gelu(x)
        case Affine():
            return x * layer.scale + layer.shift
        case merging.ElementwiseMerge(kind=kind):
            stacked = torch.stack(inputs)
            if kind == "max":
                return stacked.max(0).values
            return {"add": stacked.sum, "average": stacked.mean, "multiply": stacked.prod}[kind](0)
        case merging.Concatenate():
            return torch.cat(inputs, layer.axis + 1)
        case merging.SliceLayer():
            return x.narrow(layer.axis + 1, layer.start, layer.stop - layer.start)
        case merging.Transpose():
            return x.transpose(1, 2)
        case merging.UnitNorm():
            return functional.normalize(x.reshape(len(x), -1)).reshape(x.shape)
        case merging.Distance():
            return torch.linalg.vector_norm((x - inputs[1]).reshape(len(x), -1), dim=1)[:, None]
    raise NotImplementedError(f"the PyTorch reference does not implement layer {layer}")


def _recurrent(
    layer: sequences.Recurrent, params: list[torch.Tensor], x: torch.Tensor
) -> torch.Tensor:
    """Run PyTorch's RNN or GRU, whose gates are in the order reset, update, candidate."""
    weight, bias, recurrent, *rest = params
    values = [weight.T, recurrent.T, bias, torch.zeros_like(bias)]
    if layer.cell.kind == "gru":
        values[1] = torch.cat([recurrent, rest[0]], 1).T
        values[3] = torch.cat(rest[1:])
        values = [torch.cat([one.chunk(3)[index] for index in (1, 0, 2)]) for one in values]
    module = getattr(torch.nn, layer.cell.kind.upper())(
        layer.features, layer.units, batch_first=True
    )
    named = dict(zip(module.state_dict(), (one.contiguous() for one in values), strict=True))
    return torch.func.functional_call(module, named, x)[0]
