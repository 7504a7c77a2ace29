"""The sparse kernels against their definitions, written as loops over entries in float64."""

from dataclasses import replace
from itertools import combinations, pairwise
from typing import NamedTuple

import numpy as np
import pytest

from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.errors import KernelError
from paramserver_kernels.opencl.engine import OpenCLEngine
from paramserver_kernels.ops import sparse
from paramserver_kernels.ops.sparse import Bags, BagSpec
from paramserver_kernels.reference.float64 import Float64Engine
from tests.device.arrays import as_numpy, get, normal, put
from tests.device.gradients import assert_gradient

USED = 11
"""The number of a table's rows that a minibatch uses."""
SPARE = 3
"""The number of unused rows that follow the used ones."""
SPECS = [
    BagSpec(1),
    BagSpec(1, mean=True),
    BagSpec(19, mean=True),
    BagSpec(70),
    BagSpec(1, rank=8),
    BagSpec(3, rank=11),
    BagSpec(9, rank=8),  # a unit's factors straddle the 64 work-items of a GPU's group
]


class Lists(NamedTuple):
    """Examples with no, one and many entries, repeated ids, and a row that none of them uses."""

    indptr: np.ndarray = np.array([0, 0, 1, 8, 8, 11, 24, 24], np.int32)
    indices: np.ndarray = np.random.default_rng(0).integers(1, USED, 24 + SPARE, np.int32)
    values: np.ndarray = normal(9, 24 + SPARE)
    used: np.ndarray = np.array([USED], np.int32)

    def on(self, engine: Engine) -> Bags:
        return Bags(*(put(engine, array) for array in self))

    def summands(self, table: np.ndarray) -> list[np.ndarray]:
        weighted = self.values[:, None].astype(float) * table[self.indices]
        return [weighted[start:stop] for start, stop in pairwise(self.indptr)]


LISTS = Lists()
EXAMPLES = 7


def pair_sums(vectors: np.ndarray) -> np.ndarray:
    """Return [units] for vectors [n, units, rank]."""
    pairs = ((one * other).sum(axis=1) for one, other in combinations(vectors, 2))
    return sum(pairs, np.zeros(vectors.shape[1]))


def run_bag(engine: Engine, spec: BagSpec, pad: int, *, has_bias: bool) -> list[np.ndarray]:
    """Return the output, and the gradients of the table and of the bias."""
    bags = LISTS.on(engine)
    table = put(engine, normal(1, USED + SPARE, spec.columns))
    bias, grad_bias = (put(engine, normal(2, spec.units)) for _ in range(2))
    out, grad_output = (put(engine, normal(3, EXAMPLES, pad + spec.units)) for _ in range(2))
    sums = engine.empty((EXAMPLES, spec.units * spec.rank)) if spec.rank else None
    grad_table = put(engine, np.full(table.shape, 7, np.float32))
    sparse.embedding_bag(engine, spec, bags, table, out, bias=bias if has_bias else None, sums=sums)
    sparse.embedding_bag_gradient(
        *(engine, spec, bags, table, grad_output, grad_table),
        grad_bias=grad_bias if has_bias else None,
        sums=sums,
    )
    return [get(engine, array) for array in (out, grad_table, grad_bias)]


def bag_definition(spec: BagSpec, table: np.ndarray, bias: np.ndarray | float) -> np.ndarray:
    return np.array(
        [
            bias
            + summands[:, : spec.units].sum(axis=0) / (max(len(summands), 1) if spec.mean else 1)
            + pair_sums(summands[:, spec.units :].reshape(len(summands), spec.units, spec.rank))
            for summands in LISTS.summands(table)
        ]
    )


@pytest.mark.parametrize(("pad", "has_bias"), [(0, False), (1, True)])
@pytest.mark.parametrize("spec", SPECS, ids=str)
def test_embedding_bag(engine: Engine, spec: BagSpec, pad: int, has_bias: bool) -> None:
    out, grad_table, grad_bias = run_bag(engine, spec, pad, has_bias=has_bias)
    table = normal(1, USED + SPARE, spec.columns)
    bias = normal(2, spec.units) if has_bias else 0.0
    np.testing.assert_allclose(out[:, pad:], bag_definition(spec, table, bias), 1e-5, 1e-4)
    assert not out[:, :pad].any()
    _, expected_table, expected_bias = run_bag(Float64Engine(), spec, pad, has_bias=has_bias)
    np.testing.assert_allclose(grad_table, expected_table, 1e-5, 1e-4)
    np.testing.assert_allclose(grad_bias, expected_bias, 1e-5, 1e-5)
    assert not grad_table[0].any()
    assert (grad_table[USED:] == 7).all()


