"""Random numbers of a step: by row and purpose alone, equal to their references, of the right kind."""

import math
from collections.abc import Callable
from functools import partial

import numpy as np
import pytest

from paramserver_kernels.engine.philox import philox4x32
from paramserver_kernels.errors import KernelError
from paramserver_kernels.factory import Engine
from paramserver_kernels.ops import random
from paramserver_kernels.reference.float64 import Float64Engine
from tests.device.exchange import get, normal, put

SEED = 0xFEDCBA9876543210
SHAPES = [(1, 1), (3, 5), (7, 64), (2, 3, 37), (5, 1, 131)]

Draw = Callable[..., None]
EXACT: dict[str, Draw] = {
    "dropout": partial(random.dropout, rate=0.3),
    "dropout of nothing": partial(random.dropout, rate=0.0),
    "masking noise": partial(random.masking_noise, rate=0.3),
    "sample": random.bernoulli,
}
ROUNDED: dict[str, Draw] = {
    "gaussian": partial(random.gaussian, std=0.5),
    "rectified": random.noisy_relu,
    "truncated exponential": random.truncated_exponential,
}
DRAWS = EXACT | ROUNDED | {"class": random.sample_class}


def drawn(
    engine: Engine,
    draw: Draw,
    x: np.ndarray,
    *,
    seed: int = SEED,
    epoch: int = 2,
    position: int = 5,
    stream_id: int = 17,
) -> np.ndarray:
    out, at = engine.empty(x.shape), put(engine, random.rng_state(seed, epoch, position))
    draw(engine, put(engine, x), out, at, stream_id=stream_id)
    return get(engine, out)


def probabilities(*shape: int) -> np.ndarray:
    return np.random.default_rng(3).random(shape, np.float32)


