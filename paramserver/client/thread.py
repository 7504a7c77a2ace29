"""The event loop behind a blocking client, and the calls that other threads make on it."""

import asyncio
import contextlib
import os
import threading
from collections.abc import Coroutine
from concurrent.futures import CancelledError, Future
from contextlib import AbstractAsyncContextManager
from typing import Any

from paramserver.base import run_loop
from paramserver.client.connect import Client
from paramserver.cluster import CLIENT_CLOSED_MESSAGE
from paramserver.errors import ClientClosed, DeadlineExceeded, UserError

GRACE_PERIOD = 5.0
"""Seconds to wait for the background thread to cancel a call or to exit.

The same margin is added to the client's timeout before the thread is checked for being blocked.
"""


class ClientThread:
    """A background thread whose event loop runs one `Client`, from `connect` until `close`."""

    def __init__(self, connection: AbstractAsyncContextManager[Client]) -> None:
        self._connection = connection
        self._process = os.getpid()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._main: asyncio.Task[object] | None = None
        self._closing = False
        self._connected: Future[Client] = Future()
        self._thread = threading.Thread(
            target=lambda: run_loop(self._serve()), name="paramserver client", daemon=True
        )

    def connect(self) -> Client:
        """Start the thread, and return its client once it is connected."""
        self._thread.start()
        return self._connected.result()

    async def _serve(self) -> None:
        self._main = asyncio.current_task()
        self._loop = asyncio.get_running_loop()
        try:
            if self._closing:  # closed before the event loop started
                raise asyncio.CancelledError
            async with self._connection as client:
                self._connected.set_result(client)
                await self._loop.create_future()  # until `close` cancels this task
        except asyncio.CancelledError:
            self._connected.cancel()
        except BaseException as error:
            if self._connected.done():
                raise
            self._connected.set_exception(error)

    def call[T](self, work: Coroutine[Any, Any, T], timeout: float) -> T:
        """Run ``work`` on the thread's event loop, and return its result.

        ``work`` enforces its own timeouts. If an exception such as KeyboardInterrupt ends the wait,
        ``work`` is canceled first.

        Raises:
            ClientClosed: The client is closed, or was closed during the call.
            DeadlineExceeded: The event loop was blocked for ``timeout`` seconds.
        """
        finished = threading.Event()

        async def run() -> T:
            try:
                return await work
            finally:
                finished.set()

        running = run()
        try:
            self._check_open()
            assert self._loop is not None
            result = asyncio.run_coroutine_threadsafe(running, self._loop)
        except BaseException as error:
            running.close()
            work.close()
            if isinstance(error, RuntimeError):  # the event loop has just been closed
                raise ClientClosed(CLIENT_CLOSED_MESSAGE) from None
            raise
        try:
            while True:
                try:
                    return result.result(timeout)
                except TimeoutError:
                    if result.done():
                        return result.result()
                    if not self._is_responsive(timeout):
                        raise
        except CancelledError:
            raise ClientClosed(CLIENT_CLOSED_MESSAGE) from None
        except BaseException as error:
            if result.done():
                raise
            result.cancel()
            finished.wait(GRACE_PERIOD)
            if isinstance(error, TimeoutError):
                raise DeadlineExceeded(f"the client thread was blocked for {timeout:g} s") from None
            raise
        finally:
            del result  # a failed future and this frame would form a reference cycle

    def _is_responsive(self, timeout: float) -> bool:
        """Return True if the event loop runs a callback within ``timeout``."""
        assert self._loop is not None
        ran = threading.Event()
        with contextlib.suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(ran.set)
        return ran.wait(timeout)

    def _check_open(self) -> None:
        if os.getpid() != self._process:
            raise UserError(
                f"this client belongs to process {self._process}, from which this one was forked: "
                "connect after the fork"
            )
        if self._closing:
            raise ClientClosed(CLIENT_CLOSED_MESSAGE)

    def close(self) -> None:
        """Close the client, and wait for the thread to exit. Idempotent."""
        if os.getpid() != self._process:
            return
        self._closing = True
        with contextlib.suppress(RuntimeError):  # the loop is closed
            if self._loop is not None and self._main is not None:
                self._loop.call_soon_threadsafe(self._main.cancel)
        with contextlib.suppress(RuntimeError):  # finalized on that thread, or never started
            self._thread.join(GRACE_PERIOD)
