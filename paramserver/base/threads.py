"""Runs blocking calls on other threads, also if they hang or the main thread has ended."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextvars import copy_context
from functools import partial


def call_in_daemon_thread[T](
    name: str, function: Callable[..., T], *arguments: object
) -> Future[T]:
    """Start a call on a new thread called ``name``, and return its future.

    Unlike an executor's threads, this one does not keep the process from exiting if the call hangs.
    The future ignores cancellation, so several callers can wait for it and give up separately.
    """
    outcome = Future[T]()
    outcome.set_running_or_notify_cancel()

    def call() -> None:
        try:
            outcome.set_result(function(*arguments))
        except BaseException as error:
            outcome.set_exception(error)

    threading.Thread(target=call, name=name, daemon=True).start()
    return outcome


async def call_in_thread[T](function: Callable[..., T], *arguments: object) -> T:
    """Like `asyncio.to_thread`, for code that a user's threads may run after the main one has ended.

    Python waits for those threads, but first shuts down all thread pools, and lets no new one start.
    Each call then gets a thread of its own.
    """
    import asyncio  # slow to import

    call = partial(copy_context().run, function, *arguments)
    future = None
    if threading.main_thread().is_alive():
        with contextlib.suppress(RuntimeError):  # the main thread is ending
            future = asyncio.get_running_loop().run_in_executor(None, call)
    return await (future or asyncio.wrap_future(call_in_daemon_thread("paramserver call", call)))
