import numpy as np
import pytest

from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.errors import KernelError
from paramserver_kernels.ops.embedding import (
    embedding,
    embedding_gradient,
    embedding_gradient_reference,
    embedding_reference,
)
from tests.device.arrays import get, normal, put
from tests.device.gradients import assert_gradient

CASES = [
    ((1, 1), (1, 1)),
    ((5, 16), (3, 4)),
    ((50, 33), (7, 20)),
    pytest.param((1000, 64), (32, 25), marks=pytest.mark.heavy),
    ((3, 300), (4, 32)),
    ((131, 130), (3, 43)),
]


def random_ids(table: tuple[int, int], shape: tuple[int, int]) -> np.ndarray:
    random = np.random.default_rng(1)
    # Draw half of the IDs from a small range, so that many repeat.
    few = random.integers(0, max(1, table[0] // 10), shape)
    return np.where(random.random(shape) < 0.5, few, random.integers(0, table[0], shape))


@pytest.mark.parametrize(("table", "shape"), CASES, ids=str)
def test_lookup_and_gradient_of_repeated_ids(
    engine: Engine, table: tuple[int, int], shape: tuple[int, int]
) -> None:
    ids = random_ids(table, shape)
    rows = normal(1, *table)
    depth = table[1]
    out = engine.empty((*shape, depth))
    features = put(engine, ids.astype(np.float32))
    embedding(engine, put(engine, rows), features, out)
    np.testing.assert_array_equal(get(engine, out), rows[ids])

    grad_output = normal(2, *shape, depth)
    grad_table = put(engine, normal(3, *table))
    embedding_gradient(engine, put(engine, grad_output), features, grad_table)
    expected = np.zeros(table, np.float32)
    for index in np.ndindex(shape):
        expected[ids[index]] += grad_output[index]
    np.testing.assert_array_equal(get(engine, grad_table), expected)


def test_gradient_matches_finite_differences() -> None:
    table = normal(1, 4, 3).astype(float)
    ids = np.array([[0, 2], [2, 2], [1, 0]], float)
    grad_output = normal(2, 3, 2, 3).astype(float)
    out = np.empty((3, 2, 3))
    actual = np.empty((4, 3))

    def objective() -> float:
        embedding_reference(table, ids, out, 4, 3)
        return float((out * grad_output).sum())

    embedding_gradient_reference(grad_output, ids, actual, 6, 4, 3)
    assert_gradient(objective, table, actual)


def test_invalid_id_gives_nan_and_no_gradient(engine: Engine) -> None:
    rows = normal(1, 3, 17)
    rows[1, 3] = np.nan
    ids = put(engine, np.array([[0, 3, np.nan, 0.5], [-1, 1, np.inf, 2]], np.float32))
    out = engine.empty((2, 4, 17))
    grad_table = engine.empty((3, 17))
    embedding(engine, put(engine, rows), ids, out)
    nan = np.isnan(get(engine, out))
    assert nan.sum(axis=2).tolist() == [[0, 17, 17, 17], [17, 1, 17, 0]]
    embedding_gradient(engine, put(engine, np.ones((2, 4, 17), np.float32)), ids, grad_table)
    np.testing.assert_array_equal(get(engine, grad_table).sum(axis=1), [17, 17, 17])


def test_invalid_shapes_are_rejected(engine: Engine) -> None:
    table = engine.empty((5, 3))
    ids = engine.empty((2,))
    out = engine.empty((2, 3))
    with pytest.raises(KernelError, match=r"expected shape \[2, 3\]"):
        embedding(engine, table, ids, engine.empty((2, 4)))
    with pytest.raises(KernelError, match="expected float32, got int32"):
        embedding(engine, table, engine.empty((2,), np.int32), out)
    with pytest.raises(KernelError, match=r"expected a table \[V,D\]"):
        embedding(engine, engine.empty((5,)), ids, out)
    with pytest.raises(KernelError, match=r"expected shape \[2, 3\]"):
        embedding_gradient(engine, table, ids, table)
