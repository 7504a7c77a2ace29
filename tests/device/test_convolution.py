import numpy as np
import pytest

from paramserver_kernels.engine.convolution import Convolution, ConvolutionShape
from paramserver_kernels.engine.epilogue import NO_EPILOGUE, Epilogue
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.engine.window import SlidingWindow
from paramserver_kernels.errors import DeviceError, KernelError
from paramserver_kernels.opencl.engine import OpenCLEngine
from paramserver_kernels.reference import matmul_conv as reference
from tests.device.arrays import get, normal, put

Shape = tuple[int, int, int, int]

# Edge cases of the NHWC kernels: channel counts not divisible by 16 or 8, more than one panel of 64,
# small images that share a block, images split into strips, and both input-gradient algorithms.
NHWC_CASES: list[tuple[Shape, int, SlidingWindow]] = [
    ((5, 16, 4, 5), 17, SlidingWindow((3, 3), padding=(1, 1))),
    ((3, 17, 9, 9), 31, SlidingWindow((3, 3), (2, 2), (1, 1))),
    ((2, 20, 9, 8), 24, SlidingWindow((2, 3), (1, 1), (0, 2), (2, 2))),
    ((1, 70, 6, 7), 84, SlidingWindow((3, 1), padding=(1, 0))),
    ((2, 96, 5, 5), 8, SlidingWindow((1, 1), (2, 3))),
    ((2, 64, 41, 40), 24, SlidingWindow((3, 2), padding=(1, 0))),
]
# B, C, H, W, then filters and window: LeNet's layers, and every edge: padding, strides that do and do
# not divide, dilation, rows not divisible by eight, windows as large as the input.
CASES: list[tuple[Shape, int, SlidingWindow]] = [
    ((1, 1, 1, 1), 1, SlidingWindow((1, 1))),
    ((5, 1, 28, 28), 20, SlidingWindow((5, 5))),
    ((3, 20, 12, 12), 50, SlidingWindow((5, 5))),
    ((2, 8, 16, 16), 13, SlidingWindow((3, 3), padding=(1, 1))),
    ((2, 3, 11, 13), 7, SlidingWindow((3, 2), (2, 3), (1, 2))),
    ((3, 7, 9, 10), 4, SlidingWindow((2, 3), (1, 1), (0, 0), (2, 2))),
    ((1, 2, 19, 18), 6, SlidingWindow((3, 3), (2, 1), (2, 2), (3, 2))),
    ((2, 5, 4, 6), 9, SlidingWindow((4, 6))),
    ((4, 6, 5, 16), 3, SlidingWindow((1, 1), (2, 2))),
    ((64, 4, 7, 7), 3, SlidingWindow((4, 4))),
    (
        (1, 130, 2, 11),
        7,
        SlidingWindow((3, 3), padding=(1, 1)),
    ),  # more taps than the CPU packs at a time
    *NHWC_CASES,
]


HEAVY = [*CASES[1:4], CASES[9], NHWC_CASES[-1]]


def _call(
    x: np.ndarray,
    w: np.ndarray,
    y: np.ndarray,
    window: SlidingWindow,
    epilogue: Epilogue[np.ndarray] = NO_EPILOGUE,
) -> Convolution[np.ndarray]:
    batch, channels, height, width = x.shape
    shape = ConvolutionShape(batch, channels, (height, width), len(w), window)
    return Convolution(shape, x, w, y, epilogue)


def out_shape(shape: Shape, filters: int, window: SlidingWindow) -> Shape:
    return (shape[0], filters, *window.output_size((shape[2], shape[3])))


