"""The activations inside a recurrent cell, with their NumPy references."""

from typing import NamedTuple

import numpy as np

from paramserver_kernels.engine.activations import ACTIVATIONS, ACTIVATIONS_BY_CODE, get_activation


class CellActivations(NamedTuple):
    """The activations of an LSTM, a GRU or a simple RNN.

    Attributes:
        activation: The activation of the candidate state, and of an LSTM's output.
        gate_slope: 0 for sigmoid gates. Otherwise a gate is the hard sigmoid with this slope,
            `clip(gate_slope * x + 0.5, 0, 1)`.
    """

    activation: str = "tanh"
    gate_slope: float = 0.0

    @property
    def scalars(self) -> tuple[int, float]:
        """The activation's integer code and `gate_slope`, which are the kernels' scalar arguments."""
        return get_activation(self.activation).code, self.gate_slope


STANDARD_CELL = CellActivations()


def activated(x: np.ndarray, code: int) -> np.ndarray:
    """Return a copy of `x` with an activation applied. `code` is its `ActivationFunction.code`."""
    y = x.copy()
    ACTIVATIONS_BY_CODE[code].apply(y)
    return y


def activation_gradient(grad_output: np.ndarray, y: np.ndarray, code: int) -> np.ndarray:
    """Return `grad_output` times the derivative of an activation, computed from its output `y`."""
    grad = grad_output.copy()
    ACTIVATIONS_BY_CODE[code].backward(grad, y)
    return grad


def gate(x: np.ndarray, slope: float) -> np.ndarray:
    """Return the sigmoid of `x`, or its hard sigmoid if `slope` is not 0."""
    return np.clip(slope * x + 0.5, 0, 1) if slope else activated(x, ACTIVATIONS["sigmoid"].code)


def gate_gradient(grad_output: np.ndarray, y: np.ndarray, slope: float) -> np.ndarray:
    """Return `grad_output` times the derivative of `gate`, given its output `y`."""
    return np.asarray(
        np.where((y <= 0) | (y >= 1), 0, grad_output * slope)
        if slope
        else grad_output * y * (1 - y)
    )
