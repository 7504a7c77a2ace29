"""Counts the calls of Python functions in all threads of a process.

Python imports this module at startup if its directory is in PYTHONPATH. The counter is a mapped file in
the directory ``$BENCH_CALL_COUNTERS``, so the benchmark can read it while the process runs. Resuming a
generator or a coroutine counts as a call.
"""

import mmap
import os
import sys
import threading
from pathlib import Path


def _count_calls(path: Path) -> None:
    path.write_bytes(bytes(8))
    with path.open("r+b") as file:
        counter = memoryview(mmap.mmap(file.fileno(), 0)).cast("Q")

    def on_call(frame: object, event: str, argument: object) -> None:
        counter[0] += 1

    # A trace function that returns None sees only calls, so it costs less than a profile function.
    threading.settrace(on_call)
    sys.settrace(on_call)


_count_calls(Path(os.environ["BENCH_CALL_COUNTERS"], str(os.getpid())))