@pytest.mark.parametrize(
    ("shape", "filters", "window"),
    [pytest.param(*case, marks=pytest.mark.heavy) if case in HEAVY else case for case in CASES],
    ids=str,
)
def test_convolution_and_its_gradients(
    engine: Engine, shape: Shape, filters: int, window: SlidingWindow
) -> None:
    x = normal(1, *shape)
    w = normal(2, filters, shape[1], *window.size)
    bias = normal(3, filters)
    grad_output = normal(4, *out_shape(shape, filters, window))
    device_x = put(engine, x)
    device_w = put(engine, w)
    device_grad = put(engine, grad_output)
    out, grad_x, grad_w, grad_bias = (engine.empty(a.shape) for a in (grad_output, x, w, bias))
    engine.convolve(device_x, device_w, out, window, Epilogue(put(engine, bias), "tanh"))
    engine.convolve_backward_data(
        device_grad, device_w, grad_x, window, Epilogue(derivative=("relu", device_x))
    )
    engine.convolve_backward_filter(device_x, device_grad, grad_w, window, grad_bias=grad_bias)
    alone = engine.empty(w.shape)
    engine.convolve_backward_filter(device_x, device_grad, alone, window)
    np.testing.assert_array_equal(get(engine, alone), get(engine, grad_w))

    xs = x.astype(float)
    ws = w.astype(float)
    grad64 = grad_output.astype(float)
    expected_out = np.empty(grad_output.shape)
    expected_x = np.empty(shape)
    expected_w = np.empty(w.shape)
    expected_bias = np.empty(filters)
    reference.convolve(_call(xs, ws, expected_out, window, Epilogue(bias.astype(float), "tanh")))
    reference.convolve_backward_data(
        _call(expected_x, ws, grad64, window, Epilogue(derivative=("relu", xs)))
    )
    reference.convolve_backward_filter(
        _call(xs, expected_w, grad64, window, Epilogue(expected_bias))
    )
    np.testing.assert_array_equal(expected_bias, grad64.sum(axis=(0, 2, 3)))
    np.testing.assert_allclose(get(engine, out), expected_out, rtol=1e-4, atol=2e-5)
    for actual, expected in (
        (grad_x, expected_x),
        (grad_w, expected_w),
        (grad_bias, expected_bias),
    ):
        scale = float(np.abs(expected).max())
        np.testing.assert_allclose(
            get(engine, actual), expected, rtol=1e-4, atol=1e-5 * scale + 1e-6
        )


@pytest.mark.parametrize(("shape", "filters", "window"), CASES[3:7], ids=str)
def test_gradients_match_finite_differences(
    shape: Shape, filters: int, window: SlidingWindow
) -> None:
    source = np.random.default_rng(5)
    x = source.standard_normal(shape)
    w = source.standard_normal((filters, shape[1], *window.size))
    output_shape = out_shape(shape, filters, window)
    grad_output = source.standard_normal(output_shape)

    def objective(x: np.ndarray, w: np.ndarray) -> float:
        out = np.empty(output_shape)
        reference.convolve(_call(x, w, out, window))
        return float((out * grad_output).sum())

    grad_x = np.empty(shape)
    grad_w = np.empty(w.shape)
    reference.convolve_backward_data(_call(grad_x, w, grad_output, window))
    reference.convolve_backward_filter(_call(x, grad_w, grad_output, window))
    for number in range(12):
        index = tuple(source.integers(0, side) for side in shape)
        step = np.zeros(shape)
        step[index] = 1e-5
        slope = (objective(x + step, w) - objective(x - step, w)) / 2e-5
        assert grad_x[index] == pytest.approx(slope, rel=1e-6, abs=1e-6), number
        index = tuple(source.integers(0, side) for side in w.shape)
        step = np.zeros(w.shape)
        step[index] = 1e-5
        slope = (objective(x, w + step) - objective(x, w - step)) / 2e-5
        assert grad_w[index] == pytest.approx(slope, rel=1e-6, abs=1e-6), number


@pytest.mark.heavy
@pytest.mark.parametrize(("channels", "filters"), [(4, 7), (24, 40)])
@pytest.mark.parametrize(
    "window", [SlidingWindow((3, 3)), SlidingWindow((3, 3), (2, 2), (1, 1))], ids=str
)
def test_result_is_independent_of_other_images_in_batch(
    opencl: OpenCLEngine, channels: int, filters: int, window: SlidingWindow
) -> None:
    x = normal(1, 9, channels, 14, 14)
    w = normal(2, filters, channels, 3, 3)
    output_shape = (filters, *window.output_size((14, 14)))
    grad_output = normal(3, 9, *output_shape)
    weights = put(opencl, w)
    whole = opencl.empty((9, *output_shape))
    grad_whole = opencl.empty(x.shape)
    opencl.convolve(put(opencl, x), weights, whole, window)
    opencl.convolve_backward_data(put(opencl, grad_output), weights, grad_whole, window)
    one = opencl.empty((1, *output_shape))
    grad_one = opencl.empty((1, *x.shape[1:]))
    opencl.convolve(put(opencl, x[4:5]), weights, one, window)
    opencl.convolve_backward_data(put(opencl, grad_output[4:5]), weights, grad_one, window)
    np.testing.assert_array_equal(get(opencl, whole)[4:5], get(opencl, one))
    np.testing.assert_array_equal(get(opencl, grad_whole)[4:5], get(opencl, grad_one))


