"""The references in float64 against central differences."""

from collections.abc import Callable

import numpy as np
import pytest

from paramserver_kernels.engine.activations import ACTIVATIONS
from paramserver_kernels.engine.epilogue import Epilogue
from paramserver_kernels.ops import losses
from paramserver_kernels.reference import matmul_conv as reference

STEP = 1e-5
Loss = Callable[[np.ndarray], float]


def numeric(loss: Loss, x: np.ndarray) -> np.ndarray:
    """Return the gradient of `loss` at x by central differences."""
    gradient = np.empty_like(x)
    for index in np.ndindex(x.shape):
        original = x[index]
        x[index] = original + STEP
        above = loss(x)
        x[index] = original - STEP
        below = loss(x)
        x[index] = original
        gradient[index] = (above - below) / (2 * STEP)
    return gradient


def assert_close(analytic: np.ndarray, differences: np.ndarray) -> None:
    scale = max(np.abs(differences).max(), 1e-3)
    assert np.abs(analytic - differences).max() / scale < 1e-6


@pytest.mark.parametrize("activation", ACTIVATIONS)
@pytest.mark.parametrize("loss_name", ["softmax_cross_entropy", "mean_squared_error"])
def test_network_gradients_match_finite_differences(activation: str, loss_name: str) -> None:
    random = np.random.default_rng(3)
    x, first, bias = (random.standard_normal(shape) for shape in ((7, 5), (5, 6), (6,)))
    second = random.standard_normal((6, 4))
    labels = random.integers(0, 4, 7)
    target = random.standard_normal((7, 4))
    hidden = np.empty((7, 6))
    output = np.empty((7, 4))
    grad_output = np.empty((7, 4))
    rows = np.empty((2, 7))

    def loss(_: np.ndarray) -> float:
        reference.matmul(x, first, hidden, Epilogue(bias, activation))
        reference.matmul(hidden, second, output)
        if loss_name == "softmax_cross_entropy":
            losses.softmax_cross_entropy_reference(output, labels, grad_output, rows, 4)
        else:
            losses.mean_squared_error_reference(output, target, grad_output, rows, 4)
        return float(rows[0].sum())

    differences = [numeric(loss, parameter) for parameter in (x, first, bias, second)]
    loss(x)
    grad_hidden = np.empty((7, 6))
    grad_x = np.empty((7, 5))
    grad_first = np.empty((5, 6))
    grad_bias = np.empty(6)
    grad_second = np.empty((6, 4))
    reference.matmul(hidden, grad_output, grad_second, layout="tn")
    reference.matmul(
        grad_output, second, grad_hidden, Epilogue(derivative=(activation, hidden)), layout="nt"
    )
    reference.matmul(x, grad_hidden, grad_first, layout="tn", column_sums=grad_bias)
    reference.matmul(grad_hidden, first, grad_x, layout="nt")
    for analytic, difference in zip(
        (grad_x, grad_first, grad_bias, grad_second), differences, strict=True
    ):
        assert_close(analytic, difference)


def test_softmax_is_stable() -> None:
    logits = np.array([[1e4, 0.0], [-1e4, 0.0]], np.float32)
    grad_output = np.empty((2, 2), np.float32)
    rows = np.empty((2, 2), np.float32)
    losses.softmax_cross_entropy_reference(logits, np.array([0, 1]), grad_output, rows, 2)
    assert grad_output.tolist() == [[0, 0], [0, 0]]
    assert rows.tolist() == [[0, 0], [1, 1]]


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize("name", ACTIVATIONS)
def test_activations_preserve_dtype_and_do_not_overflow(name: str, dtype: type) -> None:
    x = np.array([-1e4, -1, 0, 1, 1e4], dtype)
    ACTIVATIONS[name].apply(x)
    assert x.dtype == dtype
    assert np.isfinite(x).all()
    assert ACTIVATIONS["sigmoid"].code != ACTIVATIONS["tanh"].code
