"""Tells from a few numbers whether two workers have created a frozen tensor alike, up to rounding.

Quantizing one model on two kinds of device gives scales that differ in their last bits, and so a few
other codes. A few numbers of a tensor's `sketch` tell that from another model, without transferring
either.
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import numpy as np

from nodes.frameworks.state.framework import Framework
from nodes.frameworks.state.sketch import BUCKETS, sketch

TOLERANCES = {"float32": 1e-5, "int8": 3e-3, "uint8": 3e-3}
"""The distance that rounding explains, relative to a tensor's norm. Other types must be identical."""
DIMENSIONS = 4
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
        except ValueError, RecursionError:
            pass
        else:
            return _project(repr(rest), [np.array(floats, np.float32)], TOLERANCES["float32"])
    pieces = map(framework.to_numpy, framework.split(tensor))
    return _project(f"{layout.dtype} {layout.shape}", pieces, TOLERANCES[layout.dtype])


@np.errstate(all="ignore")
def _project(form: str, pieces: Iterable[Any], tolerance: float) -> Projection:
    total = np.zeros(BUCKETS)
    for seed, piece in enumerate(pieces):
        total += sketch(piece, seed)
    # The buckets have random signs, so adding them up in groups gives a shorter sketch.
    values = [float(total[start::DIMENSIONS].sum()) for start in range(DIMENSIONS)]
    limit = tolerance * math.hypot(*total)
    return Projection(form, values, limit if math.isfinite(limit) else math.nan)