def test_output_views_do_not_write_out_of_bounds(engine: Engine) -> None:
    window = SlidingWindow((3, 3), padding=(1, 1))
    x = normal(1, 2, 3, 5, 5)
    w = normal(2, 4, 3, 3, 3)
    grad_output = normal(3, 2, 4, 5, 5)
    sizes = [grad_output.size, x.size, w.size, 4]
    outs = [put(engine, np.full(size + 20, 7, np.float32)) for size in sizes]
    shapes = (grad_output.shape, x.shape, w.shape, (4,))
    views = [out.view(10, shape) for out, shape in zip(outs, shapes, strict=True)]
    device_x = put(engine, x)
    device_w = put(engine, w)
    device_grad = put(engine, grad_output)
    engine.convolve(device_x, device_w, views[0], window)
    engine.convolve_backward_data(device_grad, device_w, views[1], window)
    engine.convolve_backward_filter(device_x, device_grad, views[2], window, grad_bias=views[3])
    for out, size in zip(outs, sizes, strict=True):
        host = get(engine, out)
        assert (host[:10] == 7).all()
        assert (host[size + 10 :] == 7).all()
        assert not (host[10 : size + 10] == 7).any()


@pytest.mark.heavy
def test_failed_workspace_allocation_keeps_old_workspace(opencl: OpenCLEngine) -> None:
    window = SlidingWindow((3, 3), padding=(1, 1))
    engine = OpenCLEngine(opencl.info, 4 << 20)
    w = put(engine, normal(2, 3, 3, 3, 3))

    def convolve(batch: int) -> np.ndarray:
        x = put(engine, np.ones((batch, 3, 32, 32), np.float32))
        out = engine.empty((batch, 3, 32, 32))
        engine.convolve(x, w, out, window)
        return get(engine, out)

    output_shape = convolve(4)
    with pytest.raises(DeviceError, match=r"device\.memory"):
        convolve(140)
    np.testing.assert_array_equal(convolve(20)[:4], output_shape)


def test_invalid_shapes_are_rejected(engine: Engine) -> None:
    x = engine.empty((2, 3, 8, 8))
    w = engine.empty((4, 3, 3, 3))
    out = engine.empty((2, 4, 6, 6))
    with pytest.raises(KernelError, match=r"expected shape \[2, 4, 8, 8\]"):
        engine.convolve(x, w, out, SlidingWindow((3, 3), padding=(1, 1)))
    with pytest.raises(KernelError, match=r"expected x\[B,C,H,W\]"):
        engine.convolve(x, w, engine.empty((2, 4)), SlidingWindow((3, 3)))
    with pytest.raises(KernelError, match=r"expected shape \[4\]"):
        engine.convolve(x, w, out, SlidingWindow((3, 3)), Epilogue(engine.empty((3,))))
    with pytest.raises(KernelError, match=r"expected shape \[4\]"):
        engine.convolve_backward_filter(
            x, out, w, SlidingWindow((3, 3)), grad_bias=engine.empty((3,))
        )
    with pytest.raises(KernelError, match="larger than the input"):
        engine.convolve_backward_filter(x, out, w, SlidingWindow((9, 3)))
    with pytest.raises(KernelError, match="float32"):
        engine.convolve_backward_data(
            out, w, engine.empty((2, 3, 8, 8), np.int32), SlidingWindow((3, 3))
        )


def test_unsupported_epilogue_is_rejected(engine: Engine) -> None:
    x = engine.empty((2, 3, 8, 8))
    w = engine.empty((4, 3, 3, 3))
    out = engine.empty((2, 4, 6, 6))
    window = SlidingWindow((3, 3))
    bias = engine.empty((4,))
    with pytest.raises(KernelError, match="convolve: .* derivative"):
        engine.convolve(x, w, out, window, Epilogue(derivative=("tanh", out)))
    with pytest.raises(KernelError, match="unknown activation 'gelu'"):
        engine.convolve(x, w, out, window, Epilogue(activation="gelu"))
    for epilogue in (Epilogue(bias), Epilogue(activation="tanh")):
        with pytest.raises(KernelError, match="convolve_backward_data: .* bias"):
            engine.convolve_backward_data(out, w, x, window, epilogue)
    with pytest.raises(KernelError, match="unknown activation 'gelu'"):
        engine.convolve_backward_data(out, w, x, window, Epilogue(derivative=("gelu", x)))
