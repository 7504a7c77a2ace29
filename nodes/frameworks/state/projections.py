"""Tells from a few numbers whether two workers have created a frozen tensor alike, up to rounding.

Quantizing one model on two kinds of device gives scales that differ in their last bits, and so a few
other codes. A random projection nearly preserves the distance between two tensors (Johnson and
Lindenstrauss 1984), so it tells that from another model without transferring either.
"""

from __future__ import annotations

import functools
import json
import math
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import numpy as np

from nodes.frameworks.state.framework import Framework
from paramserver.base import Floats

TOLERANCES = {"float32": 1e-5, "int8": 3e-3, "uint8": 3e-3}
"""The distance that rounding explains, relative to a tensor's norm. Other types must be identical."""
DIMENSIONS = 4
ROW_SIZE = 1024
MAX_JSON_BYTES = 1024


class Projection(NamedTuple):
    """The ``values`` of a tensor's projection, and the distance ``limit`` that rounding explains.

    ``form`` describes what must be identical, such as the shape.
    """

    form: str
    values: Sequence[float]
    limit: float

    def is_close(self, other: Projection) -> bool:
        """Return True if rounding explains the difference between the two tensors."""
        return self.form == other.form and math.dist(self.values, other.values) <= self.limit


def project(tensor: Any, framework: Framework) -> Projection | None:
    """Return a tensor's projection, or None if its type has no tolerance."""
    layout = framework.layout(tensor)
    if layout.dtype not in TOLERANCES:
        return None
    if layout.dtype == "uint8" and layout.size <= MAX_JSON_BYTES:
        # bitsandbytes stores its settings as JSON in a tensor, with a mean of the scales among them.
        floats: list[str] = []
        try:
            rest = json.loads(framework.to_bytes(tensor).tobytes(), parse_float=floats.append)
        except (ValueError, RecursionError):
            pass
        else:
            return _project(repr(rest), [np.array(floats, np.float32)], TOLERANCES["float32"])
    pieces = map(framework.to_numpy, framework.split(tensor))
    return _project(f"{layout.dtype} {layout.shape}", pieces, TOLERANCES[layout.dtype])


@np.errstate(all="ignore")
def _project(form: str, pieces: Iterable[Any], tolerance: float) -> Projection:
    values = np.zeros(DIMENSIONS)
    squares = 0.0
    bits = np.random.PCG64(1)
    for piece in pieces:
        rows = np.zeros((-(-piece.size // ROW_SIZE), ROW_SIZE), np.float32)
        rows.reshape(-1)[: piece.size] = piece.reshape(-1)
        values += (rows @ _column_weights() * _weights(bits, len(rows))).sum(0, np.float64)
        squares += float(np.vdot(rows, rows))
    limit = tolerance * math.sqrt(DIMENSIONS * squares)
    return Projection(form, values.tolist(), limit if math.isfinite(limit) else math.nan)


@functools.cache
def _column_weights() -> Floats:
    return _weights(np.random.PCG64(0), ROW_SIZE)


def _weights(bits: np.random.PCG64, count: int) -> Floats:
    """Return [count, DIMENSIONS] numbers of mean 0 and variance 1, alike in all versions of NumPy."""
    uniform = bits.random_raw((count, DIMENSIONS)) / 2.0**64
    return ((uniform - 0.5) * math.sqrt(12)).astype(np.float32)
