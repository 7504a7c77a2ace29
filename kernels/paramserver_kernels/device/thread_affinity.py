"""Keep the threads of PoCL's CPU device on cores of their own.

Linux tends to wake two threads on one core while the thread that woke them holds the other core, and
takes 10 to 30 ms to move one of them: as long as many short training steps.
"""

import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from paramserver_kernels.engine.device_info import POCL

TASKS = Path("/proc/self/task")


@contextmanager
def spreading(platform: str) -> Iterator[None]:
    """Give each thread that PoCL starts in the context a core; other threads keep theirs.

    This applies only if PoCL starts as many threads as this process may use cores. With fewer threads
    the process has a share of the machine, and Linux knows better which cores are free.
    """
    if platform != POCL:
        yield
        return
    before = _threads()
    yield
    pythons = {thread.native_id for thread in threading.enumerate()}
    threads = sorted(_threads() - before - pythons)
    if not threads:
        return
    cores = sorted(os.sched_getaffinity(0))
    if len(threads) == len(cores) > 1:
        for thread, core in zip(threads, cores, strict=True):
            with suppress(OSError):  # it has ended, or the system forbids it
                os.sched_setaffinity(thread, {core})


def _threads() -> set[int]:
    """Return this process's threads; none on systems other than Linux."""
    try:
        return {int(path.name) for path in TASKS.iterdir()}
    except OSError:
        return set()
