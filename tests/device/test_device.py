"""Small work runs inline and large work on the device's threads, always in order."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import numpy as np
import pytest

from paramserver_kernels.device import device as device_module
from paramserver_kernels.device import native_launch
from paramserver_kernels.engine.arrays import Array
from paramserver_kernels.engine.epilogue import Epilogue
from paramserver_kernels.opencl.engine import OpenCLEngine
from paramserver_kernels.ops import vectors
from tests.device.arrays import get


@pytest.fixture
def inline(with_all_queues: OpenCLEngine) -> OpenCLEngine:
    if with_all_queues.device.inline is None:
        pytest.skip(f"{with_all_queues.info.platform} has no inline device")
    with_all_queues.wait()
    return with_all_queues


def filled(engine: OpenCLEngine, size: int, value: float) -> Array:
    array = engine.empty((size,))
    vectors.fill(engine, array, value)
    return array


def test_idle_device_runs_small_work_inline(inline: OpenCLEngine) -> None:
    device = inline.device
    few = 1000.0
    many = 10 * device_module.MAX_INLINE_NS
    assert device.should_run_inline(few)
    assert not device.should_run_inline(many)
    assert device.queue_for(True) is device.inline
    assert device.queue_for(False) is device.queue
    filled(inline, 1 << 22, 1.0)
    assert device.queue_for(True) is device.queue  # queued behind the work in flight
    inline.wait()
    assert device.queue_for(True) is device.inline
    inline.wait()


def test_inline_threshold_grows_with_kernel_count(inline: OpenCLEngine) -> None:
    device = inline.device
    units = device.info.compute_units
    threshold = (
        device_module.THREAD_WAKE_NS / (1 - 1 / units) if units > 1 else device_module.MAX_INLINE_NS
    )
    assert device.should_run_inline(0.9 * threshold)
    if units > 1:
        assert not device.should_run_inline(1.1 * threshold)
        assert device.should_run_inline(1.9 * threshold, kernels=2)
    assert not device.should_run_inline(1.1 * device_module.MAX_INLINE_NS, kernels=1000)


def test_order_is_preserved_across_queues(inline: OpenCLEngine) -> None:
    size = 1 << 20
    large = inline.empty((size,))
    small = inline.empty((16,))
    host = np.empty(size, np.float32)
    sums = np.empty(16, np.float32)
    for round_ in range(20):
        vectors.fill(inline, small, float(round_))
        vectors.fill(inline, large, float(round_))
        vectors.fill(inline, large.view(7, (16,)), -1.0)
        inline.download(large, host)
        inline.download(small, sums)
        if round_ % 3 == 0:
            inline.wait()
            assert (sums == round_).all()
            assert (host[7:23] == -1).all()
            assert (host[:7] == round_).all()
            assert (host[23:] == round_).all()
    inline.wait()


def test_replay_is_identical_on_both_queues(
    inline: OpenCLEngine, rng: np.random.Generator, monkeypatch: pytest.MonkeyPatch
) -> None:
    a, b = (rng.standard_normal((40, 40), np.float32) for _ in range(2))
    arrays = [inline.empty((40, 40)) for _ in range(3)]
    inline.upload(arrays[0], a)
    inline.upload(arrays[1], b)
    with inline.recording() as replay:
        inline.matmul(*arrays, Epilogue(activation="tanh"))
        inline.matmul(arrays[2], arrays[1], arrays[0], layout="nt")
    results = []
    for device in (inline.device.inline, None):
        monkeypatch.setattr(inline.device, "inline", device)
        inline.upload(arrays[0], a)
        inline.wait()
        replay()
        actual = np.empty((40, 40), np.float32)
        inline.download(arrays[0], actual)
        inline.wait()
        results.append(actual)
    assert (results[0] == results[1]).all()


@pytest.mark.parametrize("accepted", [0, 1, 3])
def test_each_inline_launch_runs_once_although_the_native_call_fails(
    inline: OpenCLEngine, monkeypatch: pytest.MonkeyPatch, accepted: int
) -> None:
    counter = filled(inline, 16, 0.0)
    with inline.recording() as replay:
        for shift in (1.0, 10.0, 100.0):
            vectors.affine(inline, counter, counter, shift=shift)
    inline.wait()
    enqueue = native_launch._ENQUEUE
    calls = []

    def flaky(*arguments: object) -> int:
        calls.append(arguments)
        return enqueue(*arguments) if len(calls) <= accepted else -5

    monkeypatch.setattr(native_launch, "_ENQUEUE", flaky)
    replay()
    assert len(calls) == min(accepted + 1, 3)
    assert (get(inline, counter) == 111).all()


def test_threads_run_inline_kernels_at_the_same_time(inline: OpenCLEngine) -> None:
    """Without the GIL, a worker and a shard can both be inside PoCL's single-threaded device."""

    def count(engine: OpenCLEngine) -> None:
        counter = engine.staging((1024,))
        counter.put(np.zeros(1024, np.float32))
        with engine.recording() as replay:
            for _ in range(4):
                vectors.affine(engine, counter.array, counter.array, shift=1.0)
        for replays in range(1, 200):
            replay()
            counter.fetch()
            engine.wait()
            assert (counter.host == 4 * replays).all()

    with closing(OpenCLEngine(inline.info)) as other, ThreadPoolExecutor(2) as threads:
        list(threads.map(count, (inline, other)))
