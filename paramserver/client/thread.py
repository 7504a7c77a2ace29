"""The event loop behind a blocking client, which its callers and a background thread take turns to run.

Handing a call to another thread and back takes longer than a small request itself. So a caller that
finds the loop free runs it until its own call has ended. Any other caller queues its call, and waits
for whichever thread runs the loop. So does a caller that is inside an event loop of its own.

The background thread runs the loop whenever it has work that no caller runs: queued calls, or tasks
that outlive a call, such as a stream's exchanges. Otherwise it leaves the loop free for `LINGER`
seconds after each call, and then takes over to answer pings.

The loop is asyncio's own, because uvloop needs longer to start on the main thread than it saves.
"""

import asyncio
import contextlib
import math
import os
import selectors
import threading
import time
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any, cast

from paramserver.base import BusyWait
from paramserver.client.connect import Client
from paramserver.client.signals import DeferredSignals
from paramserver.cluster import CLIENT_CLOSED_MESSAGE
from paramserver.errors import ClientClosed, DeadlineExceeded, UserError

GRACE_PERIOD = 5.0
"""Seconds to wait for the event loop to cancel a call or to exit.

The same margin is added to the client's timeout before the loop is checked for being blocked.
"""
LINGER = 0.05
"""Seconds for which nobody runs an idle event loop after a call. A ping allows ten times as long."""


class _PollingSelector(selectors.DefaultSelector):
    """A selector that does not sleep while a caller's wait for its ``reply`` is likely to be short."""

    def __init__(self) -> None:
        super().__init__()
        self.reply = BusyWait()

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        while timeout != 0 and self.reply.should_poll():
            if events := super().select(0):
                return events
        return super().select(timeout)


class _CallersLoop(asyncio.SelectorEventLoop):
    """An event loop that serves a request and its reply in one pass, where `run_forever` takes three.

    It uses the hooks that asyncio has for subclasses that drive the loop themselves.
    """

    time = staticmethod(time.monotonic)

    def __init__(self) -> None:
        super().__init__(_PollingSelector())
        self._created = self._ended = 0  # the tasks so far, and when only one was last left

    def create_task(self, *args: Any, **options: Any) -> Any:
        task = super().create_task(*args, **options)
        self._created += 1
        return task

    def has_second_task(self) -> bool:
        """Return True if two tasks are running. Listing them is slow, and most calls create none."""
        created = self._created
        if self._ended < created and len(asyncio.all_tasks(self)) > 1:
            return True
        self._ended = created
        return False

    def run_after(self: Any, start: Callable[[], None]) -> None:
        """Call ``start`` within the loop, and then run it until it is stopped."""
        self._run_forever_setup()
        try:
            start()
            self._selector.reply.begin()
            while True:
                self._run_once()
                # The task whose reply has just arrived need not wait for another poll.
                for _ in range(len(self._ready)):
                    if not (handle := self._ready.popleft()).cancelled():
                        handle._run()
                if self._stopping:
                    break
        finally:
            self._selector.reply.end()
            self._run_forever_cleanup()


class _Call[T]:
    """One call, on its way to the event loop and back.

    Attributes:
        work: The coroutine to run.
        task: Runs ``work``, once the call has started.
        outcome: Its result or its error, once it has ended. It stays empty if the call was canceled.
        running: A lock that is held until the call has ended, which is cheaper than an event.
    """

    def __init__(self, work: Coroutine[Any, Any, T]) -> None:
        self.work = work
        self.task: asyncio.Task[None] | None = None
        self.outcome: list[T | BaseException] = []
        self.running = threading.Lock()
        self.running.acquire()

    def result(self) -> T:
        """Return the result of a call that has ended, or raise its error."""
        if not self.outcome:
            raise ClientClosed(CLIENT_CLOSED_MESSAGE)
        if isinstance(self.outcome[0], BaseException):
            # The traceback refers to this call, so keeping the error would form a reference cycle.
            raise cast(BaseException, self.outcome.pop())
        return self.outcome[0]


