import math

import numpy as np
import pytest

from paramserver_kernels.engine.activations import ACTIVATIONS
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.errors import KernelError
from paramserver_kernels.ops import activations
from paramserver_kernels.ops.activations import activate, activate_gradient, gelu, gelu_gradient
from tests.device.arrays import get, normal, put
from tests.device.gradients import assert_gradient

SIZES = [1, 15, 16, 17, 9001]


def spread(seed: int, size: int) -> np.ndarray:
    return normal(seed, size) * np.float32(3)


@pytest.mark.parametrize("size", SIZES)
def test_gelu_and_its_gradient(engine: Engine, size: int) -> None:
    x = spread(1, size)
    grad_output = normal(2, size)
    array = put(engine, x)
    out = engine.empty((size,))
    gelu(engine, array, out)
    exact = np.empty(size)
    activations.gelu_reference(x.astype(float), exact)
    np.testing.assert_allclose(get(engine, out), exact, rtol=3e-6, atol=1e-6)
    gelu_gradient(engine, put(engine, grad_output), array, out)
    activations.gelu_gradient_reference(grad_output.astype(float), x.astype(float), exact)
    np.testing.assert_allclose(get(engine, out), exact, rtol=3e-6, atol=1e-6)


def test_gelu_matches_erf_formula() -> None:
    x = np.array([-3.0, -1.0, 0.0, 0.5, 2.0])
    out = np.empty(5)
    activations.gelu_reference(x, out)
    expected = [v * 0.5 * (1 + math.erf(v / math.sqrt(2))) for v in x]
    np.testing.assert_allclose(out, expected, atol=1e-15)
    actual = np.empty(5)
    activations.gelu_gradient_reference(np.ones(5), x, actual)

    def total() -> float:
        activations.gelu_reference(x, out)
        return float(out.sum())

    assert_gradient(total, x, actual)


@pytest.mark.parametrize("size", [1, 37])
def test_gelu_extreme_values(engine: Engine, size: int) -> None:
    for value, expected, slope in ((1e30, 1e30, 1.0), (-1e30, 0.0, 0.0), (0.0, 0.0, 0.5)):
        x = put(engine, np.full(size, value, np.float32))
        out = engine.empty((size,))
        ones = put(engine, np.ones(size, np.float32))
        gelu(engine, x, out)
        np.testing.assert_allclose(get(engine, out), np.float32(expected), rtol=1e-6)
        gelu_gradient(engine, ones, x, out)
        np.testing.assert_allclose(get(engine, out), slope, atol=1e-6)
    nan = put(engine, np.full(size, np.nan, np.float32))
    for run in (lambda: gelu(engine, nan, out), lambda: gelu_gradient(engine, ones, nan, out)):
        run()
        assert np.isnan(get(engine, out)).all()


@pytest.mark.parametrize("name", ACTIVATIONS)
@pytest.mark.parametrize("size", [1, 17, 9001])
def test_standalone_activations(engine: Engine, name: str, size: int) -> None:
    x = spread(1, size)
    grad_output = normal(2, size)
    out = engine.empty((size,))
    exact = np.empty(size)
    slope = np.empty(size)
    activate(engine, name, put(engine, x), out)
    code = ACTIVATIONS[name].code
    activations.activate_reference(x.astype(float), exact, code)
    np.testing.assert_allclose(get(engine, out), exact, rtol=1e-5, atol=1e-6)
    activations.activate_gradient_reference(grad_output.astype(float), exact, slope, code)
    activate_gradient(engine, name, put(engine, grad_output), out, out)
    np.testing.assert_allclose(get(engine, out), slope, rtol=1e-5, atol=1e-5)
    x[size // 2] = np.nan
    activate(engine, name, put(engine, x), out)
    assert np.isnan(get(engine, out)).sum() == 1


def test_invalid_arguments_are_rejected(engine: Engine) -> None:
    a = engine.empty((8,))
    b = engine.empty((7,))
    with pytest.raises(KernelError, match="gelu: size mismatch, 8 vs 7"):
        gelu(engine, a, b)
    with pytest.raises(KernelError, match="size mismatch, 8 vs 7"):
        gelu_gradient(engine, a, b, a)
    with pytest.raises(KernelError, match="size mismatch, 8 vs 7"):
        activate_gradient(engine, "tanh", a, a, b)
    with pytest.raises(KernelError, match="unknown activation 'swoosh'"):
        activate(engine, "swoosh", a, a)
