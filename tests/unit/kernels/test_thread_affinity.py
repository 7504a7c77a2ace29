import _thread
import os
import queue
import threading
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from paramserver_kernels.device.thread_affinity import pin_driver_threads
from paramserver_kernels.engine.device_info import POCL

CORES = os.sched_getaffinity(0) if hasattr(os, "sched_getaffinity") else set()


@contextmanager
def started(count: int, platform: str) -> Iterator[list[set[int]]]:
    """Start threads the way a driver would; yield each one's CPU affinity."""
    done = threading.Event()
    found: queue.Queue[int] = queue.Queue()
    ended = [threading.Lock() for _ in range(count)]

    def wait(lock: threading.Lock) -> None:
        found.put(threading.get_native_id())
        done.wait()
        lock.release()

    try:
        with pin_driver_threads(platform):
            for lock in ended:
                lock.acquire()
                _thread.start_new_thread(wait, (lock,))  # invisible to `threading.enumerate`
            natives = [found.get(timeout=10) for _ in range(count)]
        yield [os.sched_getaffinity(native) for native in natives]
    finally:
        done.set()
        for lock in ended:
            assert lock.acquire(timeout=10)


@pytest.mark.skipif(len(CORES) < 2, reason="needs two cores and sched_getaffinity")
def test_one_thread_per_core_is_pinned() -> None:
    with started(len(CORES), POCL) as found:
        assert sorted(found, key=min) == [{core} for core in sorted(CORES)]
    assert os.sched_getaffinity(0) == CORES


@pytest.mark.skipif(not CORES, reason="needs sched_getaffinity")
@pytest.mark.parametrize(("more", "platform"), [(1, POCL), (0, "another")])
def test_other_threads_are_not_pinned(more: int, platform: str) -> None:
    with started(len(CORES) + more, platform) as found:
        assert all(cores == CORES for cores in found)


@pytest.mark.skipif(not CORES, reason="needs sched_getaffinity")
def test_exception_propagates() -> None:
    with pytest.raises(ValueError, match="no driver"), pin_driver_threads(POCL):
        raise ValueError("no driver")


@pytest.mark.skipif(not CORES, reason="needs sched_getaffinity")
def test_python_threads_are_not_pinned() -> None:
    done = threading.Event()
    threads = [threading.Thread(target=done.wait) for _ in range(len(CORES))]
    with pin_driver_threads(POCL):
        for thread in threads:
            thread.start()
    try:
        assert all(os.sched_getaffinity(thread.native_id or 0) == CORES for thread in threads)
    finally:
        done.set()
        for thread in threads:
            thread.join()
