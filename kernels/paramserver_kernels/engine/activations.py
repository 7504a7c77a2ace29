"""Activations that can be fused into an epilogue, shared by the kernels and the NumPy references.

Derivatives are computed from the activation's output y, so the backward pass needs no saved input.
"""

from collections.abc import Callable
from dataclasses import dataclass

import numpy as np

from paramserver_kernels.errors import KernelError


@dataclass(frozen=True)
class ActivationFunction:
    """An activation function with its in-place NumPy implementations.

    Attributes:
        name: The name used in epilogues and model configurations.
        code: The value of ACTIVATION_<NAME> in the kernel sources.
        apply: Replaces each x with f(x).
        backward: Multiplies a gradient by f'(x), given y = f(x).
    """

    name: str
    code: int
    apply: Callable[[np.ndarray], None]
    backward: Callable[[np.ndarray, np.ndarray], None]


def _identity(x: np.ndarray) -> None:
    return None


def _identity_backward(grad: np.ndarray, y: np.ndarray) -> None:
    return None


def _relu(x: np.ndarray) -> None:
    np.maximum(x, 0, out=x)


def _relu_backward(grad: np.ndarray, y: np.ndarray) -> None:
    np.copyto(grad, 0, where=y <= 0)


def _tanh(x: np.ndarray) -> None:
    np.tanh(x, out=x)


def _tanh_backward(grad: np.ndarray, y: np.ndarray) -> None:
    grad *= 1 - y * y


def _sigmoid(x: np.ndarray) -> None:
    # 1/(1+exp(-x)) overflows for very negative x; tanh never does, and this is the same function.
    x *= 0.5
    np.tanh(x, out=x)
    x += 1
    x *= 0.5


def _sigmoid_backward(grad: np.ndarray, y: np.ndarray) -> None:
    grad *= y * (1 - y)


LEAKY_RELU_SLOPE = 0.01
"""The slope of `leaky_relu` below zero (Maas et al. 2013, "Rectifier nonlinearities")."""


def _leaky_relu(x: np.ndarray) -> None:
    np.multiply(x, LEAKY_RELU_SLOPE, out=x, where=x < 0)


def _leaky_relu_backward(grad: np.ndarray, y: np.ndarray) -> None:
    np.multiply(grad, LEAKY_RELU_SLOPE, out=grad, where=y < 0)


def _elu(x: np.ndarray) -> None:
    np.expm1(x, out=x, where=x < 0)


def _elu_backward(grad: np.ndarray, y: np.ndarray) -> None:
    # exp(x) = y + 1 below zero, with alpha 1 (Clevert et al. 2015).
    np.multiply(grad, y + 1, out=grad, where=y < 0)


def _softplus(x: np.ndarray) -> None:
    rest = np.log1p(np.exp(-np.abs(x)))
    np.copyto(x, 0, where=x < 0)
    x += rest


def _softplus_backward(grad: np.ndarray, y: np.ndarray) -> None:
    grad *= -np.expm1(-y)


def _hardtanh(x: np.ndarray) -> None:
    np.clip(x, -1, 1, out=x)


def _hardtanh_backward(grad: np.ndarray, y: np.ndarray) -> None:
    np.copyto(grad, 0, where=(y <= -1) | (y >= 1))


ACTIVATIONS = {
    entry.name: entry
    for entry in (
        ActivationFunction("identity", 0, _identity, _identity_backward),
        ActivationFunction("relu", 1, _relu, _relu_backward),
        ActivationFunction("tanh", 2, _tanh, _tanh_backward),
        ActivationFunction("sigmoid", 3, _sigmoid, _sigmoid_backward),
        ActivationFunction("leaky_relu", 4, _leaky_relu, _leaky_relu_backward),
        ActivationFunction("elu", 5, _elu, _elu_backward),
        ActivationFunction("softplus", 6, _softplus, _softplus_backward),
        ActivationFunction("hardtanh", 7, _hardtanh, _hardtanh_backward),
    )
}

ACTIVATIONS_BY_CODE = {entry.code: entry for entry in ACTIVATIONS.values()}


def get_activation(name: str) -> ActivationFunction:
    """Look up an activation by name.

    Raises:
        KernelError: The name is unknown; the message lists the valid names.
    """
    try:
        return ACTIVATIONS[name]
    except KeyError:
        raise KernelError(
            f"unknown activation {name!r}: use one of {', '.join(ACTIVATIONS)}"
        ) from None
