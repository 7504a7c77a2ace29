"""Elementwise operations, gradient clipping, and optimizers on device arrays."""

import numpy as np
import pyopencl as cl
import pytest

from paramserver_kernels.device.discovery import numpy_device
from paramserver_kernels.engine.interface import GATE_SLOTS, Engine
from paramserver_kernels.engine.optimizer import OPTIMIZERS, OptimizerSpec, Update, state_count
from paramserver_kernels.errors import KernelError
from paramserver_kernels.opencl.engine import OpenCLEngine
from paramserver_kernels.ops import reductions, vectors
from paramserver_kernels.reference.engine import NumpyEngine
from paramserver_kernels.reference.optimizer import ReferenceOptimizer
from tests.device.arrays import get, normal, put

SIZES = [1, 17, 255, 4097, 70001]


def assert_equal_bits(engine: OpenCLEngine, actual: np.ndarray, expected: np.ndarray) -> None:
    device = engine.device.cl_device
    if device.type & cl.device_type.CPU:
        np.testing.assert_array_equal(actual.view(np.uint32), expected.view(np.uint32))
    else:  # OpenCL allows division and sqrt to be off by a few ULPs on other devices
        np.testing.assert_allclose(actual, expected, rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize("size", SIZES)
def test_difference_and_fill(engine: Engine, size: int) -> None:
    a = normal(1, size)
    b = normal(2, size)
    first = put(engine, a)
    second = put(engine, b)
    out = engine.empty((size,))
    vectors.difference(engine, first, second, out, factor=96)
    np.testing.assert_array_equal(get(engine, out), (a - b) * np.float32(96))
    vectors.difference(engine, first, second, second)
    np.testing.assert_array_equal(get(engine, second), a - b)
    vectors.fill(engine, first, 2.5)
    assert (get(engine, first) == 2.5).all()


@pytest.mark.parametrize("size", SIZES)
def test_values_are_clipped(engine: Engine, size: int) -> None:
    values = normal(3, size)
    array = put(engine, values)
    vectors.clip_value(engine, array, 0.5)
    np.testing.assert_array_equal(get(engine, array), np.clip(values, -0.5, 0.5))


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("share", [0.5, 0.999, 2.0])
def test_clip_norm(engine: Engine, size: int, share: float) -> None:
    values = normal(4, size)
    norm = float(np.linalg.norm(values.astype(float)))
    array = put(engine, values)
    vectors.clip_norm(engine, array, share * norm, reductions.workspace(engine, size))
    clipped = get(engine, array)
    if share > 1:
        np.testing.assert_array_equal(clipped, values)
    else:
        assert np.linalg.norm(clipped.astype(float)) == pytest.approx(share * norm, rel=1e-6)
        np.testing.assert_allclose(clipped, values * share, rtol=1e-5)


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize(
    ("norm", "earlier", "gate_limit", "applied", "left"),
    [
        pytest.param(0.5, 0.0, 99, 0.5, 0.0, id="within the limit"),
        pytest.param(3.0, 0.0, 99, 1.0, 2.0, id="clipped"),
        pytest.param(8.0, 0.0, 99, 2.0, 6.0, id="clipped to its least part"),
        pytest.param(3.0, 9.0, 99, 1.0, 2.0, id="no pile"),
        pytest.param(0.25, 2.0, 99, 1.0, 1.25, id="some room"),
        pytest.param(0.25, 0.5, 99, 0.75, 0.0, id="room for all"),
        pytest.param(8.0, 2.0, 63, 8.0, 2.0, id="closed gate"),
    ],
)
def test_clip_step(
    engine: Engine,
    size: int,
    norm: float,
    earlier: float,
    gate_limit: int,
    applied: float,
    left: float,
) -> None:
    unit = normal(5, size)
    unit /= np.linalg.norm(unit)
    rows = 3
    total = put(engine, unit * norm * rows)
    excess = put(engine, unit * earlier)
    gate = np.zeros(GATE_SLOTS + 1, np.float32)
    gate[[2, -1]] = norm**2, gate_limit
    square = put(engine, np.float32([earlier**2]))
    vectors.clip_step(engine, total, excess, square, put(engine, gate), 2, rows, 1.0, 0.25)
    np.testing.assert_allclose(get(engine, total), unit * applied * rows, rtol=1e-5)
    np.testing.assert_allclose(get(engine, excess), unit * left, rtol=1e-5)


@pytest.mark.parametrize("bad", [np.nan, np.inf, -np.inf])
def test_clipping_does_not_hide_non_finite_values(engine: Engine, bad: float) -> None:
    values = normal(5, 4097)
    values[4096] = bad
    sums = reductions.workspace(engine, values.size)
    for clip, *work in ((vectors.clip_value,), (vectors.clip_norm, sums)):
        array = put(engine, values)
        clip(engine, array, 0.5, *work)
        assert not np.isfinite(get(engine, array)).all()


def test_clipping_a_view_preserves_the_rest(engine: Engine) -> None:
    values = normal(6, 1000)
    array = put(engine, values)
    sums = reductions.workspace(engine, 370)
    vectors.clip_norm(engine, array.view(300, (37, 10)), 1.0, sums)
    vectors.clip_value(engine, array.view(7, (13,)), 0.1)
    vectors.fill(engine, array.view(990, (5,)), 0.0)
    reference_values = values.copy()
    reference_values[300:670] /= np.linalg.norm(reference_values[300:670].astype(float))
    reference_values[7:20] = np.clip(reference_values[7:20], -0.1, 0.1)
    reference_values[990:995] = 0
    np.testing.assert_allclose(get(engine, array), reference_values, rtol=1e-6)


@pytest.mark.parametrize("size", SIZES)
def test_clipping_is_bit_identical_to_reference(opencl: OpenCLEngine, size: int) -> None:
    values = normal(7, size) * 10.0 ** (np.arange(size, dtype=np.float32) % 9)
    host = NumpyEngine(numpy_device())
    clipped = []
    for engine in (opencl, host):
        by_norm = put(engine, values)
        by_value = put(engine, values)
        vectors.clip_norm(engine, by_norm, 3.0, reductions.workspace(engine, size))
        vectors.clip_value(engine, by_value, 3.0)
        clipped.append((get(engine, by_norm), get(engine, by_value)))
    for actual, reference in zip(*clipped, strict=True):
        assert_equal_bits(opencl, actual, reference)


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_device_optimizer_matches_reference(opencl: OpenCLEngine, name: str) -> None:
    spec = OptimizerSpec(name, weight_decay=0.01, l1=0.02)
    apply = opencl.optimizer(spec)
    reference = ReferenceOptimizer(spec)
    size = 20011
    begin = 5
    weights = normal(8, size)
    initial = normal(8, size)
    host_state = [np.zeros(size, np.float32) for _ in range(state_count(name))]
    whole = [opencl.empty((size + begin,)) for _ in range(3 + len(host_state))]
    first, device, gradient, *state = (array.view(begin, (size,)) for array in whole)
    opencl.upload(first, initial)
    for array in state:
        vectors.fill(opencl, array, 0.0)
    for step in (1, 2, 3):
        grad = normal(10 + step, size)
        opencl.upload(gradient, grad)
        # The first update must leave its source weights unchanged, which local SGD relies on.
        source = first if step == 1 else device
        momentum = 0.2 * step
        apply(source, device, gradient, state, scale=0.25, rate=0.05, step=step, momentum=momentum)
        reference.apply(
            Update(weights, weights, tuple(host_state), grad, 0.25, 0.05, step, momentum=momentum)
        )
        opencl.wait()
    np.testing.assert_array_equal(get(opencl, first), initial)
    assert_equal_bits(opencl, get(opencl, device), weights)
    for array, expected in zip(state, host_state, strict=True):
        assert_equal_bits(opencl, get(opencl, array), expected)


def test_optimizer_writes_nothing_if_any_value_of_its_gate_exceeds_the_limit(
    engine: Engine,
) -> None:
    momentum = engine.optimizer(OptimizerSpec("momentum"))
    ones = np.ones(37, np.float32)

    def step(slot: int, value: float) -> list[list[float]]:
        gate = np.zeros(GATE_SLOTS + 1, np.float32)
        gate[-1] = 2.0
        gate[slot] = value
        weights, gradient, state = (put(engine, ones * start) for start in (3, 1, 0))
        settings = {"gate": put(engine, gate), "scale": 1.0, "rate": 0.5, "step": 1}
        momentum(weights, weights, gradient, [state], **settings)
        return [np.unique(get(engine, array)).tolist() for array in (weights, state)]

    assert step(0, 2.0) == [[2.5], [1.0]]
    for slot in range(GATE_SLOTS):
        assert step(slot, 2.5) == [[3.0], [0.0]], slot
    assert step(GATE_SLOTS - 1, np.nan) == [[3.0], [0.0]]


def test_invalid_arguments_are_rejected(engine: Engine) -> None:
    a = engine.empty((8,))
    b = engine.empty((7,))
    with pytest.raises(KernelError, match="size mismatch, 8 vs 7"):
        vectors.difference(engine, a, b, a)
    with pytest.raises(KernelError, match="finite, not 0"):
        vectors.clip_norm(engine, a, 0.0, b)
    with pytest.raises(KernelError, match="workspace of size 4"):
        vectors.clip_norm(engine, engine.empty((600,)), 1.0, engine.empty((3,)))
    with pytest.raises(KernelError, match="must be positive"):
        vectors.clip_norm(engine, a, -1.0, b)
    with pytest.raises(KernelError, match="finite, not inf"):
        vectors.clip_value(engine, a, float("inf"))
    with pytest.raises(KernelError, match="expected float32, got int32"):
        vectors.fill(engine, engine.empty((8,), np.int32), 0.0)
    momentum = engine.optimizer(OptimizerSpec("momentum"))
    with pytest.raises(KernelError, match="needs 1 state arrays, got 0"):
        momentum(a, a, a, [], scale=1.0, rate=0.1, step=1)
    with pytest.raises(KernelError, match="size mismatch, 8 vs 7"):
        momentum(a, a, b, [a], scale=1.0, rate=0.1, step=1)


@pytest.mark.parametrize(("rows", "columns"), [(3, 5), (7, 64), (40, 1000)])
def test_add_row(engine: Engine, rows: int, columns: int) -> None:
    a = normal(5, rows * columns).reshape(rows, columns)
    row = normal(6, columns)
    array = put(engine, a)
    out = engine.empty((rows, columns))
    vectors.add_row(engine, array, put(engine, row), out)
    np.testing.assert_array_equal(get(engine, out), a + row)
