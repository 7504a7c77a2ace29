"""First weights: drawn from the seed alone, equal on every machine."""

from __future__ import annotations

import math

import numpy as np
import numpy.typing as npt

from nodes.data.sampling import WEIGHTS, words
from nodes.models.config import Init
from nodes.models.layers import Weight
from paramserver.base.arrays import Doubles, Floats

_SPREAD = {"glorot": 6.0, "he": 6.0, "lecun": 3.0}
"""A uniform scheme's square of the bound, times the fans."""


def draw(weight: Weight, init: Init, scale: float | None, seed: int, index: int) -> Floats:
    """Return the first values of a weight: float32 of its shape.

    Glorot takes the sum of a weight's fans, He and LeCun the inputs of an output. ``scale`` is the
    bound of "uniform" and the deviation of "normal". ``index`` tells the weights of a model apart.
    """
    if weight.fans is None or init == "zero":
        fill = np.asarray(weight.fill, np.float32)
        filled = fill.reshape(fill.shape + (1,) * (len(weight.shape) - fill.ndim))
        return np.broadcast_to(filled, weight.shape).astype(np.float32)
    name = init.removesuffix("_normal")
    if name in _SPREAD:
        fan_in, fan_out = weight.fans
        square = _SPREAD[name] / (fan_in + fan_out if name == "glorot" else fan_in)
    else:
        assert scale is not None, "the recipe's keys see to it"
        square = scale * scale * (3 if init == "normal" else 1)
    if "normal" in init:
        drawn = math.sqrt(square / 3) * _normal(seed, index, weight.size)
    else:
        drawn = math.sqrt(square) * _uniform(words(seed, WEIGHTS, index, weight.size))
    return drawn.astype(np.float32).reshape(weight.shape)


def _uniform(bits: npt.NDArray[np.uint32]) -> Doubles:
    """Return numbers in -1..1, symmetric around 0: 24 bits and a half."""
    found: Doubles = ((bits >> np.uint32(8)).astype(np.float64) + 0.5) * 2.0**-23 - 1.0
    return found


def _normal(seed: int, index: int, count: int) -> Doubles:
    """Return standard normals, from uniforms in pairs (Box and Muller 1958)."""
    shares = (_uniform(words(seed, WEIGHTS, index, count + count % 2)) + 1) / 2
    radius, angle = np.sqrt(-2 * np.log(shares[::2])), 2 * np.pi * shares[1::2]
    return np.stack((radius * np.cos(angle), radius * np.sin(angle)), axis=1).reshape(-1)[:count]
