"""The max-norm weight constraint."""

import numpy as np
import pytest

from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.errors import KernelError
from paramserver_kernels.ops.max_norm import max_norm, max_norm_gradient
from tests.device.arrays import get, normal, put


@pytest.mark.parametrize(("rows", "columns"), [(1, 1), (5, 19), (70, 64), (300, 33)])
def test_columns_above_limit_are_rescaled(engine: Engine, rows: int, columns: int) -> None:
    w, grad_output = (normal(seed, rows * columns).reshape(rows, columns) for seed in (1, 2))
    norms = np.linalg.norm(w.astype(float), axis=0)
    limit = float(np.median(norms)) * 0.999
    weights = put(engine, w)
    out = engine.empty(w.shape)
    max_norm(engine, weights, out, limit=limit)
    factors = np.minimum(1, limit / norms)
    np.testing.assert_allclose(get(engine, out), w * factors, rtol=1e-5)
    back = put(engine, grad_output)
    max_norm_gradient(engine, back, weights, back, limit=limit)
    across = grad_output - w * ((w * grad_output).sum(axis=0) / norms**2 * (norms > limit))
    np.testing.assert_allclose(get(engine, back), across * factors, atol=1e-5)


def test_limit_must_be_positive(engine: Engine) -> None:
    array = engine.empty((2, 2))
    with pytest.raises(KernelError, match="positive limit"):
        max_norm(engine, array, array, limit=0.0)
