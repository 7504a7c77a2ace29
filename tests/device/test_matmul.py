import itertools

import numpy as np
import pytest

from paramserver_kernels import verify
from paramserver_kernels.engine.activations import ACTIVATIONS
from paramserver_kernels.engine.arrays import GemmLayout
from paramserver_kernels.engine.epilogue import Epilogue
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.errors import KernelError
from paramserver_kernels.opencl import gemm_gpu
from paramserver_kernels.opencl.engine import OpenCLEngine
from paramserver_kernels.reference import matmul_conv as reference
from tests.device.arrays import get, normal, put

LAYOUTS: tuple[GemmLayout, ...] = ("nn", "tn", "nt")
SHAPES = [
    (1, 1, 1),
    (3, 17, 33),
    (17, 3, 129),
    (8, 48, 256),
    (33, 10, 64),
    (32, 64, 64),
    (129, 33, 17),
    (9, 50, 300),
    (5, 19, 530),
    *(
        pytest.param(shape, marks=pytest.mark.heavy)
        for shape in ((65, 130, 513), (128, 500, 784), (784, 512, 32))
    ),
]


def operands(layout: GemmLayout, m: int, n: int, k: int) -> tuple[np.ndarray, np.ndarray]:
    a = normal(1, m, k)
    b = normal(2, k, n)
    return (a.T.copy() if layout == "tn" else a), (b.T.copy() if layout == "nt" else b)


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("shape", SHAPES, ids=lambda shape: "x".join(map(str, shape)))
def test_matmul_is_within_rounding_error_bound(
    engine: Engine, layout: GemmLayout, shape: tuple[int, int, int]
) -> None:
    m, n, k = shape
    a, b = operands(layout, m, n, k)
    out = engine.empty((m, n))
    engine.matmul(put(engine, a), put(engine, b), out, layout=layout)
    exact = np.empty((m, n))
    size = np.empty((m, n))
    reference.matmul(a.astype(float), b.astype(float), exact, layout=layout)
    reference.matmul(np.abs(a.astype(float)), np.abs(b.astype(float)), size, layout=layout)
    bound = (k + 1) * 2.0**-24 * size  # Higham, Accuracy and Stability, section 3.5
    assert (np.abs(get(engine, out) - exact) <= bound).all()


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize(
    ("activation", "derivative"),
    [
        *((name, None) for name in ACTIVATIONS),
        *(("identity", name) for name in ACTIVATIONS),
        ("tanh", "sigmoid"),
    ],
)
@pytest.mark.parametrize(
    "shape", [(5, 37, 20), pytest.param((40, 96, 300), marks=pytest.mark.heavy)], ids=str
)
def test_epilogue_matches_reference(
    engine: Engine,
    layout: GemmLayout,
    activation: str,
    derivative: str | None,
    shape: tuple[int, int, int],
) -> None:
    m, n, k = shape
    a, b = operands(layout, m, n, k)
    a *= np.float32(0.2)
    bias = normal(3, n)
    y = np.tanh(normal(4, m, n))
    expected = np.empty((m, n))
    wide = [array.astype(float) for array in (a, b, bias, y)]
    host_derivative = None if derivative is None else (derivative, wide[3])
    reference.matmul(
        *wide[:2], expected, Epilogue(wide[2], activation, host_derivative), layout=layout
    )
    out = engine.empty((m, n))
    device_derivative = None if derivative is None else (derivative, put(engine, y))
    epilogue = Epilogue(put(engine, bias), activation, device_derivative)
    engine.matmul(put(engine, a), put(engine, b), out, epilogue, layout=layout)
    np.testing.assert_allclose(get(engine, out), expected, rtol=2e-5, atol=2e-5)


@pytest.mark.heavy
@pytest.mark.parametrize("layout", LAYOUTS)
def test_row_is_independent_of_batch_size_and_position(
    opencl: OpenCLEngine, layout: GemmLayout
) -> None:
    # The numpy engine does not guarantee this, because it uses BLAS.
    n = 77
    k = 600
    a = normal(1, 200, k)
    b = normal(2, k, n)
    right = put(opencl, b.T if layout == "nt" else b)
    whole = None
    for first, m in ((0, 200), (0, 1), (5, 3), (64, 136), (7, 33), (71, 129)):
        part = a[first : first + m]
        out = opencl.empty((m, n))
        opencl.matmul(put(opencl, part.T if layout == "tn" else part), right, out, layout=layout)
        result = get(opencl, out)
        whole = result if whole is None else whole
        np.testing.assert_array_equal(result, whole[first : first + m])


