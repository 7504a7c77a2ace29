"""Activation functions that run as kernels of their own.

To fuse an activation into a matrix multiplication instead, use `paramserver_kernels.engine.epilogue`.
Except for softmax, these functions accept arrays of any shape with equal sizes. `out` may alias an
input.
"""

import math

import numpy as np

from paramserver_kernels.engine.activations import ACTIVATIONS_BY_CODE, get_activation
from paramserver_kernels.engine.arrays import Array
from paramserver_kernels.engine.cell import activation_gradient
from paramserver_kernels.engine.checks import (
    check_matrix,
    check_same_size,
)
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.engine.operation import TEAM_PER_ROW, Operation

GRAIN = 4096
"""Minimum elements per work-item on a CPU (the grain size)."""
ROW_GRAIN = 2048
"""Minimum elements per softmax work-item on a CPU."""


def activate(engine: Engine, name: str, x: Array, out: Array) -> None:
    """Compute `out = f(x)` elementwise, where f is the activation called `name`."""
    size = check_same_size("activate", x, out)
    engine.run(ACTIVATE, (x, out), (get_activation(name).code,), items=size, grain=GRAIN)


def activate_gradient(engine: Engine, name: str, grad_output: Array, y: Array, out: Array) -> None:
    """Compute `out = grad_output * f'(x)` from the forward output y of the activation `name`."""
    size = check_same_size("activate_gradient", grad_output, y, out)
    code = get_activation(name).code
    engine.run(ACTIVATE_GRADIENT, (grad_output, y, out), (code,), items=size, grain=GRAIN)


def gelu(engine: Engine, x: Array, out: Array) -> None:
    """Compute GELU: `out = x * Phi(x)`, where Phi is the standard normal CDF.

    Source: Hendrycks and Gimpel 2016, "Gaussian error linear units"; the exact (erf) form.
    """
    size = check_same_size("gelu", x, out)
    engine.run(GELU, (x, out), items=size, grain=GRAIN)


def gelu_gradient(engine: Engine, grad_output: Array, x: Array, out: Array) -> None:
    """Compute `out = grad_output * gelu'(x)`.

    Unlike `activate_gradient`, this function needs the forward input x, because GELU is not invertible.
    """
    size = check_same_size("gelu_gradient", grad_output, x, out)
    engine.run(GELU_GRADIENT, (grad_output, x, out), items=size, grain=GRAIN)


def softmax(engine: Engine, x: Array, out: Array) -> None:
    """Compute the softmax of each row of x[B,C] into out[B,C], which may alias x."""
    rows, columns = check_matrix("softmax", x, out)
    engine.run(SOFTMAX, (x, out), (columns,), items=rows, grain=max(1, ROW_GRAIN // columns))


def activate_reference(x: np.ndarray, out: np.ndarray, code: int) -> None:
    """Write the activation of `x` to `out`. `code` is the activation's `ActivationFunction.code`."""
    np.copyto(out.reshape(-1), x.reshape(-1))
    ACTIVATIONS_BY_CODE[code].apply(out)


def activate_gradient_reference(
    grad_output: np.ndarray, y: np.ndarray, out: np.ndarray, code: int
) -> None:
    """Multiply `grad_output` by an activation's derivative, computed from its output `y`."""
    out.reshape(-1)[...] = activation_gradient(grad_output.reshape(-1), y.reshape(-1), code)


_erfc = np.frompyfunc(math.erfc, 1, 1)
"""Elementwise erfc, which NumPy lacks."""


def _normal_cdf(x: np.ndarray) -> np.ndarray:
    """Return the standard normal CDF at x."""
    cdf: np.ndarray = 0.5 * np.asarray(_erfc(-x * math.sqrt(0.5)), x.dtype)
    return cdf


def gelu_reference(x: np.ndarray, out: np.ndarray) -> None:
    """Compute `out = x * Phi(x)`, where Phi is the standard normal CDF."""
    flat = x.reshape(-1)
    np.multiply(flat, _normal_cdf(flat), out=out.reshape(-1))


def gelu_gradient_reference(grad_output: np.ndarray, x: np.ndarray, out: np.ndarray) -> None:
    """Multiply `grad_output` by GELU's derivative, Phi(x) + x * pdf(x)."""
    flat = x.reshape(-1)
    with np.errstate(over="ignore"):
        density = np.exp(-0.5 * flat * flat) * (0.5 / math.pi) ** 0.5
    np.multiply(grad_output.reshape(-1), _normal_cdf(flat) + flat * density, out=out.reshape(-1))


def softmax_reference(x: np.ndarray, out: np.ndarray, columns: int) -> None:
    """Compute softmax, subtracting each row's maximum for numerical stability."""
    np.subtract(x, x.max(axis=1, keepdims=True), out=out)
    np.exp(out, out=out)
    out /= out.sum(axis=1, keepdims=True)


ACTIVATE = Operation.of(activate_reference, "activations.cl", np.int32)
ACTIVATE_GRADIENT = Operation.of(activate_gradient_reference, "activations.cl", np.int32)
GELU = Operation.of(gelu_reference, "activations.cl")
GELU_GRADIENT = Operation.of(gelu_gradient_reference, "activations.cl")
SOFTMAX = Operation.of(softmax_reference, "softmax.cl", np.int32, group=TEAM_PER_ROW)
