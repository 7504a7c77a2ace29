"""The units of restricted Boltzmann machines: their means, and samples of them.

A unit is ``given`` its bias and the sum of its weights times the other side's units.
"""

from __future__ import annotations

from nodes.pretraining.config import UnitType
from paramserver_kernels.engine.interface import Array, Engine
from paramserver_kernels.ops import random
from paramserver_kernels.ops.activations import activate, softmax
from paramserver_kernels.ops.random import truncated_exponential_mean

ACTIVATIONS = {"binary": "sigmoid", "gaussian": "identity", "rectified": "relu"}


def mean(engine: Engine, units: UnitType, given: Array, out: Array) -> None:
    """Enqueue the means of units; ``out`` may be ``given``."""
    if units == "softmax":
        softmax(engine, given, out)
    elif units == "continuous":
        truncated_exponential_mean(engine, given, out)
    else:
        activate(engine, ACTIVATIONS[units], given, out)


def sample(
    engine: Engine, units: UnitType, given: Array, out: Array, stream: Array, purpose: int
) -> None:
    """Enqueue a sample of units; ``out`` may be ``given``.

    Gaussian ones have the variance 1, rectified ones that of Nair and Hinton (2010). Of softmax
    units one a row is 1.
    """
    if units == "gaussian":
        random.gaussian(engine, given, out, stream, stream_id=purpose)
    elif units == "rectified":
        random.noisy_relu(engine, given, out, stream, stream_id=purpose)
    elif units == "continuous":
        random.truncated_exponential(engine, given, out, stream, stream_id=purpose)
    else:
        mean(engine, units, given, out)
        draw = random.bernoulli if units == "binary" else random.sample_class
        draw(engine, out, out, stream, stream_id=purpose)
