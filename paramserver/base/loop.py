"""Runs the event loop: uvloop if it is installed, otherwise asyncio's default."""

from __future__ import annotations

import contextlib
import signal
import threading
from collections.abc import Callable, Coroutine
from typing import Any

TERMINATION_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
"""The signals that terminate a command."""


def run_loop[T](main: Coroutine[Any, Any, T]) -> T:
    """Run ``main`` on a new event loop, then restore the handlers of `TERMINATION_SIGNALS`."""
    import asyncio  # slow to import, and every command needs this module's signals

    new_loop: Callable[[], asyncio.AbstractEventLoop] = asyncio.new_event_loop
    # Once the main thread has ended, importing uvloop raises RuntimeError.
    with contextlib.suppress(ImportError, RuntimeError):
        import uvloop

        new_loop = uvloop.new_event_loop
    before = {number: signal.getsignal(number) for number in TERMINATION_SIGNALS}
    try:
        with asyncio.Runner(loop_factory=new_loop) as runner:
            return runner.run(main)
    finally:
        if threading.current_thread() is threading.main_thread():
            for number, handler in before.items():
                if handler is not None:  # uvloop leaves no-op handlers behind
                    signal.signal(number, handler)
