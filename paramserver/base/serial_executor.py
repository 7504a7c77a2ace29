"""An executor with one thread, for calls that an event loop makes in every step."""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import threading
import weakref
from collections.abc import Callable
from concurrent.futures import Executor
from queue import Empty, SimpleQueue
from typing import Any

from paramserver.base.watchdog import Watchdog

_Call = tuple[asyncio.Future[Any], Callable[..., object], tuple[object, ...]]
_EXECUTORS = weakref.WeakSet[Executor]()
_THREADS = weakref.WeakSet[threading.Thread]()  # a thread may outlive its executor


class SerialExecutor(Executor):
    """A low-overhead executor for ``loop.run_in_executor`` that runs calls in order on one thread.

    The thread starts when the first call is submitted.

    `ThreadPoolExecutor` gives each call a thread-safe future, which asyncio chains to one of its own.
    Their locks and callbacks cost more than the switch between the threads. Here the thread hands its
    result straight to the event loop, so only an event loop may submit calls.

    Attributes:
        name: The thread's name.
        watchdog: Measures how long the current call has taken.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self.watchdog = Watchdog()
        self._calls: SimpleQueue[_Call | None] = SimpleQueue()
        self._thread: threading.Thread | None = None
        self._is_shut_down = False
        # At exit, the finalizer would end the thread while `submit` still accepts calls.
        weakref.finalize(self, self._calls.put, None).atexit = False
        _EXECUTORS.add(self)

    def submit(  # type: ignore[override]
        self, function: Callable[..., object], /, *arguments: object
    ) -> asyncio.Future[Any]:
        """Queue a call, and return its future. A call that is canceled before its turn is skipped.

        Raises:
            RuntimeError: The executor has been shut down.
        """
        if self._is_shut_down:
            raise RuntimeError(f"the {self.name} thread has been shut down")
        if self._thread is None:
            thread = threading.Thread(
                target=_serve, args=[self._calls, self.watchdog], name=self.name, daemon=True
            )
            thread.start()
            self._thread = thread
            _THREADS.add(thread)
        future = asyncio.get_running_loop().create_future()
        self._calls.put((future, function, arguments))
        return future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """End the thread after its calls; see `concurrent.futures.Executor.shutdown`."""
        self._is_shut_down = True
        if cancel_futures:
            with contextlib.suppress(Empty):
                while (call := self._calls.get_nowait()) is not None:
                    call[0].cancel()
        self._calls.put(None)
        if wait and self._thread is not None:
            self._thread.join()


@atexit.register
def _join_threads() -> None:
    """Wait for the calls of all executors to finish before the interpreter exits.

    The interpreter may crash if it exits while a thread is inside a device driver.
    """
    for executor in [*_EXECUTORS]:
        executor.shutdown(wait=False)
    for thread in [*_THREADS]:
        thread.join()


def _serve(calls: SimpleQueue[_Call | None], watchdog: Watchdog) -> None:
    for future, function, arguments in iter(calls.get, None):
        result = error = None
        watchdog.resume()
        try:
            if not future.cancelled():
                result = function(*arguments)
        except BaseException as raised:
            error = raised
        watchdog.pause()
        del function, arguments  # the loop reuses an array only once nobody refers to it
        loop = future.get_loop()
        try:
            loop.call_soon_threadsafe(_resolve, future, result, error)
        except RuntimeError:
            if not loop.is_closed():
                raise
        del future, result, error


def _resolve(future: asyncio.Future[Any], result: object, error: BaseException | None) -> None:
    if future.cancelled():
        return
    if error is None:
        future.set_result(result)
    elif isinstance(error, StopIteration):  # a future refuses it, and would never be resolved
        replacement = RuntimeError("the call raised StopIteration")
        replacement.__cause__ = error
        future.set_exception(replacement)
    else:
        future.set_exception(error)
