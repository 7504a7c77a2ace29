"""The activation functions as ONNX operators."""

from __future__ import annotations

import math

import numpy as np

from nodes.builtin.interop.onnx.graph import OnnxGraph, Tensor
from paramserver_kernels.engine.activations import LEAKY_RELU_SLOPE
from paramserver_kernels.ops.nonlinearities import GELU_CUBIC, Nonlinearity

OPERATORS = {
    "relu": "Relu", "tanh": "Tanh", "sigmoid": "Sigmoid", "softplus": "Softplus", "elu": "Elu",
    "selu": "Selu", "softsign": "Softsign", "exponential": "Exp", "hard_swish": "HardSwish",
}  # fmt: skip
"""The activations that are one operator with its default attributes."""


def activate(g: OnnxGraph, name: str, x: Tensor) -> Tensor:
    """Add the ONNX node for the activation `name`, which is one that a layer can fuse, such as ReLU."""
    if name == "leaky_relu":
        return g("LeakyRelu", x, alpha=LEAKY_RELU_SLOPE)
    if name == "hardtanh":
        return g("Clip", x, np.float32(-1), np.float32(1))
    return x if name == "identity" else g(OPERATORS[name], x)


def gelu(g: OnnxGraph, x: Tensor) -> Tensor:
    """Apply the exact GELU, which has no operator before opset 20."""
    erf = g("Erf", g("Div", x, np.float32(math.sqrt(2))))
    return g("Mul", g("Mul", x, g("Add", erf, np.float32(1))), np.float32(0.5))


def nonlinearity(g: OnnxGraph, function: Nonlinearity, x: Tensor) -> Tensor:
    """Add the ONNX nodes that apply an activation such as ELU or leaky ReLU to `x`."""
    alpha = function.alpha
    limit = np.float32(function.limit)
    match function.name:
        case "relu" if not alpha:
            return g("Clip", x, np.float32(0), limit)
        case "relu":
            return g("Min", g("LeakyRelu", x, alpha=alpha), limit)
        case "elu":
            return g("Elu", x, alpha=alpha)
        case "hard_sigmoid":
            return g("HardSigmoid", x, alpha=alpha, beta=0.5)
        case "silu":
            return g("Mul", x, g("Sigmoid", x))
        case "mish":
            return g("Mul", x, g("Tanh", g("Softplus", x)))
        case "gelu_tanh":
            cubic = g("Mul", g("Mul", g("Mul", x, x), x), np.float32(GELU_CUBIC))
            argument = g("Mul", g("Add", x, cubic), np.float32(math.sqrt(8 / math.pi)))
            return g("Mul", x, g("Sigmoid", argument))
        case name:
            return g(OPERATORS[name], x)
