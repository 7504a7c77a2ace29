"""A training session on a thread and an event loop of its own, and the signals that end it."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextvars import copy_context
from types import FrameType

from nodes.driver.session import TrainingSession
from paramserver.base.loop import run_loop
from paramserver.cli.signals import StopRequests
from paramserver.training.events.progress import Progress


class _SessionRun:
    """A session on a thread and an event loop of its own."""

    def __init__(self, session: TrainingSession, progress: Progress) -> None:
        self._session = session
        self._progress = progress
        self._loop: asyncio.AbstractEventLoop | None = None
        self._asked = 0
        self._lock = threading.RLock()  # a signal's handler may run while its thread holds it
        self.outcome: Future[None] = Future()

    def __repr__(self) -> str:
        return f"<_SessionRun of {self._session!r}>"

    def __call__(self) -> None:
        """Run to the end; the outcome holds what it raised."""
        try:
            run_loop(self._main())
            self.outcome.set_result(None)
        except BaseException as error:
            self.outcome.set_exception(error)

    async def _main(self) -> None:
        with self._lock:
            self._loop = asyncio.get_running_loop()
            if self._asked:
                self._loop.call_soon(self._react, "an early interrupt")
        try:
            await self._session.run(self._progress)
        finally:
            with self._lock:
                self._loop = None

    def ask(self, reason: str) -> None:
        """Ask the run to end, from any thread: in good order at first, at once when asked again."""
        with self._lock:
            self._asked += 1
            if self._loop is not None:
                self._loop.call_soon_threadsafe(self._react, reason)

    def _react(self, reason: str) -> None:
        if self._asked > 1:
            self._session.cancel()
        else:
            self._session.stop(reason)


def run_in_thread(session: TrainingSession, progress: Progress) -> signal.Signals | None:
    """Run a session to its end, whatever event loop or signal handlers this thread has.

    Returns the signal that asked for its end, if one did. An exception in this thread meanwhile first
    stops the run in good order, and is raised then.
    """
    run = _SessionRun(session, progress)
    thread = threading.Thread(target=copy_context().run, args=(run,), name=session.result.run)
    raised: BaseException | None = None
    with _signals(run.ask) as got:
        thread.start()
        while thread.is_alive():
            try:
                run.outcome.exception()
                thread.join()
            except BaseException as error:
                raised = error
                run.ask(type(error).__name__)
    if raised is not None:
        raise raised
    if got:
        return got[0]
    run.outcome.result()
    return None


@contextlib.contextmanager
def _signals(ask: Callable[[str], None]) -> Iterator[list[signal.Signals]]:
    """Have signals ask for the run's end while the context is open; yield the list of those received.

    Only the main thread gets signals. A signal that the program ignores or handles itself stays its
    own, except Ctrl-C: an event loop's handler could not run while this thread waits.
    """
    got: list[signal.Signals] = []
    requests = StopRequests()

    def handle(number: int, _frame: FrameType | None) -> None:
        if not requests.is_new(number):
            return
        got.append(signal.Signals(number))
        ask(got[-1].name)

    before = {}
    if threading.current_thread() is threading.main_thread():
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            own = signal.getsignal(number)
            ours = number is signal.SIGINT and own not in (None, signal.SIG_IGN)
            if ours or own is signal.SIG_DFL:
                before[number] = signal.signal(number, handle)
    try:
        yield got
    finally:
        for number, own in before.items():
            signal.signal(number, own)


def take_course(got: signal.Signals, session: TrainingSession) -> None:
    """Let the signal that ended a run have the effect that it would have had without the run."""
    if got is signal.SIGINT:
        raise KeyboardInterrupt(f"run {session.result.run} was stopped: see {session.folder}")
    os.kill(os.getpid(), got)
