"""The conditional means and samples of each type of RBM unit.

A unit's pre-activation is its bias plus the weighted sum of the opposite layer's units.
"""

from __future__ import annotations

from nodes.builtin.models.pretraining.config import UnitType
from paramserver_kernels.engine.arrays import Array
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.ops import random
from paramserver_kernels.ops.activations import activate, softmax
from paramserver_kernels.ops.random import truncated_exponential_mean

ACTIVATIONS = {"binary": "sigmoid", "gaussian": "identity", "rectified": "relu"}


def mean(engine: Engine, units: UnitType, preactivation: Array, out: Array) -> None:
    """Enqueue the units' conditional means. `out` may alias `preactivation`."""
    if units == "softmax":
        softmax(engine, preactivation, out)
    elif units == "continuous":
        truncated_exponential_mean(engine, preactivation, out)
    else:
        activate(engine, ACTIVATIONS[units], preactivation, out)


def sample(
    engine: Engine,
    units: UnitType,
    preactivation: Array,
    out: Array,
    rng_state: Array,
    stream_id: int,
) -> None:
    """Enqueue a sample of the units. `out` may alias `preactivation`.

    Gaussian units have variance 1, rectified units are noisy ReLUs (Nair and Hinton 2010), and
    softmax units are one-hot in each row.
    """
    if units == "gaussian":
        random.gaussian(engine, preactivation, out, rng_state, stream_id=stream_id)
    elif units == "rectified":
        random.noisy_relu(engine, preactivation, out, rng_state, stream_id=stream_id)
    elif units == "continuous":
        random.truncated_exponential(engine, preactivation, out, rng_state, stream_id=stream_id)
    else:
        mean(engine, units, preactivation, out)
        draw = random.bernoulli if units == "binary" else random.sample_class
        draw(engine, out, out, rng_state, stream_id=stream_id)
