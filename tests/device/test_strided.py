"""Strided copies against NumPy's own views."""

import numpy as np
import pytest

from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.errors import KernelError
from paramserver_kernels.ops.strided import View, gather, scatter
from tests.device.arrays import get, normal, put

SHAPE = (3, 4, 5, 7)
INDICES = np.arange(np.prod(SHAPE)).reshape(SHAPE)
VIEWS = {
    "identity": INDICES,
    "permuted": INDICES.transpose(2, 0, 3, 1),
    "flipped": INDICES[:, ::-1, :, ::-1],
    "cropped": INDICES[:, 1:3, ::2, 2:],
    "repeated": np.broadcast_to(INDICES[:, :, :, None, :, None], (3, 4, 5, 2, 7, 3)),
    "one element": np.broadcast_to(INDICES[1:2, 2, 3, 4], (6,)),
}


@pytest.mark.parametrize("name", VIEWS)
def test_gather_and_scatter_match_numpy(engine: Engine, name: str) -> None:
    indices = VIEWS[name]
    base = normal(1, *SHAPE)
    strides = tuple(stride // indices.itemsize for stride in indices.strides)
    view = View(indices.shape, strides, int(indices.flat[0]))
    out = engine.empty(indices.shape)
    target = put(engine, base)
    gather(engine, target, view, out)
    np.testing.assert_array_equal(get(engine, out), base.reshape(-1)[indices])

    values = normal(2, *indices.shape)
    expected = base.reshape(-1).copy()
    expected[indices] = 0
    np.add.at(expected, indices, values)
    scatter(engine, put(engine, values), view, target)
    np.testing.assert_allclose(get(engine, target).reshape(-1), expected, atol=1e-6)


@pytest.mark.parametrize(
    "view", [View((4,), (2,)), View((4,), (-1,), 2), View((3,), (1,)), View((4,), (1,), 3)]
)
def test_view_outside_the_array_is_rejected(engine: Engine, view: View) -> None:
    with pytest.raises(KernelError, match="4 of 6 elements"):
        gather(engine, engine.empty((6,)), view, engine.empty((4,)))
