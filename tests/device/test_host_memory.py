"""Staging arrays for transfers between host and device."""

import numpy as np
import pytest

from paramserver_kernels.engine.arrays import Array
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.errors import DeviceError, KernelError
from paramserver_kernels.opencl.engine import OpenCLEngine
from paramserver_kernels.ops import vectors
from tests.device.arrays import get, normal


def test_put_and_fetch_round_trip(engine: Engine) -> None:
    source = engine.staging((5, 7))
    result = engine.staging((5, 7))
    x = normal(1, 5, 7)
    for offset in range(3):
        source.put(x + np.float32(offset))
        vectors.difference(engine, source.array, source.array, result.array)
        vectors.difference(engine, source.array, result.array, result.array, factor=2)
        result.fetch()
        engine.wait()
        np.testing.assert_array_equal(result.host, 2 * (x + np.float32(offset)))


def test_partial_put_preserves_other_rows(engine: Engine) -> None:
    shared = engine.staging((4, 3))
    shared.put(np.ones((4, 3), np.float32))
    engine.wait()
    shared.put(np.full((2, 3), 5, np.float32))
    np.testing.assert_array_equal(get(engine, shared.array)[:, 0], [5, 5, 1, 1])


@pytest.mark.heavy
def test_put_does_not_affect_earlier_operations(engine: Engine) -> None:
    shared = engine.staging((1 << 20,))
    zeros = engine.empty((1 << 20,))
    vectors.fill(engine, zeros, 0.0)
    engine.wait()
    first = normal(1, 1 << 20)
    second = normal(2, 1 << 20)
    outs = [engine.empty((1 << 20,)) for _ in range(2)]
    for values, out in zip((first, second), outs, strict=True):
        shared.put(values)
        vectors.difference(engine, shared.array, zeros, out)
    engine.wait()
    np.testing.assert_array_equal(get(engine, outs[0]), first)
    np.testing.assert_array_equal(get(engine, outs[1]), second)


def test_put_accepts_rows_of_equal_size(engine: Engine) -> None:
    shared = engine.staging((4, 6))
    shared.put(normal(1, 3, 2, 3))
    np.testing.assert_array_equal(get(engine, shared.array)[:3], normal(1, 3, 2, 3).reshape(3, 6))


@pytest.mark.heavy
def test_staging_memory_stays_alive_while_in_use(engine: Engine) -> None:
    size = 1 << 20
    first = (np.arange(size) % 1000).astype(np.float32)

    def enqueue() -> Array:
        shared = engine.staging((size,))
        out = engine.empty((size,))
        shared.put(first)
        vectors.fill(engine, out, 1.0)
        for _ in range(20):
            vectors.difference(engine, shared.array, out, out)
        return out

    out = enqueue()
    others = [np.full(size, np.nan, np.float32) for _ in range(4)]  # may reuse its memory
    engine.wait()
    np.testing.assert_array_equal(get(engine, out), np.ones(size, np.float32), f"{len(others)}")


def test_put_and_fetch_cannot_be_recorded(engine: Engine) -> None:
    shared = engine.staging((3,))
    with engine.recording():
        with pytest.raises(KernelError, match="cannot be recorded"):
            shared.put(np.zeros(3, np.float32))
        with pytest.raises(KernelError, match="cannot be recorded"):
            shared.fetch()


def test_invalid_put_is_rejected(engine: Engine) -> None:
    shared = engine.staging((4, 3), np.int32)
    for values in (
        np.zeros((4, 3), np.float32),
        np.zeros((5, 3), np.int32),
        np.zeros((4, 2), np.int32),
        np.zeros((3, 4), np.int32).T,
        np.int32(1).reshape(()),
    ):
        with pytest.raises(KernelError, match="cannot put"):
            shared.put(values)


def test_staging_counts_toward_memory_limit(opencl: OpenCLEngine) -> None:
    engine = OpenCLEngine(opencl.info, 4 << 20)
    allocated = engine.device.memory.allocated
    shared = engine.staging((1 << 18,))
    assert engine.device.memory.allocated == allocated + (1 << 20)
    with pytest.raises(DeviceError, match=r"device\.memory"):
        engine.staging((1 << 20,))
    with pytest.raises(DeviceError):
        engine.staging((1 << 62,))
    del shared
    assert engine.device.memory.allocated == allocated
    engine.close()
