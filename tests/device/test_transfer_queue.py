"""Large copies take a queue of their own, in an order that OpenCL 1.2 guarantees on every driver."""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any

import numpy as np
import pyopencl as cl
import pytest

from paramserver_kernels.device import transfer_queue
from paramserver_kernels.engine.device_info import POCL
from paramserver_kernels.errors import DeviceError
from paramserver_kernels.opencl.engine import OpenCLEngine
from paramserver_kernels.ops import vectors
from tests.device.arrays import get, normal
from tests.harness.devices import as_gpu, without_inline_queue

CHUNK = 64
"""The number of float32 elements in a slot of the transfer queue."""
SLOTS = 4
"""The number of slots in the transfer queue."""


@pytest.fixture(scope="module")
def gpu(opencl: OpenCLEngine) -> Iterator[OpenCLEngine]:
    with pytest.MonkeyPatch.context() as patch, without_inline_queue():
        for name, value in {"MIN_BYTES": 32, "CHUNK_BYTES": 4 * CHUNK, "SLOTS": SLOTS}.items():
            patch.setattr(transfer_queue, name, value)
        with closing(OpenCLEngine(as_gpu(opencl.info))) as engine:
            array = engine.empty((CHUNK,))
            vectors.fill(
                engine, array, 0.0
            )  # compiling and opening the queue would block the tests
            get(engine, array)
            yield engine


@contextmanager
def stalled(engine: OpenCLEngine, status: int = 0) -> Iterator[None]:
    """Hold back what the block enqueues on the compute queue, and then release it with ``status``."""
    if engine.info.platform != POCL:
        pytest.skip(f"{engine.info.platform} may run commands when their queue is flushed")
    gate = cl.UserEvent(engine.device.context)
    barrier = cl.enqueue_barrier(engine.device.queue, wait_for=[gate])
    try:
        yield
    finally:
        gate.set_status(status)
    del barrier


@pytest.mark.parametrize("size", [7, 8, CHUNK, CHUNK + 1, SLOTS * CHUNK, 3 * SLOTS * CHUNK + 5])
def test_copies_and_kernels_take_effect_in_order(gpu: OpenCLEngine, size: int) -> None:
    array = gpu.empty((size + 5,))
    values = normal(1, 2, size)
    inner = array.view(3, (size,))
    results = np.empty((3, size), np.float32)
    vectors.fill(gpu, array, 9.0)
    gpu.upload(inner, values[0])
    gpu.download(inner, results[0])
    vectors.affine(gpu, inner, inner, scale=2.0)
    gpu.download(inner, results[1])
    gpu.upload(inner, values[1])
    gpu.download(inner, results[2])
    assert not gpu.device.idle
    gpu.wait()
    np.testing.assert_array_equal(results, [values[0], 2 * values[0], values[1]])
    np.testing.assert_array_equal(get(gpu, array), [9, 9, 9, *values[1], 9, 9])


def test_queues_share_buffers_only_through_flushed_events(
    gpu: OpenCLEngine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """PoCL submits commands without a flush and has one memory, so results cannot show these faults."""
    copy = cl.enqueue_copy
    flush = cl.CommandQueue.flush
    unflushed: list[Any] = []
    last_use: dict[Any, Any] = {}
    finished: list[Any] = []
    wait = cl.Event.wait

    def checked_copy(queue: Any, *ends: Any, wait_for: Any = (), **options: Any) -> Any:
        assert not any(event in unflushed for event in wait_for)
        event = copy(queue, *ends, wait_for=wait_for, **options)
        for end in ends:
            if isinstance(end, cl.Buffer):
                before = last_use.get(end)
                if before is not None and before.command_queue != queue:
                    assert before in wait_for or before in finished
                last_use[end] = event
            else:
                assert queue != gpu.device.queue
                assert not np.shares_memory(end, host)
        unflushed.append(event)
        return event

    def checked_flush(queue: Any) -> None:
        unflushed[:] = [event for event in unflushed if event.command_queue != queue]
        flush(queue)

    def checked_wait(event: Any) -> None:
        wait(event)
        finished.append(event)

    monkeypatch.setattr(cl, "enqueue_copy", checked_copy)
    monkeypatch.setattr(cl.CommandQueue, "flush", checked_flush)
    monkeypatch.setattr(cl.Event, "wait", checked_wait)
    array = gpu.empty((5 * CHUNK,))
    host = normal(1, 2, 5 * CHUNK)
    for _ in range(3):
        gpu.upload(array, host[0])
        gpu.download(array, host[1])
        assert not unflushed
        gpu.wait()
    assert len(last_use) == 1 + SLOTS
    assert last_use[gpu._ref(array)[0]].command_queue == gpu.device.queue


@pytest.mark.parametrize("size", [4, 2 * CHUNK])
def test_a_download_ends_while_later_kernels_wait(gpu: OpenCLEngine, size: int) -> None:
    array = gpu.empty((size,))
    host = np.zeros(size, np.float32)
    with stalled(gpu):
        vectors.fill(gpu, array, 1.0)
        gpu.download(array, host)
    with stalled(gpu):
        vectors.fill(gpu, array, 2.0)
        gpu.wait_for_copies()
        assert (host == 1).all()
    assert (get(gpu, array) == 2).all()


def test_an_upload_crosses_the_bus_while_earlier_kernels_wait(gpu: OpenCLEngine) -> None:
    array = gpu.empty((2 * CHUNK,))
    values = normal(1, 2 * CHUNK)
    assert gpu.device._transfers is not None
    with stalled(gpu):
        vectors.fill(gpu, array, 1.0)
        gpu.upload(array, values)
        gpu.device._transfers.queue.finish()
    np.testing.assert_array_equal(get(gpu, array), values)


@pytest.mark.filterwarnings("ignore::UserWarning")
def test_a_failed_download_is_reported_once_and_writes_nothing(gpu: OpenCLEngine) -> None:
    array = gpu.empty((CHUNK,))
    host = np.zeros(CHUNK, np.float32)
    vectors.fill(gpu, array, 1.0)
    gpu.wait()
    with stalled(gpu, cl.status_code.OUT_OF_RESOURCES):
        gpu.download(array, host)
    with pytest.raises(DeviceError, match=gpu.info.name[:10]):
        gpu.wait()
    assert (get(gpu, array) == 1).all()
    assert not host.any()
