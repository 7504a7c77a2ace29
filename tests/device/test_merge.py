"""Merge operations: combine, column copies, transpose, L2 normalization and distance."""

from functools import reduce
from typing import Any, get_args

import numpy as np
import pytest

from paramserver_kernels.engine.arrays import Array
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.errors import KernelError
from paramserver_kernels.ops import merge, vectors
from paramserver_kernels.ops.merge import Combination
from paramserver_kernels.reference.float64 import Float64Engine
from tests.device.arrays import as_numpy, get, normal, put
from tests.device.gradients import assert_gradient

KINDS: tuple[Combination, ...] = get_args(Combination)
SHAPES = [(1, 1), (3, 5), (7, 130), (2, 3, 50)]
ROWS = [(1, 1), (5, 16), (37, 17), (3, 300)]


def combined(kind: Combination, arrays: list[np.ndarray]) -> np.ndarray:
    """Return the expected result of `combine`."""
    if kind == "average":
        return np.asarray(np.mean(arrays, axis=0))
    by = {"add": np.add, "multiply": np.multiply, "max": np.maximum}[kind]
    return np.asarray(reduce(by, arrays))


@pytest.mark.parametrize("shape", SHAPES, ids=str)
@pytest.mark.parametrize("count", [2, 3, 8])
@pytest.mark.parametrize("kind", KINDS)
def test_arrays_are_combined(
    engine: Engine, kind: Combination, count: int, shape: tuple[int, ...]
) -> None:
    hosts = [normal(seed, *shape) for seed in range(count)]
    arrays = [put(engine, host) for host in hosts]
    out = engine.empty(shape)
    merge.combine(engine, kind, arrays, out)
    expected = combined(kind, hosts)
    np.testing.assert_allclose(get(engine, out), expected, rtol=1e-6, atol=1e-6)
    merge.combine(engine, kind, arrays, arrays[-1])
    np.testing.assert_array_equal(get(engine, arrays[-1]), get(engine, out))


@pytest.mark.parametrize("count", [2, 3, 8])
@pytest.mark.parametrize("kind", KINDS)
def test_combine_gradient(engine: Engine, kind: Combination, count: int) -> None:
    exact = Float64Engine()
    hosts = [normal(seed, 5, 21) for seed in range(count + 1)]
    *arrays, grad_output = (put(engine, host) for host in hosts)
    *doubles, exact_grad = (put(exact, host) for host in hosts)
    value = exact.empty((5, 21))
    actual = exact.empty((5, 21))
    added = engine.empty((5, 21))

    def objective() -> float:
        merge.combine(exact, kind, doubles, value)
        return float((as_numpy(value) * as_numpy(exact_grad)).sum())

    for by in range(count):
        merge.combine_gradient(exact, kind, exact_grad, doubles, by, actual)
        assert_gradient(objective, as_numpy(doubles[by]), as_numpy(actual))
        merge.combine_gradient(engine, kind, grad_output, arrays, by, added)
        np.testing.assert_allclose(get(engine, added), as_numpy(actual), rtol=1e-5, atol=1e-6)


def test_max_gradient_ties_go_to_first_input(engine: Engine) -> None:
    hosts = np.array([[0, 2, 1, 3], [0, 2, 3, 1], [0, 1, 3, 3]], np.float32)
    hosts = np.tile(hosts, (1, 5))
    arrays = [put(engine, host) for host in hosts]
    ones = put(engine, np.ones(20, np.float32))
    actual = []
    for by in range(3):
        out = engine.empty((20,))
        merge.combine_gradient(engine, "max", ones, arrays, by, out)
        actual.append(get(engine, out)[:4].tolist())
    assert actual == [[1, 1, 0, 1], [0, 0, 1, 0], [0, 0, 0, 0]]


def test_combine_propagates_nan(engine: Engine) -> None:
    for index in (0, 1):
        hosts = np.zeros((2, 37), np.float32)
        hosts[index, 3] = np.nan
        hosts[index, 36] = np.nan
        arrays = [put(engine, host) for host in hosts]
        out = engine.empty((37,))
        for kind in KINDS:
            merge.combine(engine, kind, arrays, out)
            assert np.flatnonzero(np.isnan(get(engine, out))).tolist() == [3, 36]


