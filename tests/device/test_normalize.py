from collections.abc import Callable
from functools import partial

import numpy as np
import pytest

from paramserver_kernels.engine.arrays import Array
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.errors import KernelError
from paramserver_kernels.ops.batch_norm import (
    batch_norm,
    batch_norm_gradient,
    batch_norm_inference,
    running_stats_update,
)
from paramserver_kernels.ops.layer_norm import layer_norm, layer_norm_gradient
from paramserver_kernels.reference.float64 import Float64Engine
from tests.device.arrays import as_numpy, batch_sums, get, normal, put
from tests.device.gradients import assert_gradient

ROWS = [(1, 1), (1, 33), (5, 16), (37, 17), (130, 40), (2, 150)]
PLANES = [(7, 5), (33, 64), (2, 1, 3, 3), (3, 18, 1, 1), (5, 3, 4, 5), (2, 20, 9, 7), (17, 2, 9, 8)]


class Case:
    """The arrays of one layer norm (`by` is "rows") or batch norm (`by` is "channels") call."""

    def __init__(self, engine: Engine, shape: tuple[int, ...], by: str, offset: float) -> None:
        self.engine = engine
        self.by = by
        columns = shape[1]
        x = normal(1, *shape) * np.float32(2) + np.float32(offset)
        self.x = put(engine, x)
        self.grad_output = put(engine, normal(2, *shape))
        self.gain = put(engine, normal(3, columns))
        self.bias = put(engine, normal(4, columns))
        self.out = engine.empty(shape)
        self.grad_x = engine.empty(shape)
        self.grad_gain = engine.empty((columns,))
        self.grad_bias = engine.empty((columns,))
        self.moments = engine.empty((2, shape[0] if by == "rows" else columns))
        start = np.repeat(np.array([[0], [1]], np.float32), columns, axis=1)
        self.running = put(engine, start)
        self.sums = batch_sums(engine, shape)
        self.running_update = engine.empty((2, columns))

    def forward(self) -> None:
        arrays = (self.x, self.gain, self.bias)
        if self.by == "rows":
            layer_norm(self.engine, *arrays, self.out, self.moments)
        else:
            batch_norm(self.engine, *arrays, self.out, self.moments, self.sums)

    def backward(self) -> None:
        arrays = (self.grad_output, self.x, self.gain, self.moments)
        results = (self.grad_x, self.grad_gain, self.grad_bias)
        if self.by == "rows":
            layer_norm_gradient(self.engine, *arrays, *results)
        else:
            batch_norm_gradient(self.engine, *arrays, self.sums, *results)
            running = (self.running, self.moments, self.running_update)
            running_stats_update(self.engine, *running, self.x.shape)


CASES = [("rows", shape) for shape in ROWS] + [("channels", shape) for shape in PLANES]


@pytest.mark.parametrize(("by", "shape"), CASES, ids=str)
@pytest.mark.parametrize("offset", [0.0, 300.0])
def test_matches_float64(engine: Engine, by: str, shape: tuple[int, ...], offset: float) -> None:
    actual = Case(engine, shape, by, offset)
    exact = Case(Float64Engine(), shape, by, offset)
    for case in (actual, exact):
        case.forward()
        case.backward()
    # With a large offset, the float32 input already has a rounding error of 1e-7 * offset.
    tolerance = 2e-6 * (1 + offset)
    running = ["running_update"] if by == "channels" else []
    for name in ["out", "grad_x", "grad_gain", "grad_bias", *running]:
        expected = as_numpy(getattr(exact, name))
        scale = max(1.0, float(np.abs(expected).max()))
        got = get(engine, getattr(actual, name))
        if shape[0] * np.prod(shape[2:]) > 1 or name != "grad_x":
            np.testing.assert_allclose(
                got, expected, atol=tolerance * scale, rtol=1e-5, err_msg=name
            )


@pytest.mark.parametrize(
    ("by", "shape"), [("rows", (3, 5)), ("channels", (6, 3)), ("channels", (3, 2, 2, 3))], ids=str
)
def test_gradients_match_finite_differences(by: str, shape: tuple[int, ...]) -> None:
    case = Case(Float64Engine(), shape, by, 1.0)

    def objective() -> float:
        case.forward()
        return float((as_numpy(case.out) * as_numpy(case.grad_output)).sum())

    case.forward()
    case.backward()
    for given, actual in (("x", "grad_x"), ("gain", "grad_gain"), ("bias", "grad_bias")):
        assert_gradient(objective, as_numpy(getattr(case, given)), as_numpy(getattr(case, actual)))


