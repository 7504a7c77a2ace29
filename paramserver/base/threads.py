"""Runs blocking calls that cannot be canceled, and may never return."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future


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