@pytest.mark.parametrize("spec", [BagSpec(2, mean=True), BagSpec(2, rank=3)], ids=str)
def test_bag_gradient_matches_finite_differences(spec: BagSpec) -> None:
    engine = Float64Engine()
    table = normal(1, USED, spec.columns).astype(float)
    bias = normal(2, 2).astype(float)
    grad_output = normal(3, EXAMPLES, 2).astype(float)
    bags = LISTS.on(engine)
    rows = engine.map_host(table).array
    out = engine.empty((EXAMPLES, 2))
    sums = engine.empty((EXAMPLES, 2 * spec.rank)) if spec.rank else None
    grad_table = engine.empty(table.shape)
    grad_bias = engine.empty((2,))
    sparse.embedding_bag(engine, spec, bags, rows, out, sums=sums)
    given = engine.map_host(grad_output).array
    sparse.embedding_bag_gradient(
        engine, spec, bags, rows, given, grad_table, grad_bias=grad_bias, sums=sums
    )

    def objective() -> float:
        return float((bag_definition(spec, table, bias) * grad_output).sum())

    assert_gradient(objective, table, as_numpy(grad_table))
    assert_gradient(objective, bias, as_numpy(grad_bias))


@pytest.mark.parametrize(("length", "columns"), [(1, 1), (5, 8), (15, 67)])
def test_sparse_embedding_cuts_and_pads(engine: Engine, length: int, columns: int) -> None:
    table = normal(1, USED, columns)
    grad_output = normal(2, EXAMPLES, length, columns)
    expected = np.zeros(grad_output.shape)
    expected_grad = np.zeros(table.shape)
    for example, (start, stop) in enumerate(pairwise(LISTS.indptr)):
        for position, entry in enumerate(range(start, stop)[:length]):
            row = LISTS.indices[entry]
            value = LISTS.values[entry]
            expected[example, position] = value * table[row]
            expected_grad[row] += value * grad_output[example, position]
    bags = LISTS.on(engine)
    out = put(engine, grad_output)
    grad_table = put(engine, table)
    sparse.sparse_embedding(engine, bags, put(engine, table), out)
    sparse.sparse_embedding_gradient(engine, bags, put(engine, grad_output), grad_table)
    np.testing.assert_array_equal(get(engine, out), expected)
    np.testing.assert_allclose(get(engine, grad_table), expected_grad, 1e-5, 1e-5)


@pytest.mark.parametrize(
    ("shape", "pad"), [((2, 1, 1, 1), 0), ((3, 5, 2, 11), 1), ((2, 3, 1, 70), 0)], ids=str
)
def test_interactions(engine: Engine, shape: tuple[int, ...], pad: int) -> None:
    x = normal(1, *shape)
    grad_output = normal(2, shape[0], pad + shape[2])
    out = put(engine, grad_output)
    grad_input = engine.empty(shape)
    sparse.interactions(engine, put(engine, x), out)
    sparse.interactions_gradient(engine, put(engine, x), put(engine, grad_output), grad_input)
    expected = np.pad([pair_sums(one) for one in x.astype(float)], ((0, 0), (pad, 0)))
    np.testing.assert_allclose(get(engine, out), expected, 1e-5, 1e-4)
    others = np.stack([np.delete(x, field, 1).sum(axis=1) for field in range(shape[1])], axis=1)
    expected = others * grad_output[:, None, pad:, None]
    np.testing.assert_allclose(get(engine, grad_input), expected, 1e-5, 1e-5)


def test_gradients_do_not_depend_on_the_number_of_work_items(opencl: OpenCLEngine) -> None:
    results = []
    info = opencl.info
    try:
        for changes in ({"type": "cpu", "compute_units": 1}, {"type": "gpu"}):
            opencl.info = replace(info, **changes)  # type: ignore[arg-type]
            results.append([run_bag(opencl, spec, 0, has_bias=True) for spec in SPECS])
    finally:
        opencl.info = info
    np.testing.assert_equal(*results)


def test_invalid_shapes_are_rejected(engine: Engine) -> None:
    bags = LISTS.on(engine)
    table = engine.empty((USED, 4))
    out = engine.empty((EXAMPLES, 2))
    with pytest.raises(KernelError, match="needs rows of 2 columns"):
        sparse.embedding_bag(engine, BagSpec(2), bags, table, out)
    with pytest.raises(KernelError, match="sums exactly if it has factors"):
        sparse.embedding_bag(engine, BagSpec(2, rank=1), bags, table, out)
    with pytest.raises(KernelError, match=r"expected shape \[3\], got \[8\]"):
        sparse.sparse_embedding(engine, bags, table, engine.empty((2, 5, 4)))
    with pytest.raises(KernelError, match=r"expected \[B,F,U,K\]"):
        sparse.interactions(engine, engine.empty((EXAMPLES, 2, 3, 4)), out)
