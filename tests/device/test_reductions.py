import numpy as np
import pytest

from paramserver_kernels.device.discovery import numpy_device
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.errors import KernelError
from paramserver_kernels.ops import reductions
from paramserver_kernels.reference.engine import NumpyEngine
from tests.device.arrays import get, normal, put


@pytest.mark.parametrize("shape", [(1, 1), (3, 17), (33, 129), (128, 784)], ids=str)
def test_column_sum_adds_rows_in_order(engine: Engine, shape: tuple[int, int]) -> None:
    a = normal(3, *shape)
    out = engine.empty((shape[1],))
    reductions.column_sum(engine, put(engine, a), out)
    team = 16 if engine.info.type == "gpu" else 1
    sums = np.zeros((team, shape[1]), np.float32)
    for index, row in enumerate(a):
        sums[index % team] += row
    while len(sums) > 1:
        sums = np.add(*np.split(sums, 2))
    np.testing.assert_array_equal(get(engine, out), sums[0])


@pytest.mark.parametrize("size", [1, 255, 257, 5000, 70001])
def test_square_sum_is_bit_identical_to_numpy_engine(engine: Engine, size: int) -> None:
    a = normal(6, size)
    actual = []
    for on in (engine, NumpyEngine(numpy_device())):
        work = reductions.workspace(on, size)
        actual.append(get(on, reductions.square_sum(on, put(on, a), work, factor=0.5))[0])
    assert actual[0] == actual[1]
    assert actual[0] == pytest.approx(np.square(a.astype(float) / 2).sum(), rel=1e-5)


def test_invalid_shapes_are_rejected(engine: Engine) -> None:
    a = engine.empty((3, 4))
    two = engine.empty((2,))
    with pytest.raises(KernelError, match="column_sum"):
        reductions.column_sum(engine, a, two)
    with pytest.raises(KernelError, match="needs a workspace of size 3"):
        reductions.square_sum(engine, engine.empty((500,)), two)