@pytest.mark.parametrize("shape", [(40, 19), (6, 5, 4, 3)], ids=str)
def test_batch_norm_standardizes_and_updates_running_stats(
    engine: Engine, shape: tuple[int, ...]
) -> None:
    x = normal(5, *shape) * 3 + 7
    channels = shape[1]
    others = (0, *range(2, len(shape)))
    ones = np.ones(channels, np.float32)
    zeros = np.zeros(channels, np.float32)
    gain = put(engine, ones)
    bias = put(engine, zeros)
    before = np.stack((zeros, 2 * ones))
    before[1, 0] = 1  # the first channel still has its initial statistics
    array = put(engine, x)
    running = put(engine, before)
    change = engine.empty((2, channels))
    moments = engine.empty((2, channels))
    out = engine.empty(shape)
    sums = batch_sums(engine, shape)
    batch_norm(engine, array, gain, bias, out, moments, sums)
    y = get(engine, out).astype(float)
    np.testing.assert_allclose(y.mean(axis=others), 0, atol=1e-5)
    np.testing.assert_allclose(y.var(axis=others), 1, atol=1e-4)
    running_stats_update(engine, running, moments, change, shape, momentum=0.25)
    np.testing.assert_array_equal(get(engine, running), before)
    # Shards subtract the pushed update divided by the batch size.
    after = before - get(engine, change) / shape[0]
    mean = x.mean(axis=others)
    variance = x.var(axis=others, ddof=1)
    expected = np.stack((0.25 * mean, 1.5 + 0.25 * variance))
    expected[:, 0] = mean[0], variance[0]
    np.testing.assert_allclose(after, expected, rtol=1e-5)
    batch_norm_inference(engine, array, gain, bias, put(engine, after), out, moments)
    by_channel = (1, channels, *(1,) * (len(shape) - 2))
    mean, variance = (part.reshape(by_channel) for part in expected)
    exact = (x - mean) / np.sqrt(variance + 1e-5)
    np.testing.assert_allclose(get(engine, out), exact, rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize(("by", "shape"), [("rows", (3, 18)), ("channels", (3, 18))], ids=str)
def test_nan_affects_only_its_row_or_channel(
    engine: Engine, by: str, shape: tuple[int, ...]
) -> None:
    case = Case(engine, shape, by, 0.0)
    x = normal(1, *shape)
    x[1, 17] = np.nan
    engine.upload(case.x, x)
    engine.wait()
    case.forward()
    is_nan = np.isnan(get(engine, case.out))
    assert (is_nan[1] if by == "rows" else is_nan[:, 17]).all()
    assert is_nan.sum() == (18 if by == "rows" else 3)


def test_grad_input_may_alias_grad_output(engine: Engine) -> None:
    for by, shape in (("rows", (5, 17)), ("channels", (5, 17)), ("channels", (3, 2, 4, 4))):
        case = Case(engine, shape, by, 0.0)
        case.forward()
        case.backward()
        expected = get(engine, case.grad_x)
        case.grad_x = case.grad_output
        case.backward()
        np.testing.assert_array_equal(get(engine, case.grad_output), expected)


def test_constant_input_does_not_divide_by_zero(engine: Engine) -> None:
    x = put(engine, np.full((4, 6), 3, np.float32))
    gain = put(engine, np.ones(6, np.float32))
    bias = put(engine, np.full(6, 2, np.float32))
    out = engine.empty((4, 6))
    layer_norm(engine, x, gain, bias, out, engine.empty((2, 4)))
    assert (get(engine, out) == 2).all()
    for variance in (0, -0.5):
        running = put(engine, np.full((2, 6), variance, np.float32))
        batch_norm_inference(engine, x, gain, bias, running, out, engine.empty((2, 6)))
        assert np.isfinite(get(engine, out)).all()


def test_invalid_shapes_are_rejected(engine: Engine) -> None:
    def make(*shape: int) -> Array:
        return engine.empty(shape)

    cases: list[tuple[str, Callable[..., None], tuple[Array, ...]]] = [
        (r"expected shape \[4\]", layer_norm, (make(3, 4), make(3), make(4), make(3, 4), make(2, 3))),
        (r"expected shape \[2, 3\]", layer_norm,
         (make(3, 4), make(4), make(4), make(3, 4), make(2, 4))),
        ("expected a non-empty matrix", layer_norm,
         (make(3, 4, 1, 1), make(4), make(4), make(3, 4), make(2, 3))),
        (r"expected shape \[B,C\] or \[B,C,H,W\]", batch_norm_inference,
         (make(3, 4, 5), make(4), make(4), make(2, 4), make(3, 4, 5), make(2, 4))),
        ("batch_norm's workspace", batch_norm,
         (make(3, 4, 2, 2), make(4), make(4), make(3, 4, 2, 2), make(2, 4), make(2, 2, 4))),
        (r"expected shape \[4\]", batch_norm_gradient,
         (make(3, 4), make(3, 4), make(4), make(2, 4), make(2, 3, 4), make(3, 4), make(3), make(4))),
        (r"expected shape \[2, 4\]", partial(running_stats_update, shape=(3, 4)),
         (make(2, 3), make(2, 4), make(2, 4))),
        ("expected float32, got int32", layer_norm_gradient,
         (engine.empty((3, 4), np.int32), make(3, 4), make(4), make(2, 3), make(3, 4), make(4),
          make(4))),
    ]  # fmt: skip
    for match, function, arrays in cases:
        with pytest.raises(KernelError, match=match):
            function(engine, *arrays)
