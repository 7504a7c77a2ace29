"""Feature preprocessing is identical in training and prediction."""

import numpy as np
import pytest

from nodes.builtin.data import Transform

PIXELS = np.arange(256, dtype=np.uint8).reshape(64, 4)


@pytest.mark.parametrize("kind", [np.uint8, np.int64, np.float32, np.float64])
def test_pixel_scaling_does_not_depend_on_dtype(kind: type[np.generic]) -> None:
    transform = Transform(scale=1 / 255)
    scaled = transform.apply(PIXELS.astype(kind))
    assert scaled.dtype == np.float32
    np.testing.assert_array_equal(scaled, transform.apply(PIXELS))
    np.testing.assert_array_equal(scaled, PIXELS.astype(np.float32) * np.float32(1 / 255))


def test_standardization_uses_float64(rng: np.random.Generator) -> None:
    x = rng.normal(size=(100, 3)) + np.array([0, 1e9, 5])
    x[:, 2] = 5
    transform = Transform.fit(x)
    scaled = transform.apply(x)
    assert scaled.dtype == np.float32
    np.testing.assert_allclose(scaled.std(axis=0), [1, 1, 0], atol=1e-5)
    np.testing.assert_array_equal(scaled, ((x - transform.mean) * transform.factor).astype("f4"))
    out = np.empty((7, 3), np.float32)
    assert transform.apply(x[:7], out) is out
    np.testing.assert_array_equal(out, scaled[:7])


def test_transform_equality(rng: np.random.Generator) -> None:
    x = rng.normal(size=(10, 3))
    assert Transform.fit(x) == Transform.fit(x.copy())
    assert Transform.fit(x) != Transform.fit(x * 2)
    assert Transform.fit(x) != Transform()
    assert Transform(scale=0.5) != Transform()