@pytest.mark.parametrize("layout", LAYOUTS)
def test_partial_tiles_match_full_tiles(opencl: OpenCLEngine, layout: GemmLayout) -> None:
    # two blocks of K
    n = 17
    k = 300
    a = normal(1, 90, k)
    b = normal(2, k, n)
    right = put(opencl, b.T if layout == "nt" else b)
    results = {}
    cpu = opencl.info.type == "cpu"  # a GPU's tiles end at multiples of 16
    for m in (90, *range(1, 18), *range(71, 82)) if cpu else (90, 1, 63, 65):
        out = opencl.empty((m, n))
        part = a[:m]
        opencl.matmul(put(opencl, part.T if layout == "tn" else part), right, out, layout=layout)
        results[m] = get(opencl, out)
    for m, result in results.items():
        np.testing.assert_array_equal(result, results[90][:m])


@pytest.mark.heavy
def test_column_is_independent_of_panel_and_layout(opencl: OpenCLEngine) -> None:
    m = 19
    k = 700
    a = normal(1, m, k)
    b = normal(2, k, 130)
    results = {}
    for n, layout in itertools.product((130, 97, 48, 33, 16, 10, 1), LAYOUTS):
        right = b[:, :n]
        out = opencl.empty((m, n))
        opencl.matmul(
            put(opencl, a.T if layout == "tn" else a),
            put(opencl, right.T if layout == "nt" else right),
            out,
            layout=layout,
        )
        results[n, layout] = get(opencl, out)
    for (n, _), result in results.items():
        np.testing.assert_array_equal(result, results[130, "nn"][:, :n])


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize(
    "shape",
    [
        (3, 7, 20),
        (5, 37, 20),
        (9, 64, 33),
        (3, 18, 530),
        pytest.param((90, 130, 300), marks=pytest.mark.heavy),
        pytest.param((7, 300, 600), marks=pytest.mark.heavy),
    ],
    ids=str,
)
def test_column_sums_have_a_fixed_order(
    engine: Engine, layout: GemmLayout, shape: tuple[int, int, int]
) -> None:
    a, b = operands(layout, *shape)
    m, n, k = shape
    out = engine.empty((m, n))
    alone = engine.empty((m, n))
    around = put(engine, np.full(n + 20, 7, np.float32))
    left = put(engine, a)
    right = put(engine, b)
    engine.matmul(left, right, out, layout=layout, column_sums=around.view(10, (n,)))
    engine.matmul(left, right, alone, layout=layout)
    actual = get(engine, around)
    rows = b.T if layout == "nt" else b
    size = 256 if engine.info.type == "gpu" else k
    summed = np.zeros(n, np.float32)
    for first in range(0, k, size):
        summed += np.add.accumulate(rows[first : first + size])[-1]
    if engine.info.name == "numpy":
        np.testing.assert_allclose(actual[10:-10], summed, rtol=1e-4, atol=1e-5)
    else:
        np.testing.assert_array_equal(actual[10:-10], summed)
    np.testing.assert_array_equal(get(engine, alone), get(engine, out))
    assert (actual[:10] == 7).all()
    assert (actual[-10:] == 7).all()


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize(
    "shape",
    [(65, 17, 35), pytest.param((67, 70, 530), marks=pytest.mark.heavy)],
    ids=str,
)
def test_every_grid_of_a_gpu_gives_the_same_bits(
    gpu_engine: Engine,
    layout: GemmLayout,
    shape: tuple[int, int, int],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    m, n, k = shape
    a, b = operands(layout, m, n, k)
    left, right, bias, y = (put(gpu_engine, one) for one in (a, b, normal(3, n), normal(4, m, n)))
    monkeypatch.setattr(gemm_gpu, "MIN_SLICE", 16)  # so that a small case has several slices
    results = []
    for tile, splits in {(tile, 1) for tile in gemm_gpu.TILES} | {
        (16, -(-k // gemm_gpu.slice_size(k)))
    }:
        grid = gemm_gpu.GemmGrid(tile, -(-m // tile) * -(-n // tile), splits)
        monkeypatch.setattr(gemm_gpu, "choose_grid", lambda *_, grid=grid: grid)
        out, fused, sums = (put(gpu_engine, normal(5, *one)) for one in ((m, n), (m, n), (n,)))
        gpu_engine.matmul(left, right, out, layout=layout, column_sums=sums)
        gpu_engine.matmul(left, right, fused, Epilogue(bias, "relu", ("tanh", y)), layout=layout)
        results.append([get(gpu_engine, one) for one in (out, fused, sums)])
    for result in results[1:]:
        np.testing.assert_equal(result, results[0])
    exact = np.empty((m, n))
    reference.matmul(a.astype(float), b.astype(float), exact, layout=layout)
    np.testing.assert_allclose(results[0][0], exact, rtol=1e-5, atol=1e-4)


@pytest.mark.parametrize(
    ("shape", "expected"),
    [
        ((4096, 512, 784), (64, 512, 1)),
        ((1024, 128, 128), (32, 128, 1)),
        ((128, 512, 784), (16, 256, 1)),
        ((60000, 10, 784), (16, 3750, 1)),
        ((8, 512, 784), (16, 32, 4)),
        ((8, 512, 512), (16, 32, 1)),
        ((10, 10, 10**6), (16, 1, 64)),
    ],
    ids=str,
)
def test_grid_of_a_gpu(shape: tuple[int, int, int], expected: tuple[int, int, int]) -> None:
    assert gemm_gpu.choose_grid(*shape) == expected


def test_checks_reach_every_grid_of_a_gpu() -> None:
    grids = [gemm_gpu.choose_grid(*shape) for shape in verify.MATMUL_SHAPES.values()]
    assert {grid.tile for grid in grids if grid.splits == 1} == set(gemm_gpu.TILES)
    assert any(grid.splits > 1 for grid in grids)


def test_views_with_offsets(engine: Engine) -> None:
    flat = normal(5, 3 + 20 * 30 + 30)
    store = put(engine, flat)
    weights = store.view(3, (20, 30))
    bias = store.view(603, (30,))
    x = normal(6, 9, 20)
    gradient = engine.empty((flat.size,))
    out = engine.empty((9, 30))
    left = put(engine, x)
    engine.matmul(left, weights, out, Epilogue(bias, "relu"))
    expected = np.maximum(x @ flat[3:603].reshape(20, 30) + flat[603:], 0)
    np.testing.assert_allclose(get(engine, out), expected, rtol=1e-5, atol=1e-5)
    grad_bias = gradient.view(603, (30,))
    engine.matmul(left, out, gradient.view(3, (20, 30)), layout="tn", column_sums=grad_bias)
    result = get(engine, gradient)
    np.testing.assert_allclose(result[3:603].reshape(20, 30), x.T @ expected, rtol=1e-4, atol=1e-4)
    np.testing.assert_allclose(result[603:], expected.sum(axis=0), rtol=1e-5, atol=1e-5)


def test_relu_propagates_nan(engine: Engine) -> None:
    a = np.array([[np.nan, 1], [1, 1]], np.float32)
    out = engine.empty((2, 20))
    ones = put(engine, np.ones((2, 20), np.float32))
    engine.matmul(put(engine, a), ones, out, Epilogue(activation="relu"))
    result = get(engine, out)
    assert np.isnan(result[0]).all()
    assert (result[1] == 2).all()


def test_invalid_arguments_are_rejected(engine: Engine) -> None:
    a = engine.empty((3, 4))
    b = engine.empty((4, 5))
    out = engine.empty((3, 5))
    with pytest.raises(KernelError, match=r"layout nt: \[3, 4\] x \[4, 5\]"):
        engine.matmul(a, b, out, layout="nt")
    with pytest.raises(KernelError, match="bias"):
        engine.matmul(a, b, out, Epilogue(engine.empty((4,))))
    with pytest.raises(KernelError, match=r"column_sums \[4\]"):
        engine.matmul(a, b, out, column_sums=engine.empty((4,)))
    with pytest.raises(KernelError, match="mutually exclusive"):
        engine.matmul(a, b, out, Epilogue(engine.empty((5,))), column_sums=engine.empty((5,)))
    with pytest.raises(KernelError, match="unknown activation 'gelu'"):
        engine.matmul(a, b, out, Epilogue(activation="gelu"))
    with pytest.raises(KernelError, match="out of bounds"):
        a.view(10, (3,))
    with pytest.raises(KernelError, match="got int32"):
        engine.matmul(a, engine.empty((4, 5), np.int32), out)


@pytest.mark.parametrize("activation", ACTIVATIONS)
@pytest.mark.parametrize("n", [9, 48])  # the scalar path and the vector path
def test_activations_handle_extremes_and_propagate_nan(
    engine: Engine, activation: str, n: int
) -> None:
    values = np.array([-1e4, -90, -1, -1e-4, 0, 1e-4, 1, 90, 1e4], np.float32)
    x = np.resize(values, (1, n))
    expected = x.astype(float)
    ACTIVATIONS[activation].apply(expected)
    out = engine.empty((1, n))
    one = np.ones((1, 1), np.float32)
    engine.matmul(put(engine, one), put(engine, x), out, Epilogue(activation=activation))
    np.testing.assert_allclose(get(engine, out), expected, rtol=2e-6, atol=1e-6)
    bad = np.full((1, n), np.nan, np.float32)
    engine.matmul(put(engine, one), put(engine, bad), out, Epilogue(activation=activation))
    assert np.isnan(get(engine, out)).all()
