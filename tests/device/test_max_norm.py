"""Bounds on the norm of a unit's weights."""

import numpy as np
import pytest

from paramserver_kernels.errors import KernelError
from paramserver_kernels.factory import Engine
from paramserver_kernels.ops.max_norm import max_norm, max_norm_gradient
from tests.device.exchange import get, normal, put


@pytest.mark.parametrize(("rows", "columns"), [(1, 1), (5, 19), (70, 64), (300, 33)])
def test_long_columns_are_scaled_down(engine: Engine, rows: int, columns: int) -> None:
    w, delta = (normal(seed, rows * columns).reshape(rows, columns) for seed in (1, 2))
    norms = np.linalg.norm(w.astype(float), axis=0)
    limit = float(np.median(norms)) * 0.999
    weights, out = put(engine, w), engine.empty(w.shape)
    max_norm(engine, weights, out, limit=limit)
    factors = np.minimum(1, limit / norms)
    np.testing.assert_allclose(get(engine, out), w * factors, rtol=1e-5)
    back = put(engine, delta)
    max_norm_gradient(engine, back, weights, back, limit=limit)
    across = delta - w * ((w * delta).sum(axis=0) / norms**2 * (norms > limit))
    np.testing.assert_allclose(get(engine, back), across * factors, atol=1e-5)


def test_a_limit_is_positive(engine: Engine) -> None:
    array = engine.empty((2, 2))
    with pytest.raises(KernelError, match="positive limit"):
        max_norm(engine, array, array, limit=0.0)
