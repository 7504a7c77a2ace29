"""Unfused activations against their float64 references, including extreme inputs."""

import numpy as np
import pytest

from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.ops import nonlinearities as ops
from tests.device.arrays import get, normal, put

EXTREMES = [-1e4, -90.0, -3.0, 0.0, 1.5, 3.0, 80.0]


@pytest.mark.parametrize("name", ops.NAMES)
def test_value_and_gradient_match_float64(engine: Engine, name: ops.NonlinearityName) -> None:
    function = ops.Nonlinearity(name, alpha=0.25, limit=1.5)
    x = np.concatenate([EXTREMES, 3 * normal(1, 30), EXTREMES, [np.nan]], dtype=np.float32)
    grad = normal(2, len(x))
    value = np.empty(len(x))
    slope = np.empty(len(x))
    ops.nonlinearity_reference(x.astype(np.float64), value, *function.scalars)
    ops.nonlinearity_gradient_reference(grad, x.astype(np.float64), slope, *function.scalars)
    on_x = put(engine, x)
    out = engine.empty(x.shape)
    ops.nonlinearity(engine, function, on_x, out)
    np.testing.assert_allclose(get(engine, out), value, rtol=1e-5, atol=1e-6)
    assert np.isnan(value[-1])
    ops.nonlinearity_gradient(engine, function, put(engine, grad), on_x, out)
    np.testing.assert_allclose(get(engine, out)[:-1], slope[:-1], rtol=1e-5, atol=1e-5)


def test_softmax_gradient_multiplies_by_the_jacobian(engine: Engine) -> None:
    y = np.abs(normal(1, 3, 5))
    grad = normal(2, 3, 5)
    out = engine.empty((3, 5))
    ops.softmax_gradient(engine, put(engine, grad), put(engine, y), out)
    expected = [(np.diag(p) - np.outer(p, p)) @ g for p, g in zip(y, grad, strict=True)]
    np.testing.assert_allclose(get(engine, out), expected, atol=1e-5)


def test_mask_is_zero_only_where_every_feature_has_the_value(engine: Engine) -> None:
    x = np.array([[0.1, 0.1], [0.1, 0], [2, 0.1]], np.float32)
    out = engine.empty((3,))
    ops.any_differs(engine, put(engine, x), 0.1, out)
    assert get(engine, out).tolist() == [0, 1, 1]
