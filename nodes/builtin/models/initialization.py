"""Weight initialization, which depends only on the seed and is identical on every host."""

from __future__ import annotations

import math

import numpy as np
import numpy.typing as npt

from nodes.builtin.models.config import Init
from nodes.builtin.models.layers.interface import Weight
from nodes.run import WEIGHTS_STREAM, random_words
from paramserver.base import Doubles, Floats

_BOUND_NUMERATOR = {"glorot": 6.0, "he": 6.0, "lecun": 3.0}
"""The numerator in each uniform initializer's bound, which is sqrt(numerator / fan)."""


def initialize(weight: Weight, init: Init, scale: float | None, seed: int, index: int) -> Floats:
    """Return a tensor's initial values.

    Glorot scales by fan_in + fan_out; He and LeCun scale by fan_in.

    Args:
        weight: The tensor to initialize.
        init: The initializer.
        scale: The bound of "uniform", or the standard deviation of "normal".
        seed: The run's seed.
        index: Selects the tensor's own random stream.

    Returns:
        A float32 array of `weight.shape`.
    """
    if weight.fans is None or init == "zero":
        fill = np.asarray(weight.fill, np.float32)
        filled = fill.reshape(fill.shape + (1,) * (len(weight.shape) - fill.ndim))
        return np.broadcast_to(filled, weight.shape).astype(np.float32)
    name = init.removesuffix("_normal")
    if name in _BOUND_NUMERATOR:
        fan_in, fan_out = weight.fans
        bound_squared = _BOUND_NUMERATOR[name] / (fan_in + fan_out if name == "glorot" else fan_in)
    else:
        assert scale is not None, "ModelConfig requires init_scale"
        bound_squared = scale * scale * (3 if init == "normal" else 1)
    if "normal" in init:
        values = math.sqrt(bound_squared / 3) * _normal(seed, index, weight.size)
    else:
        words = random_words(seed, WEIGHTS_STREAM, index, weight.size)
        values = math.sqrt(bound_squared) * _uniform(words)
    return values.astype(np.float32).reshape(weight.shape)


def _uniform(bits: npt.NDArray[np.uint32]) -> Doubles:
    """Map the top 24 bits of each random word to a uniform value in (-1, 1), symmetric about 0."""
    values: Doubles = ((bits >> np.uint32(8)).astype(np.float64) + 0.5) * 2.0**-23 - 1.0
    return values


def _normal(seed: int, index: int, count: int) -> Doubles:
    """Return `count` standard normal samples (Box and Muller 1958)."""
    uniforms = (_uniform(random_words(seed, WEIGHTS_STREAM, index, count + count % 2)) + 1) / 2
    radius = np.sqrt(-2 * np.log(uniforms[::2]))
    angle = 2 * np.pi * uniforms[1::2]
    return np.stack((radius * np.cos(angle), radius * np.sin(angle)), axis=1).reshape(-1)[:count]
