"""Random operations: reproducibility per row, agreement with the references, and distributions."""

import math
from collections.abc import Callable
from functools import partial

import numpy as np
import pytest

from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.engine.philox import philox4x32
from paramserver_kernels.errors import KernelError
from paramserver_kernels.ops import random
from paramserver_kernels.reference.float64 import Float64Engine
from tests.device.arrays import get, normal, put

SEED = 0xFEDCBA9876543210
SHAPES = [(1, 1), (3, 5), (7, 64), (2, 3, 37), (5, 1, 131)]

Draw = Callable[..., None]
EXACT: dict[str, Draw] = {
    "dropout": partial(random.dropout, rate=0.3),
    "dropout at rate 0": partial(random.dropout, rate=0.0),
    "masking noise": partial(random.masking_noise, rate=0.3),
    "bernoulli": random.bernoulli,
}
ROUNDED: dict[str, Draw] = {
    "gaussian": random.gaussian,
    "noisy relu": random.noisy_relu,
    "truncated exponential": random.truncated_exponential,
}
DRAWS = EXACT | ROUNDED | {"class": random.sample_class}


def draw_on(
    engine: Engine,
    draw: Draw,
    x: np.ndarray,
    *,
    seed: int = SEED,
    epoch: int = 2,
    position: int = 5,
    stream_id: int = 17,
) -> np.ndarray:
    out = engine.empty(x.shape)
    at = put(engine, random.rng_state(seed, epoch, position))
    draw(engine, put(engine, x), out, at, stream_id=stream_id)
    return get(engine, out)


def probabilities(*shape: int) -> np.ndarray:
    return np.random.default_rng(3).random(shape, np.float32)


