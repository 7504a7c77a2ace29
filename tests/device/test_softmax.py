import numpy as np
import pytest

from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.errors import KernelError
from paramserver_kernels.ops.activations import softmax, softmax_reference
from tests.device.arrays import get, normal, put


@pytest.mark.parametrize("shape", [(1, 1), (3, 15), (5, 16), (33, 10), (7, 1000)], ids=str)
@pytest.mark.parametrize("spread", [1.0, 1e4])
def test_rows_sum_to_one(engine: Engine, shape: tuple[int, int], spread: float) -> None:
    x = normal(1, *shape) * np.float32(spread)
    out = engine.empty(shape)
    exact = np.empty(shape)
    softmax(engine, put(engine, x), out)
    softmax_reference(x.astype(float), exact, shape[1])
    np.testing.assert_allclose(get(engine, out), exact, rtol=1e-5, atol=1e-6)
    np.testing.assert_allclose(exact.sum(axis=1), 1)


@pytest.mark.parametrize("index", [0, 5, 18])
def test_nan_affects_only_its_row(engine: Engine, index: int) -> None:
    x = normal(1, 3, 19)
    x[1, index] = np.nan
    out = put(engine, x)
    softmax(engine, out, out)
    assert np.isnan(get(engine, out)).all(axis=1).tolist() == [False, True, False]
    assert np.isfinite(get(engine, out)[[0, 2]]).all()


def test_invalid_shapes_are_rejected(engine: Engine) -> None:
    a = engine.empty((3, 4))
    with pytest.raises(KernelError, match=r"expected shape \[3, 4\]"):
        softmax(engine, a, engine.empty((4, 3)))
    with pytest.raises(KernelError, match="expected a non-empty matrix"):
        softmax(engine, engine.empty((4,)), engine.empty((4,)))
