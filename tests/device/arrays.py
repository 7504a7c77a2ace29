"""Create test arrays and copy them to and from an engine."""

import math

import numpy as np

from paramserver_kernels.engine.arrays import Array
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.reference.engine import HostArray


def put(engine: Engine, host: np.ndarray) -> Array:
    array = engine.empty(host.shape, host.dtype.type)
    engine.upload(array, np.ascontiguousarray(host))
    engine.wait()
    return array


def get(engine: Engine, array: Array) -> np.ndarray:
    host = np.empty(array.shape, array.dtype)
    engine.download(array, host)
    engine.wait()
    return host


def batch_sums(engine: Engine, shape: tuple[int, ...]) -> Array:
    """Allocate the batch normalization workspace for an input of `shape`."""
    return engine.empty((2, *shape[:2]) if math.prod(shape[2:]) > 1 else (0,))


def normal(seed: int, *shape: int) -> np.ndarray:
    return np.random.default_rng(seed).standard_normal(shape, dtype=np.float32)


def as_numpy(array: Array) -> np.ndarray:
    """Return the NumPy array behind a NumPy engine's `Array`, without copying it."""
    assert isinstance(array, HostArray)
    return array.data