class ClientThread:
    """An event loop that runs one `Client` from `connect` until `close`, and its background thread."""

    def __init__(self, connection: AbstractAsyncContextManager[Client]) -> None:
        self._process = os.getpid()
        self._runner = asyncio.Runner(loop_factory=_CallersLoop)
        self._loop = cast(_CallersLoop, self._runner.get_loop())
        self._turn = threading.Lock()  # held by the thread that runs the loop
        self._own_call: _Call[Any] | None = None  # of that thread, if it is a caller
        self._calls: set[_Call[Any]] = set()  # that have not ended
        self._last_call = -math.inf
        self._wake_ups: SimpleQueue[None] = SimpleQueue()  # unlike an event, safe in a finalizer
        self._closing = False
        self._ending = False
        self._connected: Future[Client] = Future()
        self._main = self._loop.create_task(self._stay_connected(connection))
        self._main.add_done_callback(lambda _: self._stop())
        self._thread = threading.Thread(target=self._serve, name="paramserver client", daemon=True)

    # On a caller's thread

    def connect(self) -> Client:
        """Start the thread, and return its client once it is connected."""
        self._thread.start()
        return self._connected.result()

    def call[T](self, work: Coroutine[Any, Any, T], timeout: float) -> T:
        """Run ``work`` on the event loop, and return its result.

        ``work`` enforces its own timeouts. If an exception such as KeyboardInterrupt ends the wait,
        ``work`` is canceled first.

        Raises:
            ClientClosed: The client is closed, or was closed during the call.
            DeadlineExceeded: Another thread has blocked the event loop for ``timeout`` seconds.
        """
        try:
            self._check_open()
        except UserError:
            work.close()
            raise
        call = _Call(work)
        try:
            self._calls.add(call)
            if not self._run_here(call) and not self._schedule(self._start, call):
                self._end(call)
            while call in self._calls and not call.running.acquire(timeout=timeout):
                if not self._is_responsive(timeout) and call in self._calls:
                    raise DeadlineExceeded(f"the client thread was blocked for {timeout:g} s")
        except BaseException:
            if call in self._calls and self._schedule(self._cancel, call):
                call.running.acquire(timeout=GRACE_PERIOD)
            raise
        return call.result()

    def _run_here(self, call: _Call[Any]) -> bool:
        """Start a call and run the loop on this thread; return False if that is not possible now.

        A signal ends the turn early, and the background thread then goes on with the call.
        """
        if self._turn.locked() or asyncio._get_running_loop() is not None:
            return False
        with DeferredSignals(self._interrupt):
            if not self._turn.acquire(blocking=False):
                return False
            try:
                self._own_call = call
                self._loop.run_after(partial(self._start, call))
            finally:
                self._own_call = None
                self._turn.release()
                if self._has_work():  # only now, or the thread could wake and find the loop taken
                    self._wake()
        return True

    def _interrupt(self) -> None:
        self._schedule(self._stop)

    def _schedule(self, callback: Callable[..., object], *arguments: object) -> bool:
        """Have the loop run a callback soon; return False if the loop is closed."""
        try:
            self._loop.call_soon_threadsafe(callback, *arguments)
        except RuntimeError:
            return False
        self._wake()
        return True

    def _wake(self) -> None:
        if self._wake_ups.empty():
            self._wake_ups.put(None)

    def _is_responsive(self, timeout: float) -> bool:
        """Return True if the event loop runs a callback within ``timeout``."""
        ran = threading.Event()
        return self._schedule(ran.set) and ran.wait(timeout)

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
        self._schedule(self._main.cancel)
        with contextlib.suppress(RuntimeError):  # finalized on that thread, or never started
            self._thread.join(GRACE_PERIOD)

    # On the background thread

    def _serve(self) -> None:
        """Run the loop whenever it is needed and free. At the end, close it."""
        try:
            while not self._main.done():
                is_needed = self._has_work() or time.monotonic() > self._last_call + LINGER
                if is_needed and self._turn.acquire(blocking=False):
                    try:
                        if not self._main.done():
                            self._loop.run_forever()
                    finally:
                        self._turn.release()
                else:
                    with contextlib.suppress(Empty):
                        self._wake_ups.get(timeout=LINGER)
        finally:
            self._closing = True
            self._turn.acquire()  # for good
            self._ending = True
            self._connected.cancel()
            self._runner.close()
            for call in [*self._calls]:  # which were queued too late to start
                self._end(call)

    def _has_work(self) -> bool:
        """Return True if the loop has more to do than to keep its connections open."""
        return bool(self._calls) or self._closing or self._loop.has_second_task()

    # On the event loop

    async def _stay_connected(self, connection: AbstractAsyncContextManager[Client]) -> None:
        try:
            async with connection as client:
                self._connected.set_result(client)
                await self._loop.create_future()  # until `close` cancels this task
        except Exception as error:
            if self._connected.done():
                raise
            self._connected.set_exception(error)

    def _start(self, call: _Call[Any]) -> None:
        if self._closing:
            self._end(call)
        else:  # eagerly, which saves a pass of the loop, and leaves no time to cancel it unstarted
            call.task = asyncio.Task(self._run(call), loop=self._loop, eager_start=True)

    async def _run(self, call: _Call[Any]) -> None:
        try:
            call.outcome.append(await call.work)
        except asyncio.CancelledError:
            pass
        except BaseException as error:
            call.outcome.append(error)
        self._end(call)

    def _cancel(self, call: _Call[Any]) -> None:
        if call.task is None:  # the caller was interrupted before it had queued the call
            self._end(call)
        else:
            call.task.cancel()

    def _end(self, call: _Call[Any]) -> None:
        """Let a call's thread go on, and free the loop for the next call."""
        try:
            self._calls.remove(call)
        except KeyError:  # it has ended already
            return
        call.work.close()  # if it has never started
        self._last_call = time.monotonic()
        if call is self._own_call or not self._calls:
            self._stop()
        call.running.release()

    def _stop(self) -> None:
        """End the turn of the thread that runs the loop, unless that is closing the loop."""
        if not self._ending:
            self._loop.stop()
