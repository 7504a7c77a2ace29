"""Activations that cannot be fused into an epilogue: they have parameters, or need their input.

Sources: SiLU, Elfwing et al. 2017; SELU, Klambauer et al. 2017; Mish, Misra 2019; hard swish, Howard
et al. 2019; the tanh form of GELU, Hendrycks and Gimpel 2016. `out` may alias an input.
"""

import math
from dataclasses import dataclass
from typing import Literal, get_args

import numpy as np

from paramserver_kernels.engine.arrays import Array
from paramserver_kernels.engine.checks import (
    check_arrays,
    check_matrix,
    check_same_size,
)
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.engine.operation import TEAM_PER_ROW, Operation

GRAIN = 4096
"""Minimum elements per work-item on a CPU (the grain size)."""
SELU_SCALE = 1.0507009873554805
SELU_ALPHA = 1.6732632423543772
GELU_CUBIC = 0.044715

NonlinearityName = Literal[
    "silu", "selu", "softsign", "mish", "exponential", "hard_sigmoid", "hard_swish", "gelu_tanh",
    "relu", "elu",
]  # fmt: skip
NAMES: tuple[NonlinearityName, ...] = get_args(NonlinearityName)
"""The names of all functions. The kernels identify a function by its index in this tuple."""


@dataclass(frozen=True, slots=True)
class Nonlinearity:
    """An elementwise function.

    Attributes:
        name: The function's name.
        alpha: The slope of "relu" below zero, the slope of "hard_sigmoid" around zero, or the
            saturation value of "elu".
        limit: The maximum of "relu".
    """

    name: NonlinearityName
    alpha: float = 0.0
    limit: float = math.inf

    @property
    def scalars(self) -> tuple[int, float, float]:
        """The function's code, `alpha` and `limit`, as the kernels take them."""
        return NAMES.index(self.name), self.alpha, self.limit


def nonlinearity(engine: Engine, function: Nonlinearity, x: Array, out: Array) -> None:
    """Compute `out = f(x)` for arrays of equal size."""
    size = check_same_size("nonlinearity", x, out)
    engine.run(NONLINEARITY, (x, out), function.scalars, items=size, grain=GRAIN)


def nonlinearity_gradient(
    engine: Engine, function: Nonlinearity, grad_output: Array, x: Array, out: Array
) -> None:
    """Compute `out = grad_output * f'(x)`."""
    size = check_same_size("nonlinearity_gradient", grad_output, x, out)
    arrays = (grad_output, x, out)
    engine.run(NONLINEARITY_GRADIENT, arrays, function.scalars, items=size, grain=GRAIN)


def softmax_gradient(engine: Engine, grad_output: Array, y: Array, out: Array) -> None:
    """Compute the input gradient of a row-wise softmax from its output y. All arrays are [B,C]."""
    rows, columns = check_matrix("softmax_gradient", y, grad_output, out)
    grain = max(1, GRAIN // columns)
    engine.run(SOFTMAX_GRADIENT, (grad_output, y, out), (columns,), items=rows, grain=grain)


def any_differs(engine: Engine, x: Array, value: float, out: Array) -> None:
    """Set `out[b]` to 1 if row b of `x` has an element other than `value`, and to 0 otherwise."""
    rows, columns = check_matrix("any_differs", x)
    check_arrays("any_differs", (out, (rows,)))
    engine.run(ANY_DIFFERS, (x, out), (columns, value), items=rows, grain=max(1, GRAIN // columns))


def _sigmoid(x: np.ndarray) -> np.ndarray:
    result: np.ndarray = 0.5 * np.tanh(0.5 * x) + 0.5  # this form cannot overflow
    return result


def _value_and_slope(
    x: np.ndarray, name: NonlinearityName, alpha: float, limit: float
) -> tuple[np.ndarray, np.ndarray]:
    match name:
        case "relu":
            slope = np.where(x <= 0, alpha, x < limit)
            return np.where(x < 0, alpha * x, np.minimum(x, limit)), slope
        case "hard_sigmoid":
            return np.clip(alpha * x + 0.5, 0, 1), alpha * (np.abs(alpha * x) < 0.5)
        case "hard_swish":
            return x * np.clip(x / 6 + 0.5, 0, 1), np.where(np.abs(x) < 3, x / 3 + 0.5, x > 0)
        case "softsign":
            return x / (1 + np.abs(x)), 1 / np.square(1 + np.abs(x))
        case "exponential":
            return np.exp(x), np.exp(x)
        case "selu" | "elu":
            scale, alpha = (SELU_SCALE, SELU_ALPHA) if name == "selu" else (1.0, alpha)
            below = alpha * np.expm1(np.minimum(x, 0))
            return scale * np.where(x < 0, below, x), scale * np.where(x <= 0, below + alpha, 1)
        case "mish":
            gate = np.tanh(np.logaddexp(x, 0))
            return x * gate, gate + x * _sigmoid(x) * (1 - gate * gate)
        case "silu" | "gelu_tanh":
            linear, cubic = (1.0, 0.0) if name == "silu" else (math.sqrt(8 / math.pi), GELU_CUBIC)
            gate = _sigmoid(linear * x * (1 + cubic * x * x))
            return x * gate, gate + x * gate * (1 - gate) * linear * (1 + 3 * cubic * x * x)


def nonlinearity_reference(
    x: np.ndarray, out: np.ndarray, code: int, alpha: float, limit: float
) -> None:
    """Apply the function `NAMES[code]` to each element of `x`."""
    with np.errstate(over="ignore", invalid="ignore"):
        out.reshape(-1)[...] = _value_and_slope(x.reshape(-1), NAMES[code], alpha, limit)[0]


def nonlinearity_gradient_reference(
    grad_output: np.ndarray, x: np.ndarray, out: np.ndarray, code: int, alpha: float, limit: float
) -> None:
    """Multiply `grad_output` by the derivative of the function `NAMES[code]` at `x`."""
    with np.errstate(over="ignore", invalid="ignore"):
        _, slope = _value_and_slope(x.reshape(-1), NAMES[code], alpha, limit)
        out.reshape(-1)[...] = grad_output.reshape(-1) * slope


def softmax_gradient_reference(
    grad_output: np.ndarray, y: np.ndarray, out: np.ndarray, columns: int
) -> None:
    """Multiply each row of `grad_output` by the Jacobian of the softmax whose output is `y`."""
    out[...] = y * (grad_output - (grad_output * y).sum(axis=1, keepdims=True))


def any_differs_reference(x: np.ndarray, out: np.ndarray, columns: int, value: float) -> None:
    """Mark the rows that have an element other than `value`, comparing in float32 like the kernel."""
    out[...] = (x.astype(np.float32) != np.float32(value)).any(axis=1)


_SOURCE = "nonlinearities.cl"
_FUNCTION = (np.int32, np.float32, np.float32)
NONLINEARITY = Operation.of(nonlinearity_reference, _SOURCE, *_FUNCTION)
NONLINEARITY_GRADIENT = Operation.of(nonlinearity_gradient_reference, _SOURCE, *_FUNCTION)
SOFTMAX_GRADIENT = Operation.of(softmax_gradient_reference, _SOURCE, np.int32, group=TEAM_PER_ROW)
ANY_DIFFERS = Operation.of(any_differs_reference, _SOURCE, np.int32, np.float32, group=TEAM_PER_ROW)
