from functools import partial
from itertools import product

import numpy as np
import pytest

from paramserver_kernels.engine.activations import get_activation
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.engine.window import SlidingWindow
from paramserver_kernels.errors import KernelError
from paramserver_kernels.ops.pooling import (
    Pooling,
    max_pool_gradient_reference,
    max_pool_reference,
    mean_pool_gradient_reference,
    mean_pool_reference,
    pool,
    pool_gradient,
)
from tests.device.arrays import get, normal, put

WINDOWS = [
    SlidingWindow((2, 2), (2, 2)),
    SlidingWindow((3, 3), (2, 2), (1, 1)),
    SlidingWindow((2, 3), (1, 2), (1, 0)),
    SlidingWindow((3, 2), (1, 1)),
    SlidingWindow((5, 4), (5, 4)),
]
SHAPES = [(1, 1, 5, 4), (3, 2, 8, 8), (2, 5, 13, 11)]
REFERENCES = {
    "max": (max_pool_reference, max_pool_gradient_reference),
    "mean": (mean_pool_reference, mean_pool_gradient_reference),
}


def geometry_of(shape: tuple[int, ...], window: SlidingWindow) -> tuple[int, ...]:
    return (
        *shape[2:], *window.output_size((shape[2], shape[3])), *window.size, *window.stride,
        *window.padding,
    )  # fmt: skip


@pytest.mark.parametrize(
    ("shape", "window"),
    [
        *product(SHAPES, WINDOWS),
        (SHAPES[2], SlidingWindow((13, 11))),
        (SHAPES[2], SlidingWindow((12, 9), (3, 3))),
    ],
    ids=str,
)
@pytest.mark.parametrize("kind", ["max", "mean"])
def test_pooling_and_its_gradient(
    engine: Engine, kind: Pooling, shape: tuple[int, int, int, int], window: SlidingWindow
) -> None:
    forward, backward = REFERENCES[kind]
    x = normal(1, *shape)
    output_shape = (*shape[:2], *window.output_size(shape[2:]))
    out = engine.empty(output_shape)
    expected_out = np.empty(output_shape)
    device_x = put(engine, x)
    pool(engine, kind, device_x, out, window)
    forward(x.astype(float), expected_out, *geometry_of(shape, window))
    np.testing.assert_allclose(get(engine, out), expected_out, rtol=1e-6, atol=1e-7)

    y = np.tanh(x)
    grad_output = normal(2, *output_shape)
    result = engine.empty(shape)
    expected = np.empty(shape)
    pool_gradient(
        engine, kind, put(engine, grad_output), put(engine, y), result, window, derivative="tanh"
    )
    code = get_activation("tanh").code
    backward(
        grad_output.astype(float), y.astype(float), expected, *geometry_of(shape, window), code
    )
    np.testing.assert_allclose(get(engine, result), expected, rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize("window", WINDOWS, ids=str)
@pytest.mark.parametrize("kind", ["max", "mean"])
def test_gradients_match_finite_differences(kind: Pooling, window: SlidingWindow) -> None:
    forward, backward = REFERENCES[kind]
    shape = (2, 2, 7, 8)
    numbers = geometry_of(shape, window)
    # Well-separated values, so that a perturbation cannot change the argmax.
    x = np.random.default_rng(3).permutation(np.arange(2.0 * 2 * 7 * 8)).reshape(shape)
    output_shape = (*shape[:2], *window.output_size(shape[2:]))
    grad_output = np.random.default_rng(4).standard_normal(output_shape)

    def objective(values: np.ndarray) -> float:
        out = np.empty(output_shape)
        forward(values, out, *numbers)
        return float((out * grad_output).sum())

    actual = np.empty(shape)
    backward(grad_output, x, actual, *numbers, get_activation("identity").code)
    for index in map(tuple, np.argwhere(np.ones(shape))[::7]):
        step = np.zeros(shape)
        step[index] = 1e-4
        slope = (objective(x + step) - objective(x - step)) / 2e-4
        assert actual[index] == pytest.approx(slope, abs=1e-7)


@pytest.mark.parametrize(
    "window", [SlidingWindow((2, 2), (2, 2)), SlidingWindow((3, 3), (1, 1), (1, 1))]
)
def test_max_pool_ties_go_to_first_and_nan_propagates(
    engine: Engine, window: SlidingWindow
) -> None:
    shape = (1, 1, 4, 4)
    output_shape = (1, 1, *window.output_size((4, 4)))
    out = engine.empty(output_shape)
    result = engine.empty(shape)
    ones = put(engine, np.ones(shape, np.float32))
    pool_gradient(
        engine, "max", put(engine, np.ones(output_shape, np.float32)), ones, result, window
    )
    expected_out = np.empty(shape)
    numbers = geometry_of(shape, window)
    max_pool_gradient_reference(np.ones(output_shape), np.ones(shape), expected_out, *numbers, 0)
    np.testing.assert_array_equal(get(engine, result), expected_out)
    with_nan = np.zeros(shape, np.float32)
    with_nan[0, 0, 1, 1] = np.nan
    with_nan[0, 0, 0, 1] = np.inf
    pool(engine, "max", put(engine, with_nan), out, window)
    assert np.isnan(get(engine, out)[0, 0, 0, 0])


def test_invalid_shapes_and_windows_are_rejected(engine: Engine) -> None:
    x = engine.empty((1, 2, 4, 4))
    out = engine.empty((1, 2, 2, 2))
    max_pool = partial(pool, engine, "max")
    with pytest.raises(KernelError, match=r"expected shape \[1, 2, 3, 3\]"):
        max_pool(x, out, SlidingWindow((2, 2)))
    with pytest.raises(KernelError, match=r"expected shape \[B,C,H,W\]"):
        max_pool(engine.empty((4, 4)), out, SlidingWindow((2, 2), (2, 2)))
    with pytest.raises(KernelError, match="larger than the input"):
        max_pool(x, out, SlidingWindow((5, 5)))
    with pytest.raises(KernelError, match="padding"):
        max_pool(x, out, SlidingWindow((2, 2), (2, 2), (2, 2)))
    with pytest.raises(KernelError, match="must be >= 1"):
        SlidingWindow((0, 2))
