"""Pin each of PoCL's worker threads to its own core.

Linux tends to wake two worker threads on the same core while the waking thread occupies another, and
takes 10 to 30 ms to migrate one, which is as long as many short training steps.
"""

import threading
from collections.abc import Iterator
from contextlib import contextmanager

from paramserver_kernels.engine.device_info import POCL
from paramserver_kernels.operating_system import allowed_cores, pin, thread_ids


@contextmanager
def pin_driver_threads(platform: str) -> Iterator[None]:
    """Pin each thread that PoCL starts inside the `with` block to its own core.

    Other threads are unaffected. The threads are pinned only if PoCL starts one per available core.
    With fewer threads, the process shares the machine, and the OS scheduler is better at finding free
    cores.
    """
    if platform != POCL:
        yield
        return
    before = thread_ids()
    yield
    python_threads = {thread.native_id for thread in threading.enumerate()}
    threads = sorted(thread_ids() - before - python_threads)
    if not threads:
        return
    cores = sorted(allowed_cores())
    if len(threads) == len(cores) > 1:
        for thread, core in zip(threads, cores, strict=True):
            pin(thread, {core})