@pytest.mark.parametrize("shape", SHAPES, ids=str)
def test_a_number_is_the_word_of_its_row_column_epoch_and_purpose(
    engine: Engine, shape: tuple[int, ...]
) -> None:
    half = np.full(shape, 0.5, np.float32)
    columns = half.size // shape[0]
    position, epoch, stream_id = 2**32 - 2, 9, 2**32 - 1
    found = drawn(
        engine, random.bernoulli, half, epoch=epoch, position=position, stream_id=stream_id
    )
    for row, numbers in enumerate(found.reshape(shape[0], columns)):
        counters = [
            (b, (position + row) % 2**32, epoch, stream_id) for b in range(-(-columns // 4))
        ]
        words = philox4x32(np.array(counters, np.uint32), (SEED & 0xFFFFFFFF, SEED >> 32))
        np.testing.assert_array_equal(numbers, words.reshape(-1)[:columns] < 2**31)


@pytest.mark.parametrize("shape", SHAPES, ids=str)
@pytest.mark.parametrize("name", EXACT)
def test_what_is_chosen_is_equal_on_every_device(
    engine: Engine, name: str, shape: tuple[int, ...]
) -> None:
    x = probabilities(*shape)
    u = random.uniforms(random.rng_state(SEED, 2, 5), shape[0], x.size // shape[0], 17).reshape(
        shape
    )
    dropped = u < np.float32(0.3)
    wanted = {
        "dropout": np.where(dropped, 0, x * np.float32(1 / 0.7)),
        "dropout of nothing": x,
        "masking noise": np.where(dropped, 0, x),
        "sample": u < x,
    }
    np.testing.assert_array_equal(drawn(engine, EXACT[name], x), wanted[name])


@pytest.mark.parametrize("shape", SHAPES, ids=str)
@pytest.mark.parametrize("spread", [1e-4, 1.0, 100.0])
@pytest.mark.parametrize("name", ROUNDED)
def test_what_is_computed_is_what_float64_computes(
    engine: Engine, name: str, spread: float, shape: tuple[int, ...]
) -> None:
    x = normal(1, *shape) * np.float32(spread)
    found, exact = (drawn(on, ROUNDED[name], x) for on in (engine, Float64Engine()))
    np.testing.assert_allclose(found, exact, rtol=1e-5, atol=2e-6)


@pytest.mark.parametrize("name", DRAWS)
def test_a_row_has_its_numbers_in_any_minibatch(engine: Engine, name: str) -> None:
    x = probabilities(40, 70)
    whole = drawn(engine, DRAWS[name], x, position=100)
    for start, end in ((0, 7), (7, 8), (8, 40)):
        part = drawn(engine, DRAWS[name], x[start:end], position=100 + start)
        np.testing.assert_array_equal(part, whole[start:end])


def test_a_replay_has_the_numbers_of_its_stream_and_uses_differ(engine: Engine) -> None:
    half, at = (
        put(engine, np.full((60, 70), 0.5, np.float32)),
        put(engine, random.rng_state(1, 0, 0)),
    )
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


def test_the_gradient_of_dropout_drops_the_same_and_the_mean_stays(engine: Engine) -> None:
    ones = np.ones((100, 300), np.float32)
    found = drawn(engine, partial(random.dropout, rate=0.3), ones)
    assert found.mean() == pytest.approx(1, abs=0.01)
    assert (found == 0).mean() == pytest.approx(0.3, abs=0.01)
    np.testing.assert_array_equal(
        drawn(engine, partial(random.dropout, rate=0.3), 2 * ones), 2 * found
    )


def test_a_probability_of_0_or_1_is_certain(engine: Engine) -> None:
    certain = np.repeat(np.array([[0], [1]], np.float32), 30_000, axis=1)
    np.testing.assert_array_equal(drawn(engine, random.bernoulli, certain), certain)


def test_normals_are_normal(engine: Engine) -> None:
    found = drawn(engine, random.gaussian, np.zeros((250, 400), np.float32)).astype(float)
    for power, moment in enumerate((0, 1, 0, 3), 1):
        assert (found**power).mean() == pytest.approx(moment, abs=0.05)
    u = random.uniforms(random.rng_state(SEED, 2, 5), 250, 400, 17)
    below = np.array([math.erfc(-z / math.sqrt(2)) / 2 for z in found[0]])
    np.testing.assert_allclose(below, u[0], rtol=3e-6)


def test_the_ends_of_the_normal_distribution_are_right() -> None:
    for u in (2.0**-24, 1e-5, 0.0033, 0.0034, 0.5 - 2.0**-24):
        z = float(random._quantiles(np.array(u)))
        assert math.erfc(-z / math.sqrt(2)) / 2 == pytest.approx(u, rel=5e-6)
        assert float(random._quantiles(np.array(1 - u))) == pytest.approx(-z)


def test_rectified_units_have_the_variance_of_the_sigmoid(engine: Engine) -> None:
    found = drawn(engine, random.noisy_relu, np.full((100, 300), 20, np.float32))
    assert found.mean() == pytest.approx(20, abs=0.02)
    assert found.var() == pytest.approx(1, abs=0.03)
    off = drawn(engine, random.noisy_relu, np.full((100, 300), -1, np.float32))
    assert off.min() == 0
    std = math.sqrt(1 / (1 + math.e))
    share = math.erfc(1 / std / math.sqrt(2)) / 2
    assert (off > 0).mean() == pytest.approx(share, abs=0.005)


@pytest.mark.parametrize("x", [0, 1e-30, 1e-5, 1e-3, 0.01, 0.4999, 0.5, 3, 30, 1e4, 1e30])
@pytest.mark.parametrize("sign", [1, -1])
def test_truncated_exponential_units_lie_in_0_to_1_by_their_density(
    engine: Engine, x: float, sign: int
) -> None:
    a = np.full((50, 200), sign * x, np.float32)
    found = drawn(engine, random.truncated_exponential, a).astype(float)
    assert found.min() >= 0
    assert found.max() <= 1
    mean = engine.empty(a.shape)
    random.truncated_exponential_mean(engine, put(engine, a), mean)
    exact = 0.5 + x / 12 if x < 1e-2 else -1 / math.expm1(-x) - 1 / x
    exact = exact if sign > 0 else 1 - exact
    np.testing.assert_allclose(get(engine, mean), exact, rtol=1e-5, atol=3e-7)
    assert found.mean() == pytest.approx(exact, abs=0.01)
    if 1e-5 <= x <= 30:  # The distribution at a unit is the uniform that it was made of.
        u = random.uniforms(random.rng_state(SEED, 2, 5), 50, 200, 17)
        np.testing.assert_allclose(np.expm1(sign * x * found) / math.expm1(sign * x), u, atol=5e-6)


def test_one_class_of_each_row_is_sampled_by_its_probability(engine: Engine) -> None:
    p = np.tile(np.array([0, 0.1, 0, 0.6, 0.3, 0], np.float32), (20_000, 1))
    for scale in (1, 5):
        found = drawn(engine, random.sample_class, p * np.float32(scale))
        assert (found.sum(axis=1) == 1).all()
        np.testing.assert_allclose(found.mean(axis=0), p[0], atol=0.015)
        assert (found.mean(axis=0) > 0).tolist() == (p[0] > 0).tolist()


@pytest.mark.parametrize("name", DRAWS)
def test_a_nan_stays_and_results_may_lie_where_x_was(engine: Engine, name: str) -> None:
    x = probabilities(9, 37)
    x[4, 20] = np.nan
    wanted = drawn(engine, DRAWS[name], x)
    spoiled = np.isnan(wanted)
    assert spoiled[4, 20]
    assert spoiled.sum() == (37 if name == "class" else 1)
    array, at = put(engine, x), put(engine, random.rng_state(SEED, 2, 5))
    DRAWS[name](engine, array, array, at, stream_id=17)
    np.testing.assert_array_equal(get(engine, array), wanted)


def test_what_does_not_fit_is_refused(engine: Engine) -> None:
    x, at = engine.empty((2, 4)), put(engine, random.rng_state(1, 2, 3))
    for rate in (-0.1, 1.0, float("nan")):
        for draw in (random.dropout, random.masking_noise):
            with pytest.raises(KernelError, match="rate is 0 or more and below 1"):
                draw(engine, x, x, at, rate=rate, stream_id=0)
    with pytest.raises(KernelError, match="arrays of 8 and 7"):
        random.bernoulli(engine, x, engine.empty((7,)), at, stream_id=0)
    with pytest.raises(KernelError, match=r"expected shape \[4\]"):
        random.bernoulli(engine, x, x, engine.empty((6,), np.int32), stream_id=0)
    with pytest.raises(KernelError, match="takes int32"):
        random.bernoulli(engine, x, x, engine.empty((4,)), stream_id=0)
    with pytest.raises(KernelError, match="32 bits, not -1"):
        random.bernoulli(engine, x, x, at, stream_id=-1)
    with pytest.raises(KernelError, match="takes a matrix"):
        random.sample_class(engine, engine.empty((8,)), x, at, stream_id=0)
