"""The operations of restricted Boltzmann machines on every device."""

import itertools

import numpy as np
import pytest

from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.ops.boltzmann import binarize, pseudo_likelihood
from paramserver_kernels.ops.random import rng_state
from tests.device.arrays import get, normal, put


def test_binarize(engine: Engine) -> None:
    values = np.array([0, 1e-7, 0.5, 0.5000001, 1, 3, -2, np.nan, np.inf], np.float32)
    array = put(engine, values)
    binarize(engine, array, array)
    np.testing.assert_array_equal(get(engine, array), [0, 0, 0, 1, 1, 1, 0, np.nan, np.nan])


@pytest.mark.parametrize(("inputs", "units"), [(1, 1), (5, 3), (6, 40)])
def test_pseudo_likelihood_matches_exact_enumeration(
    engine: Engine, inputs: int, units: int
) -> None:
    weights = normal(1, inputs, units)
    bias = normal(2, inputs)
    own = normal(3, units)
    states = np.array(list(itertools.product((0, 1), repeat=inputs)), np.float32)
    free = -states @ bias - np.logaddexp(0, states @ weights + own).sum(axis=1)
    x = states[np.arange(64) % len(states)]
    out = engine.empty((64,))
    arrays = [put(engine, one) for one in (x, x @ weights + own, weights, bias)]
    expected = np.zeros(64)
    total = np.zeros(64)
    for epoch in range(inputs):
        pseudo_likelihood(engine, *arrays, put(engine, rng_state(1, epoch, 7)), out)
        total += get(engine, out) / inputs
        flipped = (7 + np.arange(64) + epoch) % inputs
        number = np.arange(64) % len(states)
        other = number ^ (1 << (inputs - 1 - flipped))
        expected += inputs * np.logaddexp(0, free[number] - free[other]) / inputs
    np.testing.assert_allclose(total, expected, rtol=2e-5, atol=1e-4)
