"""The two stalls that a `Watchdog` cannot judge: a compilation, and a call that holds the GIL."""

from __future__ import annotations

import faulthandler
import os
import sys
import threading
import time
import traceback
from collections.abc import Callable

from paramserver.base import POLL_INTERVAL

_COMPILERS = ("torch._dynamo.convert_frame", "torch._inductor.compile_fx", "jax._src.compiler")
"""The modules through which PyTorch and JAX enter their compilers."""


def is_compiling() -> bool:
    """Return True if any thread is in a compiler. A GPU's backward pass has a thread of its own."""
    return any(
        frame.f_globals.get("__name__") in _COMPILERS
        for innermost in sys._current_frames().values()
        for frame, _ in traceback.walk_stack(innermost)
    )


def exit_if_frozen(limit: Callable[[], float]) -> None:
    """Have this process print its stacks and exit once no Python code has run for ``limit()`` seconds.

    A call that holds the GIL stops all threads and signal handlers, except for the timer of
    `faulthandler`. A thread therefore keeps postponing that timer. The timer expires a little late, so
    that the driver has seen the whole silence by then, and does not take the exit for a crash.
    """
    forking = threading.Lock()

    def postpone() -> None:
        faulthandler.dump_traceback_later(limit() + 3 * POLL_INTERVAL, exit=True, file=2)

    def keep_postponing() -> None:
        while True:
            with forking:
                postpone()
            time.sleep(POLL_INTERVAL)

    def before_fork() -> None:
        forking.acquire()
        faulthandler.cancel_dump_traceback_later()  # or the child's exit would wait for its thread

    def after_fork() -> None:
        if thread.is_alive():  # which it is not in a child
            postpone()
        forking.release()

    thread = threading.Thread(target=keep_postponing, name="watchdog", daemon=True)
    thread.start()
    os.register_at_fork(before=before_fork, after_in_parent=after_fork, after_in_child=after_fork)