@pytest.mark.parametrize(("narrow", "wide", "at"), [(1, 1, 0), (3, 7, 2), (40, 100, 60), (5, 5, 0)])
def test_copy_columns_in_both_directions(engine: Engine, narrow: int, wide: int, at: int) -> None:
    part = normal(1, 9, narrow)
    whole = normal(2, 9, wide)
    columns = slice(at, at + narrow)
    out = put(engine, whole)
    merge.copy_columns(engine, put(engine, part), out, at)
    merged = whole.copy()
    merged[:, columns] = part
    np.testing.assert_array_equal(get(engine, out), merged)
    out = put(engine, part)
    merge.copy_columns(engine, put(engine, whole), out, at)
    np.testing.assert_array_equal(get(engine, out), whole[:, columns])


@pytest.mark.parametrize("shape", [(1, 1, 1), (3, 5, 7), (2, 1, 40), (2, 33, 70)], ids=str)
def test_matrices_are_transposed(engine: Engine, shape: tuple[int, int, int]) -> None:
    x = normal(1, *shape)
    out = engine.empty((shape[0], shape[2], shape[1]))
    merge.transpose(engine, put(engine, x), out)
    np.testing.assert_array_equal(get(engine, out), x.transpose(0, 2, 1))


@pytest.mark.parametrize("size", [1, 17, 4097])
def test_affine(engine: Engine, size: int) -> None:
    x = normal(1, size)
    before = normal(2, size)
    array = put(engine, x)
    out = put(engine, before)
    vectors.affine(engine, array, out, accumulate=True)
    np.testing.assert_array_equal(get(engine, out), before + x)
    vectors.affine(engine, array, array, scale=-0.3, shift=2)
    np.testing.assert_array_equal(get(engine, array), x * np.float32(-0.3) + 2)


class Pair:
    """Matrices a and b on an engine; one row of a is zero and another equals b's."""

    def __init__(self, engine: Engine, shape: tuple[int, int]) -> None:
        a = normal(1, *shape)
        b = normal(2, *shape)
        if shape[0] > 2:
            a[1] = 0
            a[2] = b[2]
        self.engine = engine
        self.a = put(engine, a)
        self.b = put(engine, b)
        self.grad_output = put(engine, normal(3, *shape))
        self.grad_distance = put(engine, normal(4, shape[0], 1))
        self.unit = engine.empty(shape)
        self.distance = engine.empty((shape[0], 1))
        self.grad_a, self.grad_b, self.grad_x = (put(engine, normal(5, *shape)) for _ in range(3))

    def forward(self) -> None:
        merge.l2_normalize(self.engine, self.a, self.unit)
        merge.distance(self.engine, self.a, self.b, self.distance)

    def backward(self) -> None:
        engine = self.engine
        by = self.grad_distance
        merge.l2_normalize_gradient(engine, self.grad_output, self.a, self.grad_x)
        merge.distance_gradient(engine, by, self.a, self.b, self.grad_a)
        merge.distance_gradient(engine, by, self.b, self.a, self.grad_b)


@pytest.mark.parametrize("shape", ROWS, ids=str)
def test_l2_normalize_and_distance_match_float64(engine: Engine, shape: tuple[int, int]) -> None:
    actual = Pair(engine, shape)
    exact = Pair(Float64Engine(), shape)
    for pair in (actual, exact):
        pair.forward()
        pair.backward()
    for name in ("unit", "distance", "grad_x", "grad_a", "grad_b"):
        got = get(engine, getattr(actual, name))
        expected = as_numpy(getattr(exact, name))
        np.testing.assert_allclose(got, expected, rtol=1e-5, atol=2e-6, err_msg=name)
    if shape[0] > 2:
        assert (get(engine, actual.unit)[1] == 0).all()
        assert (get(engine, actual.grad_x)[1] == 0).all()
        assert (get(engine, actual.grad_a)[2] == 0).all()


