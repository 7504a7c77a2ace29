"""Pin each of PoCL's worker threads to its own core.

Linux tends to wake two worker threads on the same core while the waking thread occupies another, and
takes 10 to 30 ms to migrate one, which is as long as many short training steps.
"""

import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from paramserver_kernels.engine.device_info import POCL

TASKS = Path("/proc/self/task")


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
    before = _threads()
    yield
    python_threads = {thread.native_id for thread in threading.enumerate()}
    threads = sorted(_threads() - before - python_threads)
    if not threads:
        return
    cores = sorted(os.sched_getaffinity(0))
    if len(threads) == len(cores) > 1:
        for thread, core in zip(threads, cores, strict=True):
            with suppress(OSError):  # the thread exited, or pinning is not permitted
                os.sched_setaffinity(thread, {core})


def _threads() -> set[int]:
    """Return the IDs of this process's threads, or an empty set on systems other than Linux."""
    try:
        return {int(path.name) for path in TASKS.iterdir()}
    except OSError:
        return set()
