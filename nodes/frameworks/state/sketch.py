"""The count sketch (Charikar et al. 2002), with which workers compare arrays without sending them.

Each element is added to one of a few buckets, with a random sign. A sketch is linear, so the sketches
of two gradients add up as the gradients do, and it keeps distances to within several percent. It is
computed on the host, so it is the same for all devices, and takes none of their memory.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import numpy.typing as npt

BUCKETS = 509
"""The length of a sketch. It is prime, so that the columns of a matrix spread over all buckets."""
Sketch = npt.NDArray[np.float64]


@np.errstate(all="ignore")
def sketch(array: npt.NDArray[Any], seed: int) -> Sketch:
    """Return the sketch of an array of real numbers, float64 [BUCKETS].

    If each of several arrays has its own ``seed``, their sketches add up to one of all their elements.
    """
    values = array.astype(np.float32, copy=False).reshape(-1)
    rows, rest = divmod(values.size, BUCKETS)
    bits = np.random.PCG64(seed).random_raw(BUCKETS + rows) % 2
    signs = np.where(bits, np.float32(1), np.float32(-1))
    sums = np.einsum("r,rb->b", signs[BUCKETS:], values[rest:].reshape(rows, BUCKETS))
    sums[:rest] += values[:rest]
    # Without the rotation, all small arrays would share the first buckets.
    return np.asarray(np.roll(sums * signs[:BUCKETS], 97 * seed % BUCKETS), np.float64)


@np.errstate(all="ignore")
def sketch_rows(ids: npt.NDArray[Any], rows: npt.NDArray[Any], seed: int) -> Sketch:
    """Return the sketch of a sparse table's gradient, given as ``ids`` [n] and ``rows`` [n, dim]."""
    hashes = ids.astype(np.uint64) * np.uint64(0x9E3779B97F4A7C15) >> np.uint64(32)
    signed = np.where(hashes.reshape(-1, 1) >> np.uint64(31), rows, -rows)
    folded = np.zeros((BUCKETS, rows.shape[1]), np.float32)
    np.add.at(folded, hashes % np.uint64(BUCKETS), signed)
    return sketch(folded, seed)
