"""Grouped convolution against an ordinary convolution with block-diagonal weights."""

import numpy as np
import pytest

from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.engine.window import SlidingWindow
from paramserver_kernels.errors import KernelError
from paramserver_kernels.factory import open_engine
from paramserver_kernels.ops import grouped_convolution as grouped
from tests.device.arrays import get, normal, put


@pytest.mark.parametrize(
    ("channels", "filters", "groups", "plane", "window"),
    [
        (3, 3, 3, (4, 37), SlidingWindow((3, 3), padding=(1, 1))),
        (4, 6, 2, (7, 9), SlidingWindow((2, 3), (2, 3), (1, 2), (2, 1))),
        (2, 4, 2, (1, 2), SlidingWindow((3, 5), (1, 2), (2, 4), (1, 2))),
    ],
)
def test_grouped_convolution_matches_block_diagonal_weights(
    engine: Engine,
    channels: int,
    filters: int,
    groups: int,
    plane: tuple[int, int],
    window: SlidingWindow,
) -> None:
    x = normal(1, 2, channels, *plane)
    bias = normal(2, filters)
    weights = normal(3, filters, channels // groups, *window.size)
    grad = normal(4, 2, filters, *window.output_size(plane))
    blocks = np.kron(np.eye(groups), np.ones((filters // groups, channels // groups))) > 0
    full = np.zeros((filters, channels, *window.size), np.float32)
    full[blocks] = weights.reshape(-1, *window.size)

    host = open_engine("numpy")
    out, grad_x, grad_full = (host.empty(one.shape) for one in (grad, x, full))
    host.convolve(put(host, x), put(host, full), out, window)
    host.convolve_backward_data(put(host, grad), put(host, full), grad_x, window)
    host.convolve_backward_filter(put(host, x), put(host, grad), grad_full, window)
    expected = (
        get(host, out) + bias[:, None, None],
        get(host, grad_x),
        get(host, grad_full)[blocks].reshape(weights.shape),
    )

    results = [engine.empty(one.shape) for one in expected]
    on_x, on_weights, on_bias, on_grad = (put(engine, one) for one in (x, weights, bias, grad))
    grouped.grouped_convolve(engine, on_x, on_weights, on_bias, results[0], window)
    grouped.grouped_convolve_backward_data(engine, on_grad, on_weights, results[1], window)
    grouped.grouped_convolve_backward_filter(engine, on_x, on_grad, results[2], window)
    for result, wanted in zip(results, expected, strict=True):
        np.testing.assert_allclose(get(engine, result), wanted, atol=1e-4)


def test_channels_must_split_into_the_groups(engine: Engine) -> None:
    x, weights, out = (engine.empty(shape) for shape in ((1, 4, 1, 1), (3, 2, 1, 1), (1, 3, 1, 1)))
    with pytest.raises(KernelError, match="F a multiple of the groups"):
        grouped.grouped_convolve_backward_filter(engine, x, out, weights, SlidingWindow((1, 1)))