def test_l2_normalize_and_distance_gradients_match_finite_differences() -> None:
    pair = Pair(Float64Engine(), (2, 5))

    def of_unit() -> float:
        pair.forward()
        return float((as_numpy(pair.unit) * as_numpy(pair.grad_output)).sum())

    def of_distance() -> float:
        pair.forward()
        return float((as_numpy(pair.distance) * as_numpy(pair.grad_distance)).sum())

    pair.backward()
    assert_gradient(of_unit, as_numpy(pair.a), as_numpy(pair.grad_x))
    assert_gradient(of_distance, as_numpy(pair.a), as_numpy(pair.grad_a))
    assert_gradient(of_distance, as_numpy(pair.b), as_numpy(pair.grad_b))


@pytest.mark.integration
def test_gradients_match_pytorch(engine: Engine) -> None:
    torch = pytest.importorskip("torch")
    pair = Pair(engine, (2, 40))
    pair.forward()
    pair.backward()
    arrays = (pair.a, pair.b, pair.grad_output, pair.grad_distance)
    a, b, grad_output, by = (torch.tensor(get(engine, array)) for array in arrays)
    a.requires_grad_()
    b.requires_grad_()
    (of_unit,) = torch.autograd.grad((torch.nn.functional.normalize(a) * grad_output).sum(), a)
    distances = torch.linalg.vector_norm(a - b, dim=1, keepdim=True)
    of_a, of_b = torch.autograd.grad((distances * by).sum(), (a, b))
    for actual, expected in ((pair.grad_x, of_unit), (pair.grad_a, of_a), (pair.grad_b, of_b)):
        np.testing.assert_allclose(get(engine, actual), expected.numpy(), rtol=1e-5, atol=1e-5)
    out = engine.empty((2, 40))
    combinations: dict[Combination, Any] = {
        "multiply": a * b,
        "max": torch.maximum(a, b),
        "average": (a + b) / 2,
    }
    for kind, value in combinations.items():
        for index, of in enumerate(torch.autograd.grad((value * grad_output).sum(), (a, b))):
            merge.combine_gradient(engine, kind, pair.grad_output, (pair.a, pair.b), index, out)
            np.testing.assert_allclose(get(engine, out), of.numpy(), rtol=1e-5, atol=1e-6)


def test_invalid_arguments_are_rejected(engine: Engine) -> None:
    def make(*shape: int) -> Array:
        return engine.empty(shape)

    x = make(3, 4)
    with pytest.raises(KernelError, match="arrays, not 9"):
        merge.combine(engine, "add", [x] * 9, x)
    with pytest.raises(KernelError, match="arrays, not 1"):
        merge.combine(engine, "add", [x], x)
    with pytest.raises(KernelError, match="'sub'.*add, multiply"):
        merge.combine(engine, "sub", [x, x], x)  # type: ignore[arg-type]
    with pytest.raises(KernelError, match="size mismatch, 12 vs 8"):
        merge.combine(engine, "add", [x, make(2, 4)], x)
    with pytest.raises(KernelError, match="index 2"):
        merge.combine_gradient(engine, "add", x, [x, x], 2, x)
    with pytest.raises(KernelError, match="exceed width 4"):
        merge.copy_columns(engine, make(3, 2), x, 3)
    with pytest.raises(KernelError, match="matrices with equal row counts"):
        merge.copy_columns(engine, make(2, 2), x, 0)
    with pytest.raises(KernelError, match=r"expected shape \[2, 4, 3\]"):
        merge.transpose(engine, make(2, 3, 4), make(2, 3, 4))
    with pytest.raises(KernelError, match=r"expected shape \[B,R,C\]"):
        merge.transpose(engine, x, x)
    with pytest.raises(KernelError, match=r"expected shape \[3, 1\]"):
        merge.distance(engine, x, x, make(3))
    with pytest.raises(KernelError, match="expected a non-empty matrix"):
        merge.l2_normalize(engine, make(0, 4), make(0, 4))
