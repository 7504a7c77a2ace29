"""Run a training session on a background thread, and stop it on signals."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextvars import Context, copy_context
from pathlib import Path
from types import FrameType

from nodes.driver.session import TrainingSession
from paramserver.base.loop import run_loop
from paramserver.cli.signals import SignalDebouncer
from paramserver.training.events.progress import Progress


class SessionRun:
    """A session with its own event loop, run as the target of a thread."""

    def __init__(self, session: TrainingSession, progress: Progress) -> None:
        self._session = session
        self._progress = progress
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

    async def _main(self) -> None:
        with self._lock:
            self._loop, self._context = asyncio.get_running_loop(), copy_context()
            if self._stop_requests:
                self._loop.call_soon(self._handle_stop, "an early interrupt")
        try:
            await self._session.run(self._progress)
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

    def _handle_stop(self, reason: str) -> None:
        if self._stop_requests > 1:
            self._session.cancel()
        else:
            self._session.stop(reason)


def run_in_thread(session: TrainingSession, progress: Progress) -> signal.Signals | None:
    """Run a session to its end, regardless of this thread's event loop and signal handlers.

    An exception raised in this thread meanwhile stops the run gracefully and is then re-raised.

    Returns:
        The signal that stopped the run, or None.
    """
    run = SessionRun(session, progress)
    thread = threading.Thread(target=copy_context().run, args=(run,), name=session.result.run)
    raised: BaseException | None = None
    with handle_signals(run.request_stop) as received:
        thread.start()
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

    Signals that the application ignores or handles are left alone, except SIGINT: an event loop's
    handler
    could not run while this thread blocks.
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
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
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
    """Deliver the signal that stopped ``what``, such as "run NAME", with its default behavior."""
    if received is signal.SIGINT:
        raise KeyboardInterrupt(f"{what} was stopped: see {directory}")
    os.kill(os.getpid(), received)