@pytest.mark.parametrize("shape", SHAPES, ids=str)
def test_counter_is_column_row_epoch_and_stream_id(engine: Engine, shape: tuple[int, ...]) -> None:
    half = np.full(shape, 0.5, np.float32)
    columns = half.size // shape[0]
    position = 2**32 - 2
    epoch = 9
    stream_id = 2**32 - 1
    actual = draw_on(
        engine, random.bernoulli, half, epoch=epoch, position=position, stream_id=stream_id
    )
    for row, numbers in enumerate(actual.reshape(shape[0], columns)):
        counters = [
            (b, (position + row) % 2**32, epoch, stream_id) for b in range(-(-columns // 4))
        ]
        words = philox4x32(np.array(counters, np.uint32), (SEED & 0xFFFFFFFF, SEED >> 32))
        np.testing.assert_array_equal(numbers, words.reshape(-1)[:columns] < 2**31)


@pytest.mark.parametrize("shape", SHAPES, ids=str)
@pytest.mark.parametrize("name", EXACT)
def test_masks_are_identical_on_every_device(
    engine: Engine, name: str, shape: tuple[int, ...]
) -> None:
    x = probabilities(*shape)
    u = random.uniforms(random.rng_state(SEED, 2, 5), shape[0], x.size // shape[0], 17).reshape(
        shape
    )
    dropped = u < np.float32(0.3)
    expected = {
        "dropout": np.where(dropped, 0, x * np.float32(1 / 0.7)),
        "dropout at rate 0": x,
        "masking noise": np.where(dropped, 0, x),
        "bernoulli": u < x,
    }
    np.testing.assert_array_equal(draw_on(engine, EXACT[name], x), expected[name])


@pytest.mark.parametrize("shape", SHAPES, ids=str)
@pytest.mark.parametrize("spread", [1e-4, 1.0, 100.0])
@pytest.mark.parametrize("name", ROUNDED)
def test_continuous_samples_match_float64(
    engine: Engine, name: str, spread: float, shape: tuple[int, ...]
) -> None:
    x = normal(1, *shape) * np.float32(spread)
    actual, exact = (draw_on(on, ROUNDED[name], x) for on in (engine, Float64Engine()))
    np.testing.assert_allclose(actual, exact, rtol=1e-5, atol=2e-6)


@pytest.mark.parametrize("name", DRAWS)
def test_samples_are_independent_of_batching(engine: Engine, name: str) -> None:
    x = probabilities(40, 70)
    whole = draw_on(engine, DRAWS[name], x, position=100)
    for start, end in ((0, 7), (7, 8), (8, 40)):
        part = draw_on(engine, DRAWS[name], x[start:end], position=100 + start)
        np.testing.assert_array_equal(part, whole[start:end])


def test_replay_follows_rng_state_and_streams_are_independent(engine: Engine) -> None:
    half = put(engine, np.full((60, 70), 0.5, np.float32))
    at = put(engine, random.rng_state(1, 0, 0))
    out = engine.empty((2, 60, 70))
    with engine.recording() as step:
        random.bernoulli(engine, half, out.view(0, (60, 70)), at, stream_id=16)
        random.bernoulli(engine, half, out.view(4200, (60, 70)), at, stream_id=17)
    seen = []
    for given in ((1, 0, 0), (1, 0, 60), (1, 1, 0), (2, 0, 0), (1 + 2**32, 0, 0), (1, 0, 0)):
        engine.upload(at, random.rng_state(*given))
        engine.wait()
        step()
        seen.append(get(engine, out))
    np.testing.assert_array_equal(seen[0], seen.pop())
    masks = np.concatenate(seen)
    for i, one in enumerate(masks):
        for other in masks[:i]:
            assert (one == other).mean() == pytest.approx(0.5, abs=0.05)


def test_dropout_preserves_mean_and_reuses_mask(engine: Engine) -> None:
    ones = np.ones((100, 300), np.float32)
    actual = draw_on(engine, partial(random.dropout, rate=0.3), ones)
    assert actual.mean() == pytest.approx(1, abs=0.01)
    assert (actual == 0).mean() == pytest.approx(0.3, abs=0.01)
    np.testing.assert_array_equal(
        draw_on(engine, partial(random.dropout, rate=0.3), 2 * ones), 2 * actual
    )


def test_bernoulli_with_probability_0_or_1(engine: Engine) -> None:
    certain = np.repeat(np.array([[0], [1]], np.float32), 30_000, axis=1)
    np.testing.assert_array_equal(draw_on(engine, random.bernoulli, certain), certain)


def test_gaussian_has_normal_moments(engine: Engine) -> None:
    actual = draw_on(engine, random.gaussian, np.zeros((250, 400), np.float32)).astype(float)
    for power, moment in enumerate((0, 1, 0, 3), 1):
        assert (actual**power).mean() == pytest.approx(moment, abs=0.05)
    u = random.uniforms(random.rng_state(SEED, 2, 5), 250, 400, 17)
    below = np.array([math.erfc(-z / math.sqrt(2)) / 2 for z in actual[0]])
    np.testing.assert_allclose(below, u[0], rtol=3e-6)


def test_inverse_normal_cdf_tails() -> None:
    for u in (2.0**-24, 1e-5, 0.0033, 0.0034, 0.5 - 2.0**-24):
        z = float(random._quantiles(np.array(u)))
        assert math.erfc(-z / math.sqrt(2)) / 2 == pytest.approx(u, rel=5e-6)
        assert float(random._quantiles(np.array(1 - u))) == pytest.approx(-z)


def test_noisy_relu_has_sigmoid_variance(engine: Engine) -> None:
    actual = draw_on(engine, random.noisy_relu, np.full((100, 300), 20, np.float32))
    assert actual.mean() == pytest.approx(20, abs=0.02)
    assert actual.var() == pytest.approx(1, abs=0.03)
    off = draw_on(engine, random.noisy_relu, np.full((100, 300), -1, np.float32))
    assert off.min() == 0
    std = math.sqrt(1 / (1 + math.e))
    share = math.erfc(1 / std / math.sqrt(2)) / 2
    assert (off > 0).mean() == pytest.approx(share, abs=0.005)


@pytest.mark.parametrize("x", [0, 1e-30, 1e-5, 1e-3, 0.01, 0.4999, 0.5, 3, 30, 1e4, 1e30])
@pytest.mark.parametrize("sign", [1, -1])
def test_truncated_exponential_distribution(engine: Engine, x: float, sign: int) -> None:
    a = np.full((50, 200), sign * x, np.float32)
    actual = draw_on(engine, random.truncated_exponential, a).astype(float)
    assert actual.min() >= 0
    assert actual.max() <= 1
    mean = engine.empty(a.shape)
    random.truncated_exponential_mean(engine, put(engine, a), mean)
    exact = 0.5 + x / 12 if x < 1e-2 else -1 / math.expm1(-x) - 1 / x
    exact = exact if sign > 0 else 1 - exact
    np.testing.assert_allclose(get(engine, mean), exact, rtol=1e-5, atol=3e-7)
    assert actual.mean() == pytest.approx(exact, abs=0.01)
    if 1e-5 <= x <= 30:  # The CDF of a sample equals the uniform it was drawn from.
        u = random.uniforms(random.rng_state(SEED, 2, 5), 50, 200, 17)
        np.testing.assert_allclose(np.expm1(sign * x * actual) / math.expm1(sign * x), u, atol=5e-6)


def test_sample_class_follows_probabilities(engine: Engine) -> None:
    p = np.tile(np.array([0, 0.1, 0, 0.6, 0.3, 0], np.float32), (20_000, 1))
    for scale in (1, 5):
        actual = draw_on(engine, random.sample_class, p * np.float32(scale))
        assert (actual.sum(axis=1) == 1).all()
        np.testing.assert_allclose(actual.mean(axis=0), p[0], atol=0.015)
        assert (actual.mean(axis=0) > 0).tolist() == (p[0] > 0).tolist()


@pytest.mark.parametrize("name", DRAWS)
def test_nan_propagates_and_out_may_alias_input(engine: Engine, name: str) -> None:
    x = probabilities(9, 37)
    x[4, 20] = np.nan
    expected = draw_on(engine, DRAWS[name], x)
    is_nan = np.isnan(expected)
    assert is_nan[4, 20]
    assert is_nan.sum() == (37 if name == "class" else 1)
    array = put(engine, x)
    at = put(engine, random.rng_state(SEED, 2, 5))
    DRAWS[name](engine, array, array, at, stream_id=17)
    np.testing.assert_array_equal(get(engine, array), expected)


def test_invalid_arguments_are_rejected(engine: Engine) -> None:
    x = engine.empty((2, 4))
    at = put(engine, random.rng_state(1, 2, 3))
    for rate in (-0.1, 1.0, float("nan")):
        for draw in (random.dropout, random.masking_noise):
            with pytest.raises(KernelError, match=r"rate must be in \[0, 1\)"):
                draw(engine, x, x, at, rate=rate, stream_id=0)
    with pytest.raises(KernelError, match="size mismatch, 8 vs 7"):
        random.bernoulli(engine, x, engine.empty((7,)), at, stream_id=0)
    with pytest.raises(KernelError, match=r"expected shape \[4\]"):
        random.bernoulli(engine, x, x, engine.empty((6,), np.int32), stream_id=0)
    with pytest.raises(KernelError, match="expected int32"):
        random.bernoulli(engine, x, x, engine.empty((4,)), stream_id=0)
    with pytest.raises(KernelError, match="uint32, got -1"):
        random.bernoulli(engine, x, x, at, stream_id=-1)
    with pytest.raises(KernelError, match="expected a matrix"):
        random.sample_class(engine, engine.empty((8,)), x, at, stream_id=0)
