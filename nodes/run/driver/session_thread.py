"""Run a training session on a background thread, call its callbacks, and stop it on signals."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextvars import Context, copy_context
from pathlib import Path
from types import FrameType
from typing import Any

import numpy as np

from nodes.run.driver.session import Session
from paramserver.base import TERMINATION_SIGNALS, run_loop
from paramserver.cli import SignalDebouncer
from paramserver.monitor import Mailbox, ProgressDisplay
from paramserver.training import Event

Callback = Callable[[Event], object]
"""Receives the events of a run, and returns True to stop it."""


class _Abandoned(BaseException):
    """Raised by the signal handler to interrupt a callback that is still running after the run."""


class SessionRun:
    """Runs a `Session` on its own thread and event loop, so that the Python API can block on it.

    Attributes:
        outcome: Completes when the session has ended.
        stopped_on_purpose: True once `stop_on_purpose` has been called.
        in_callback: True while `call_back` is in a callback.
    """

    def __init__(
        self, session: Session[Any], progress: ProgressDisplay, callbacks: Sequence[Callback] = ()
    ) -> None:
        self.name = session.result.run
        self._session = session
        self._progress = progress
        self._callbacks = callbacks
        self._mailbox = Mailbox()
        self.stopped_on_purpose = False
        self.in_callback = False
        self._loop: asyncio.AbstractEventLoop | None = None
        self._context: Context | None = None
        self._stop_requests = 0
        self._lock = threading.RLock()  # a signal's handler may run while its thread holds it
        self.outcome: Future[None] = Future()

    def __call__(self) -> None:
        """Run the session to its end, and store any exception in ``outcome``."""
        try:
            run_loop(self._main())
            self.outcome.set_result(None)
        except BaseException as error:
            self.outcome.set_exception(error)
        finally:
            self._mailbox.close()

    async def _main(self) -> None:
        with self._lock:
            self._loop = asyncio.get_running_loop()
            self._context = copy_context()
            if self._stop_requests:
                self._loop.call_soon(self._handle_stop, "an early interrupt")
        try:
            await self._session.run(self._progress, *([self._mailbox] if self._callbacks else []))
        finally:
            with self._lock:
                self._loop = None

    def request_stop(self, reason: str) -> None:
        """Stop the run from any thread: gracefully on the first call, immediately on the second."""
        with self._lock:
            self._stop_requests += 1
            if self._loop is not None:
                # In the session's context, which says where its messages go.
                self._loop.call_soon_threadsafe(self._handle_stop, reason, context=self._context)

    def stop_on_purpose(self, reason: str) -> None:
        """Stop the run gracefully at the application's request, which is not treated as an error.

        Any thread may call this. It does not escalate a stop that is already in progress.
        """
        with self._lock:
            self.stopped_on_purpose = True
            if not self._stop_requests:
                self.request_stop(reason)

    def call_back(self) -> None:
        """Pass the run's events to the callbacks until the run ends.

        The callbacks run on the calling thread, so that a slow callback cannot delay the event loop's
        heartbeats.
        """
        while self._callbacks:
            event = self._mailbox.get()
            if event is None:
                return
            for callback in self._callbacks:
                try:
                    self.in_callback = True
                    stop = callback(event)
                finally:
                    self.in_callback = False
                # Only True stops the run. A lambda may return a number, as `file.write` does.
                if isinstance(stop, bool | np.bool_) and stop:
                    self.stop_on_purpose("a callback")

    def _handle_stop(self, reason: str) -> None:
        if self._stop_requests > 1:
            self._session.cancel()
        else:
            self._session.stop(reason)


def run_in_thread(run: SessionRun) -> signal.Signals | None:
    """Run a session to its end, regardless of this thread's event loop and signal handlers.

    The user's callbacks run on the calling thread. An exception raised on that thread stops the run
    gracefully and is then re-raised.

    Returns:
        The signal that stopped the run, or None.
    """
    thread = threading.Thread(target=copy_context().run, args=(run,), name=run.name)
    raised: BaseException | None = None

    def on_signal(name: str) -> None:
        if run.in_callback and run.outcome.done():  # only callbacks are left to stop
            raise _Abandoned
        run.request_stop(name)

    with handle_signals(on_signal) as received:
        thread.start()
        try:
            run.call_back()
        except _Abandoned:
            pass
        except BaseException as error:
            raised = error
            run.stop_on_purpose(type(error).__name__)
        while thread.is_alive():
            try:
                run.outcome.exception()
                thread.join()
            except BaseException as error:
                raised = error
                run.request_stop(type(error).__name__)
    if raised is not None:
        raise raised
    if received:
        return received[0]
    run.outcome.result()
    return None


@contextlib.contextmanager
def handle_signals(request_stop: Callable[[str], None]) -> Iterator[list[signal.Signals]]:
    """Turn termination signals into stop requests, and yield the list of signals received.

    Signals that the application ignores or handles are left alone. The exception is a handler of
    SIGINT, which is replaced because an event loop's handler could not run while this thread blocks.
    """
    received: list[signal.Signals] = []
    requests = SignalDebouncer()

    def handle(number: int, _frame: FrameType | None) -> None:
        if not requests.is_new(number):
            return
        received.append(signal.Signals(number))
        request_stop(received[-1].name)

    before = {}
    if threading.current_thread() is threading.main_thread():
        for number in TERMINATION_SIGNALS:
            own = signal.getsignal(number)
            ours = number is signal.SIGINT and own not in (None, signal.SIG_IGN)
            if ours or own is signal.SIG_DFL:
                before[number] = signal.signal(number, handle)
    try:
        yield received
    finally:
        for number, own in before.items():
            signal.signal(number, own)


def reraise_signal(received: signal.Signals, what: str, directory: Path) -> None:
    """Raise `KeyboardInterrupt` for SIGINT, or send any other signal to this process again.

    ``what`` names what the signal stopped, such as "run NAME", and ``directory`` holds its files.
    """
    if received is signal.SIGINT:
        raise KeyboardInterrupt(f"{what} was stopped: see {directory}")
    os.kill(os.getpid(), received)
