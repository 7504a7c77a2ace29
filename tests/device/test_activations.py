import numpy as np
import pytest

from paramserver_kernels.engine.activations import ACTIVATIONS
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.errors import KernelError
from paramserver_kernels.ops import activations
from paramserver_kernels.ops.activations import activate, activate_gradient
from tests.device.arrays import get, normal, put


def spread(seed: int, size: int) -> np.ndarray:
    return normal(seed, size) * np.float32(3)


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
    with pytest.raises(KernelError, match="size mismatch, 8 vs 7"):
        activate_gradient(engine, "tanh", a, a, b)
    with pytest.raises(KernelError, match="unknown activation 'swoosh'"):
        activate(engine, "swoosh", a, a)
